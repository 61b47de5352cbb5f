//! Compiles Avro's schema language.
//!
//! The registry has validated the schema, so this checks only what reading depends on.

use std::collections::HashMap;
use std::sync::Arc;

use serde_json::{Map, Value};

use super::super::{Declared, decimal, output};
use super::{Branch, Content, Field, Meaning, Schema, Type, TypeId};

type Object = Map<String, Value>;

impl Schema {
    pub(in super::super) fn compile(texts: &[String]) -> Result<Self, String> {
        let mut compiler = Compiler::default();
        let (mut root, mut declared) = (0, Vec::new());
        for text in texts {
            // serde_json's nesting limit also bounds the recursion of the compiler.
            let json = serde_json::from_str(text).map_err(|it| format!("it is not JSON: {it}"))?;
            root = compiler.any(&json, "")?;
            declared = Declared::list(&json);
        }
        compiler.name_branches();
        let Compiler { types, full_names, .. } = compiler;
        Ok(Self { types, root, full_names, declared })
    }
}

#[derive(Default)]
struct Compiler {
    types: Vec<Type>,
    /// The named types, by full name.
    named: HashMap<String, TypeId>,
    full_names: HashMap<TypeId, Arc<str>>,
}

impl Compiler {
    fn add(&mut self, new: Type) -> TypeId {
        self.types.push(new);
        self.types.len() - 1
    }

    /// Names the records in each union that has several. This comes last, because a union can refer
    /// to the record that contains it, which is only a placeholder until its end.
    fn name_branches(&mut self) {
        let is_record: Vec<_> =
            self.types.iter().map(|kind| matches!(kind, Type::Record(_))).collect();
        for kind in &mut self.types {
            let Type::Union(branches) = kind else { continue };
            let records: Vec<_> =
                branches.iter_mut().filter(|branch| is_record[branch.type_id]).collect();
            if records.len() > 1 {
                for branch in records {
                    branch.name = self.full_names.get(&branch.type_id).cloned();
                }
            }
        }
    }

    fn any(&mut self, json: &Value, namespace: &str) -> Result<TypeId, String> {
        match json {
            Value::String(name) => self.by_name(name, &Object::new(), namespace),
            Value::Array(branches) => {
                let branches = branches.iter().map(|branch| self.any(branch, namespace));
                let branches = branches.collect::<Result<Vec<_>, _>>()?;
                if branches.iter().any(|branch| matches!(self.types[*branch], Type::Union(_))) {
                    return Err("a union contains a union".to_owned());
                }
                let unnamed = |type_id| Branch { type_id, name: None };
                Ok(self.add(Type::Union(branches.into_iter().map(unnamed).collect())))
            }
            Value::Object(object) => match member(object, "type")? {
                Value::String(name) => self.by_name(name, object, namespace),
                inner => self.any(inner, namespace),
            },
            _ => Err("a type is not a name, an object or an array".to_owned()),
        }
    }

    fn by_name(&mut self, name: &str, object: &Object, namespace: &str) -> Result<TypeId, String> {
        let new = match name {
            "null" => Type::Null,
            "boolean" => Type::Boolean,
            "int" | "long" => Type::Integer(meaning(name, object)),
            "float" => Type::Float,
            "double" => Type::Double,
            "string" => Type::String,
            "bytes" => Type::Binary(None, content(None, object)),
            "array" => Type::Array(self.any(member(object, "items")?, namespace)?),
            "map" => Type::Map(self.any(member(object, "values")?, namespace)?),
            "record" | "error" | "enum" | "fixed" if !object.is_empty() => {
                return self.define(name, object, namespace);
            }
            _ => {
                let found = self.named.get(&full_name(name, namespace)).or(self.named.get(name));
                return found.copied().ok_or_else(|| format!("the type {name:?} is not defined"));
            }
        };
        Ok(self.add(new))
    }

