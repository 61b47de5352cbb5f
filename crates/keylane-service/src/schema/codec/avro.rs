//! Reads Avro's binary encoding with the writer's schema.

use std::collections::HashMap;
use std::sync::Arc;

use super::Declared;
use super::calendar::{self, DateTime, Fraction, TimeOfDay};
use super::input::Input;
use super::output::{self, Output};
use super::{Fault, Located, Style, decimal, deeper};

mod compile;

/// Above this, a JavaScript number cannot hold every integer.
const SAFE_INTEGER_MAX: u64 = (1 << 53) - 1;

/// The member that names a record's type in a union of several records. No field can have this name.
const TYPE_MEMBER: &str = "@type";

/// An index into [`Schema::types`].
type TypeId = usize;

#[derive(Debug)]
pub(crate) struct Schema {
    types: Vec<Type>,
    root: TypeId,
    full_names: HashMap<TypeId, Arc<str>>,
    declared: Vec<Declared>,
}

#[derive(Debug)]
enum Type {
    Null,
    Boolean,
    /// `int` or `long`, which have the same encoding.
    Integer(Meaning),
    Float,
    Double,
    String,
    /// `bytes`, or `fixed` with its size.
    Binary(Option<usize>, Content),
    /// The symbols as JSON strings.
    Enum(Vec<String>),
    Array(TypeId),
    Map(TypeId),
    Union(Vec<Branch>),
    Record(Vec<Field>),
}

#[derive(Debug)]
struct Branch {
    type_id: TypeId,
    /// The full name of a record that its value alone would not distinguish from another branch.
    name: Option<Arc<str>>,
}

/// The logical type of an integer. The time variants hold their ticks per second.
#[derive(Debug, Clone, Copy)]
enum Meaning {
    Number,
    Date,
    TimeOfDay(i64),
    Timestamp(i64),
    LocalTimestamp(i64),
}

/// The logical type of bytes.
#[derive(Debug, Clone, Copy)]
enum Content {
    Opaque,
    Decimal { scale: i64 },
    BigDecimal,
    Uuid,
    Duration,
}

#[derive(Debug)]
struct Field {
    name: String,
    /// The field's names in earlier versions of the schema.
    aliases: Vec<String>,
    label: Box<str>,
    type_id: TypeId,
}

impl Schema {
    /// Returns the full name of the data's type. In a topic with several types, the root is a
    /// union, and the data selects the branch.
    pub(super) fn type_name(&self, data: &[u8]) -> Option<&str> {
        let type_id = match &self.types[self.root] {
            Type::Union(branches) => self.reader(data, Style::Serde).choose(branches).ok()?.type_id,
            _ => self.root,
        };
        self.full_names.get(&type_id).map(Arc::as_ref)
    }

    pub(super) fn declared(&self) -> &[Declared] {
        &self.declared
    }

    pub(super) fn to_json(&self, data: &[u8], style: Style) -> Result<Vec<u8>, Fault> {
        let mut out = Output::new(data);
        // If the schema is plain `bytes`, Confluent's serializers omit the length prefix.
        if matches!(self.types[self.root], Type::Binary(None, Content::Opaque)) {
            out.base64(data);
            return Ok(out.finish());
        }
        let mut reader = self.reader(data, style);
        reader.write(self.root, 0, &mut out)?;
        match reader.input.is_empty() {
            true => Ok(out.finish()),
            false => Err("bytes are left after the last field"),
        }
    }

