//! Deserializes a tree of settings, converting text to the requested type.

use std::fmt;
use std::sync::Arc;

use serde::de::value::{MapAccessDeserializer, StrDeserializer};
use serde::de::{self, DeserializeSeed, Deserializer, MapAccess, SeqAccess, Unexpected, Visitor};

use super::node::{Content, Node, Spelling};

const PER_SECOND: &str = "per_second";
/// The serde name of a client's properties, whose values of any type become text.
const PROPERTIES: &str = "keylane::Properties";

/// A deserialization error, with the name and origin of the invalid value.
#[derive(Debug, Default)]
pub(super) struct Invalid {
    pub(super) message: String,
    pub(super) path: Vec<String>,
    pub(super) origin: Option<Arc<str>>,
    /// Whether the value is `false` although its type is not boolean. The caller then removes the
    /// value and deserializes again.
    pub(super) is_off: bool,
    /// If the value is part of a map, the number of names at the end of `path` that are below that
    /// map. Unlike a struct's fields, a map's entries all have one type.
    pub(super) below_map: Option<usize>,
    /// The valid field names, if the error is about an unknown field.
    pub(super) known: Option<&'static [&'static str]>,
}

impl Invalid {
    fn within(mut self, name: impl ToString, node: &Node) -> Self {
        self.path.insert(0, name.to_string());
        self.origin.get_or_insert_with(|| Arc::clone(&node.origin));
        self
    }
}

impl fmt::Display for Invalid {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.message)
    }
}

impl std::error::Error for Invalid {}

impl de::Error for Invalid {
    fn custom<T: fmt::Display>(message: T) -> Self {
        Self { message: message.to_string(), ..Self::default() }
    }

    fn unknown_field(field: &str, known: &'static [&'static str]) -> Self {
        let message = de::value::Error::unknown_field(field, known).to_string();
        Self { message, known: Some(known), ..Self::default() }
    }
}

/// Parses an integer with an optional unit of bytes, such as `1_000`, `64MiB`, `256Mi` or `1 GB`.
fn integer(text: &str) -> Option<i128> {
    let text = text.trim();
    // Require the end of a unit of bytes, so that neither `5m` nor `1.5` is read as a count.
    if text.ends_with(['b', 'B', 'i', 'I']) {
        return parse_size::parse_size(text).ok().map(i128::from);
    }
    text.replace('_', "").parse().ok()
}

/// Returns the variant that matches `text`, ignoring case, hyphens and underscores. Returns `text`
/// if none matches.
fn variant<'a>(text: &'a str, variants: &[&'static str]) -> &'a str {
    let plain = |name: &str| name.replace(['-', '_'], "").to_ascii_lowercase();
    if variants.contains(&text) {
        return text;
    }
    variants.iter().find(|name| plain(name) == plain(text)).map_or(text, |name| name)
}

#[derive(Clone, Copy)]
pub(super) struct Reader<'a>(pub(super) &'a Node);

impl<'a> Reader<'a> {
    /// Returns the text of a scalar. The value `false` yields an error with `is_off` set.
    fn text(self, expected: &dyn de::Expected) -> Result<&'a str, Invalid> {
        match &self.0.content {
            _ if self.0.is_false() => Err(Invalid {
                is_off: true,
                ..de::Error::invalid_type(Unexpected::Bool(false), expected)
            }),
            Content::Bare(text) | Content::Quoted(text) => Ok(text),
            Content::List(_) => Err(de::Error::invalid_type(Unexpected::Seq, expected)),
            Content::Table(_) => Err(de::Error::invalid_type(Unexpected::Map, expected)),
        }
    }

    fn integer<'de, V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Invalid> {
        let text = self.text(&visitor)?;
        match integer(text).map(|number| (u64::try_from(number), i64::try_from(number))) {
            Some((Ok(number), _)) => visitor.visit_u64(number),
            Some((_, Ok(number))) => visitor.visit_i64(number),
            _ => {
                let expected = r#"an integer, or a size such as "64MiB""#;
                Err(de::Error::invalid_value(Unexpected::Str(text), &expected))
            }
        }
    }

    fn float<'de, V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Invalid> {
        let text = self.text(&visitor)?;
        let invalid = |_| de::Error::invalid_value(Unexpected::Str(text), &"a number");
        text.trim()
            .replace('_', "")
            .parse()
            .map_err(invalid)
            .and_then(|number| visitor.visit_f64(number))
    }

    fn table<'de, V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Invalid> {
        let expanded = self.0.expanded();
        if let Content::Table(table) = &expanded.as_ref().unwrap_or(self.0).content {
            return visitor.visit_map(Entries(table.iter(), None));
        }
        self.text(&"a table")?;
        // The error omits the value, which may be a secret.
        Err(de::Error::invalid_type(Unexpected::Other("a single value"), &"a table"))
    }

    fn string<'de, V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Invalid> {
        let text = self.text(&visitor)?;
        match &self.0.spelling {
            Spelling::Same => visitor.visit_str(text),
            Spelling::Written(written) => visitor.visit_str(written),
            Spelling::Ambiguous { .. } => Err(needs_quotes()),
        }
    }
}