    fn define(&mut self, kind: &str, object: &Object, namespace: &str) -> Result<TypeId, String> {
        let namespace = object.get("namespace").and_then(Value::as_str).unwrap_or(namespace);
        let name = full_name(text(member(object, "name")?)?, namespace);
        let namespace = name.rsplit_once('.').map_or("", |(namespace, _)| namespace);
        // Register a placeholder first, because a record's fields may refer to the record itself.
        let type_id = self.add(Type::Null);
        self.named.insert(name.clone(), type_id);
        self.full_names.insert(type_id, name.as_str().into());
        self.types[type_id] = match kind {
            "enum" => {
                let symbols = list(object, "symbols")?.iter();
                let symbols = symbols.map(|symbol| text(symbol).map(|_| symbol.to_string()));
                Type::Enum(symbols.collect::<Result<_, _>>()?)
            }
            "fixed" => {
                let size = member(object, "size")?.as_u64().and_then(|it| it.try_into().ok());
                let size = Some(size.ok_or_else(|| format!("the size of {name:?} is invalid"))?);
                Type::Binary(size, content(size, object))
            }
            _ => {
                let fields = list(object, "fields")?.iter().map(|it| self.field(it, namespace));
                Type::Record(fields.collect::<Result<_, _>>()?)
            }
        };
        Ok(type_id)
    }

    fn field(&mut self, json: &Value, namespace: &str) -> Result<Field, String> {
        let object = json.as_object().ok_or("a field is not an object")?;
        let name = text(member(object, "name")?)?;
        let type_id = self.any(member(object, "type")?, namespace)?;
        let aliases = object.get("aliases").and_then(Value::as_array).into_iter().flatten();
        let aliases = aliases.filter_map(Value::as_str).map(str::to_owned).collect();
        Ok(Field { name: name.to_owned(), aliases, label: output::label(name), type_id })
    }
}

fn full_name(name: &str, namespace: &str) -> String {
    match name.contains('.') || namespace.is_empty() {
        true => name.trim_start_matches('.').to_owned(),
        false => format!("{namespace}.{name}"),
    }
}

fn member<'a>(object: &'a Object, name: &str) -> Result<&'a Value, String> {
    object.get(name).ok_or_else(|| format!("a type or field lacks {name:?}"))
}

fn list<'a>(object: &'a Object, name: &str) -> Result<&'a Vec<Value>, String> {
    member(object, name)?.as_array().ok_or_else(|| format!("{name:?} is not an array"))
}

fn text(json: &Value) -> Result<&str, String> {
    json.as_str().ok_or_else(|| "a name is not a string".to_owned())
}

fn logical_type(object: &Object) -> &str {
    object.get("logicalType").and_then(Value::as_str).unwrap_or_default()
}

/// As the specification demands, an unknown or invalid logical type is ignored.
fn meaning(name: &str, object: &Object) -> Meaning {
    const MILLIS: i64 = 1_000;
    const MICROS: i64 = 1_000_000;
    const NANOS: i64 = 1_000_000_000;
    match (name, logical_type(object)) {
        ("int", "date") => Meaning::Date,
        ("int", "time-millis") => Meaning::TimeOfDay(MILLIS),
        ("long", "time-micros") => Meaning::TimeOfDay(MICROS),
        ("long", "timestamp-millis") => Meaning::Timestamp(MILLIS),
        ("long", "timestamp-micros") => Meaning::Timestamp(MICROS),
        ("long", "timestamp-nanos") => Meaning::Timestamp(NANOS),
        ("long", "local-timestamp-millis") => Meaning::LocalTimestamp(MILLIS),
        ("long", "local-timestamp-micros") => Meaning::LocalTimestamp(MICROS),
        ("long", "local-timestamp-nanos") => Meaning::LocalTimestamp(NANOS),
        _ => Meaning::Number,
    }
}

fn content(size: Option<usize>, object: &Object) -> Content {
    let scale = object.get("scale").map_or(Some(0), Value::as_u64);
    match (logical_type(object), size, scale) {
        ("decimal", _, Some(scale @ ..=decimal::SCALE_MAX)) => {
            Content::Decimal { scale: scale.cast_signed() }
        }
        ("big-decimal", None, _) => Content::BigDecimal,
        ("uuid", Some(16), _) => Content::Uuid,
        ("duration", Some(12), _) => Content::Duration,
        _ => Content::Opaque,
    }
}