    pub(super) fn locate<'a, 'p>(
        &self,
        data: &'a [u8],
        mut path: &'p [String],
    ) -> Result<Located<'a, 'p>, Fault> {
        if matches!(self.types[self.root], Type::Binary(None, Content::Opaque)) {
            return Ok(Located::Within(self.to_json(data, Style::Serde)?.into(), path));
        }
        let mut reader = self.reader(data, Style::Serde);
        // The value may become a key or an id, which must not change when a union gains a record.
        reader.names_branches = path.last().is_some_and(|segment| segment == TYPE_MEMBER);
        let mut type_id = self.root;
        // The loop terminates because a union consumes input, and a record consumes a path segment.
        loop {
            match (&self.types[type_id], path) {
                (Type::Null, _) => return Ok(Located::Absent),
                (Type::String, []) => return reader.bytes().map(Located::Text),
                (Type::Union(branches), _) => match (reader.choose(branches)?, path) {
                    (Branch { name: Some(name), .. }, [segment]) if segment == TYPE_MEMBER => {
                        let mut out = Output::for_field(data);
                        out.value(&**name);
                        return Ok(Located::Within(out.finish().into(), &[]));
                    }
                    (branch, _) => type_id = branch.type_id,
                },
                (Type::Record(fields), [segment, rest @ ..]) => {
                    let named = fields.iter().position(|it| it.name == *segment);
                    let renamed = || fields.iter().position(|it| it.aliases.contains(segment));
                    let Some(index) = named.or_else(renamed) else {
                        return Ok(Located::Absent);
                    };
                    fields[..index].iter().try_for_each(|it| reader.skip(it.type_id, 0))?;
                    type_id = fields[index].type_id;
                    path = rest;
                }
                _ => {
                    let mut out = Output::for_field(data);
                    reader.write(type_id, 0, &mut out)?;
                    return Ok(Located::Within(out.finish().into(), path));
                }
            }
        }
    }

    fn reader<'a>(&self, data: &'a [u8], style: Style) -> Reader<'_, 'a> {
        let skips_left = output::size_max(data) / 2;
        let names_branches = style != Style::Key;
        Reader { types: &self.types, input: Input::new(data), style, names_branches, skips_left }
    }
}

struct Reader<'s, 'a> {
    types: &'s [Type],
    input: Input<'a>,
    style: Style,
    names_branches: bool,
    /// The number of values that may still be skipped. Values such as `null` take no bytes, so the
    /// input's length alone does not bound the work.
    skips_left: usize,
}

impl<'a> Reader<'_, 'a> {
    #[inline]
    fn bytes(&mut self) -> Result<&'a [u8], Fault> {
        let length = self.input.zigzag()?;
        self.input.take(length)
    }

    fn binary(&mut self, size: Option<usize>) -> Result<&'a [u8], Fault> {
        match size {
            Some(size) => self.input.take(size),
            None => self.bytes(),
        }
    }

    fn choose<'t, T>(&mut self, choices: &'t [T]) -> Result<&'t T, Fault> {
        let index = usize::try_from(self.input.zigzag()?).ok();
        index.and_then(|index| choices.get(index)).ok_or("a union or an enum has no such index")
    }

    /// Visits the items of an array or a map, which Avro encodes in blocks.
    fn items(
        &mut self,
        mut visit: impl FnMut(&mut Self) -> Result<(), Fault>,
    ) -> Result<(), Fault> {
        loop {
            let count = self.input.zigzag()?;
            if count == 0 {
                return Ok(());
            }
            if count < 0 {
                self.input.zigzag()?; // The block's size in bytes.
            }
            (0..count.unsigned_abs()).try_for_each(|_| visit(self))?;
        }
    }

    fn skip(&mut self, type_id: TypeId, depth: usize) -> Result<(), Fault> {
        self.skips_left = self.skips_left.checked_sub(1).ok_or(output::TOO_LARGE)?;
        match &self.types[type_id] {
            Type::Null => Ok(()),
            Type::Boolean => self.input.take(1).map(drop),
            Type::Integer(_) | Type::Enum(_) => self.input.varint().map(drop),
            Type::Float => self.input.take(4).map(drop),
            Type::Double => self.input.take(8).map(drop),
            Type::String => self.bytes().map(drop),
            Type::Binary(size, _) => self.binary(*size).map(drop),
            Type::Array(item) => self.items(|it| it.skip(*item, deeper(depth)?)),
            Type::Map(value) => self.items(|it| it.bytes().and(it.skip(*value, deeper(depth)?))),
            Type::Union(branches) => {
                let branch = self.choose(branches)?;
                self.skip(branch.type_id, depth)
            }
            Type::Record(fields) => {
                let depth = deeper(depth)?;
                fields.iter().try_for_each(|field| self.skip(field.type_id, depth))
            }
        }
    }

    fn write(&mut self, type_id: TypeId, depth: usize, out: &mut Output) -> Result<(), Fault> {
        out.check_size()?;
        match &self.types[type_id] {
            Type::Null => out.raw("null"),
            Type::Boolean => match self.input.array()? {
                [byte @ (0 | 1)] => out.value(&(byte == 1)),
                _ => return Err("a boolean is neither 0 nor 1"),
            },
            Type::Integer(meaning) => meaning.write(self.input.zigzag()?, self.style, out),
            Type::Float => out.float(f32::from_le_bytes(self.input.array()?)),
            Type::Double => out.float(f64::from_le_bytes(self.input.array()?)),
            Type::String => out.string(self.bytes()?)?,
            Type::Binary(size, content) => content.write(self.binary(*size)?, out)?,
            Type::Enum(symbols) => out.raw(self.choose(symbols)?),
            Type::Array(item) => {
                out.byte(b'[');
                self.items(|reader| {
                    out.item();
                    reader.write(*item, deeper(depth)?, out)
                })?;
                out.byte(b']');
            }
            Type::Map(value) => {
                out.byte(b'{');
                self.items(|reader| {
                    out.item();
                    out.string(reader.bytes()?)?;
                    out.byte(b':');
                    reader.write(*value, deeper(depth)?, out)
                })?;
                out.byte(b'}');
            }
            // A branch is never a union, so this recursion needs no limit of its own.
            Type::Union(branches) => {
                let Branch { type_id, name } = self.choose(branches)?;
                match &self.types[*type_id] {
                    Type::Record(fields) if self.names_branches => {
                        self.write_record(name.as_deref(), fields, depth, out)?;
                    }
                    _ => self.write(*type_id, depth, out)?,
                }
            }
            Type::Record(fields) => self.write_record(None, fields, depth, out)?,
        }
        Ok(())
    }

    fn write_record(
        &mut self,
        name: Option<&str>,
        fields: &[Field],
        depth: usize,
        out: &mut Output,
    ) -> Result<(), Fault> {
        let depth = deeper(depth)?;
        out.byte(b'{');
        if let Some(name) = name {
            out.value(TYPE_MEMBER);
            out.byte(b':');
            out.value(name);
        }
        for field in fields {
            out.item();
            out.raw(&field.label);
            self.write(field.type_id, depth, out)?;
        }
        out.byte(b'}');
        Ok(())
    }
}