/// Returns the error for a number that stands for text. It omits the value, which may be a secret.
fn needs_quotes() -> Invalid {
    de::Error::custom(
        "expected text, so put the value that you mean in quotes; without them, a number such as \
         2024.10 loses its spelling, and earlier releases used 2024.1",
    )
}

/// Refuses a float that TOML has respelled, also in nested tables. An integer such as `50_000_000`
/// is accepted, because many properties are counts.
fn refuse_respelled_floats(node: &Node) -> Result<(), Invalid> {
    match (&node.content, &node.spelling) {
        (Content::Table(table), _) => table.iter().try_for_each(|(name, child)| {
            refuse_respelled_floats(child).map_err(|error| error.within(name, child))
        }),
        (_, Spelling::Written(_) | Spelling::Ambiguous { is_float: true }) => Err(needs_quotes()),
        (_, Spelling::Same | Spelling::Ambiguous { is_float: false }) => Ok(()),
    }
}

macro_rules! forward {
    ($target:ident: $($method:ident)*) => {$(
        fn $method<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Invalid> {
            self.$target(visitor)
        }
    )*};
}

impl<'de> Deserializer<'de> for Reader<'_> {
    type Error = Invalid;

    fn deserialize_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Invalid> {
        match &self.0.content {
            Content::Quoted(text) => visitor.visit_str(text),
            Content::List(list) => visitor.visit_seq(Items(list.iter().enumerate())),
            Content::Table(table) => visitor.visit_map(Entries(table.iter(), None)),
            Content::Bare(text) => match (text.parse(), text.parse::<i64>(), self.0.expanded()) {
                (Ok(flag), ..) => visitor.visit_bool(flag),
                (_, Ok(number), _) if number.to_string() == *text => visitor.visit_i64(number),
                (.., Some(node)) => Reader(&node).deserialize_any(visitor),
                _ => visitor.visit_str(text),
            },
        }
    }

    forward!(integer: deserialize_u8 deserialize_u16 deserialize_u32 deserialize_u64);
    forward!(integer: deserialize_i8 deserialize_i16 deserialize_i32 deserialize_i64);
    forward!(float: deserialize_f32 deserialize_f64);
    forward!(string: deserialize_str deserialize_string deserialize_char deserialize_identifier);
    serde::forward_to_deserialize_any! {
        bytes byte_buf unit unit_struct tuple tuple_struct ignored_any
    }

    fn deserialize_bool<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Invalid> {
        match (self.0.as_switch(), &self.0.content) {
            (Some(flag), _) => visitor.visit_bool(flag),
            (None, Content::Bare(text)) if text == "0" || text == "1" => {
                visitor.visit_bool(text == "1")
            }
            (None, _) => self.deserialize_any(visitor),
        }
    }

    fn deserialize_option<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Invalid> {
        visitor.visit_some(self)
    }

    fn deserialize_newtype_struct<V: Visitor<'de>>(
        self,
        name: &'static str,
        visitor: V,
    ) -> Result<V::Value, Invalid> {
        if name == PROPERTIES {
            refuse_respelled_floats(self.0)?;
        }
        visitor.visit_newtype_struct(self)
    }

    /// Deserializes a list. A variable is split at commas, and a single string in a file becomes a
    /// list with one item.
    fn deserialize_seq<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Invalid> {
        let items = match (&self.0.content, self.0.expanded()) {
            (Content::Quoted(_), _) => vec![self.0.clone()],
            _ if !matches!(self.0.spelling, Spelling::Same) => vec![self.0.clone()],
            (Content::Bare(_), None) => {
                let item = |text: &str| self.0.with(Content::Bare(text.trim().to_owned()));
                self.text(&visitor)?.split(',').map(item).collect()
            }
            _ => return self.deserialize_any(visitor),
        };
        visitor.visit_seq(Items(items.iter().enumerate()))
    }

    fn deserialize_map<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Invalid> {
        self.table(visitor).map_err(|error| Invalid { below_map: Some(error.path.len()), ..error })
    }

    fn deserialize_struct<V: Visitor<'de>>(
        self,
        _name: &'static str,
        fields: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Invalid> {
        // A plain number is accepted as a rate, as shorthand for `{ per_second = N }`.
        if fields.contains(&PER_SECOND)
            && let Content::Bare(text) | Content::Quoted(text) = &self.0.content
            && text.starts_with(|c: char| c.is_ascii_digit())
        {
            let number = self.0.with(Content::Bare(text.trim_end_matches("/s").to_owned()));
            let table = self.0.with(Content::Table([(PER_SECOND.to_owned(), number)].into()));
            return Reader(&table).table(visitor);
        }
        self.table(visitor)
    }

    fn deserialize_enum<V: Visitor<'de>>(
        self,
        _name: &'static str,
        variants: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Invalid> {
        match &self.0.expanded().as_ref().unwrap_or(self.0).content {
            Content::Table(table) if table.len() == 1 => {
                visitor.visit_enum(MapAccessDeserializer::new(Entries(table.iter(), None)))
            }
            Content::Table(_) => {
                Err(de::Error::custom(format!("expected one of {}", variants.join(", "))))
            }
            _ => {
                let text = self.text(&visitor)?;
                visitor.visit_enum(StrDeserializer::new(variant(text, variants)))
            }
        }
    }
}