impl Meaning {
    /// Writes an integer according to its logical type. A time that ISO 8601 cannot express, such
    /// as the largest `long` for "never", stays a number.
    fn write(self, value: i64, style: Style, out: &mut Output) {
        let date_time = |per_second| DateTime::new(calendar::split(value, per_second));
        let written = match self {
            _ if style == Style::Key => None,
            Self::Number => None,
            Self::Date => calendar::day(value).map(|day| out.quoted(day)),
            Self::TimeOfDay(per_second) => {
                TimeOfDay::new(calendar::split(value, per_second)).map(|time| out.quoted(time))
            }
            Self::Timestamp(per_second) => {
                date_time(per_second).map(|time| out.quoted(format_args!("{time}Z")))
            }
            Self::LocalTimestamp(per_second) => date_time(per_second).map(|time| out.quoted(time)),
        };
        if written.is_none() {
            out.integer(&value, style == Style::Web && value.unsigned_abs() > SAFE_INTEGER_MAX);
        }
    }
}

impl Content {
    fn write(self, bytes: &[u8], out: &mut Output) -> Result<(), Fault> {
        let mut input = Input::new(bytes);
        match self {
            Self::Opaque => out.base64(bytes),
            Self::Decimal { scale } => out.quoted(decimal::format(bytes, scale)?),
            Self::BigDecimal => {
                let length = input.zigzag()?;
                let unscaled = input.take(length)?;
                out.quoted(decimal::format(unscaled, input.zigzag()?)?);
            }
            // A UUID is formatted like a schema's GUID.
            Self::Uuid => out.quoted(super::super::frame::SchemaId::Guid(input.array()?)),
            Self::Duration => {
                let mut next = || input.array().map(u32::from_le_bytes);
                let [months, days, millis] = [next()?, next()?, next()?];
                let (seconds, nanos) = calendar::split(millis.into(), 1_000);
                out.quoted(format_args!("P{months}M{days}DT{seconds}{}S", Fraction(nanos)));
            }
        }
        Ok(())
    }
}