struct Items<I>(I);

impl<'de, 'a, I: Iterator<Item = (usize, &'a Node)>> SeqAccess<'de> for Items<I> {
    type Error = Invalid;

    fn next_element_seed<T: DeserializeSeed<'de>>(
        &mut self,
        seed: T,
    ) -> Result<Option<T::Value>, Invalid> {
        let Some((index, node)) = self.0.next() else { return Ok(None) };
        seed.deserialize(Reader(node)).map(Some).map_err(|error| error.within(index, node))
    }
}

/// The remaining entries of a table, and the one whose key was read last.
struct Entries<'a, I>(I, Option<(&'a String, &'a Node)>);

impl<'de, 'a, I: Iterator<Item = (&'a String, &'a Node)>> MapAccess<'de> for Entries<'a, I> {
    type Error = Invalid;

    fn next_key_seed<K: DeserializeSeed<'de>>(
        &mut self,
        seed: K,
    ) -> Result<Option<K::Value>, Invalid> {
        self.1 = self.0.next();
        let Some((name, node)) = self.1 else { return Ok(None) };
        let key = node.with(Content::Quoted(name.clone()));
        seed.deserialize(Reader(&key)).map(Some).map_err(|error| error.within(name, node))
    }

    fn next_value_seed<V: DeserializeSeed<'de>>(&mut self, seed: V) -> Result<V::Value, Invalid> {
        let (name, node) = self.1.take().expect("serde reads a key before its value");
        seed.deserialize(Reader(node)).map_err(|error| error.within(name, node))
    }
}

#[cfg(test)]
mod tests {
    use super::integer;

    #[test]
    fn sizes_have_binary_and_decimal_units() {
        let valid = ["7", "-7", "7B", "64MiB", "2 kB", "1tib", "256Mi", "1_000"].map(integer);
        assert_eq!(valid, [7, -7, 7, 64 << 20, 2_000, 1 << 40, 256 << 20, 1_000].map(Some));
        assert_eq!(integer("1.5GiB"), Some(3 << 29));
        let huge = format!("{}TiB", i128::MAX);
        assert_eq!(["", "MiB", "64M", "1.5", "1,5GB", "5s", "1é", &huge].map(integer), [None; 8]);
    }
}
