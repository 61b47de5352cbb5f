//! Names the header or the fields of a payload that hold a message's key or tenant.

use crate::{Error, Settings};
pub(crate) use scanner::{Found, NotJson};

pub(crate) mod scanner;

/// The segments of a JSON pointer.
pub(crate) type Path = Vec<String>;

/// The location of a message's key or tenant.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Field {
    Header(String),
    /// The message's own key, decoded with its schema.
    Key,
    /// Fields of the payload: a list of alternatives, each listing the parts of a composite value.
    /// The first alternative whose parts are all present is used.
    Json(Vec<Vec<Path>>),
}

/// Splits a list of JSON pointers. A separator counts only if another pointer follows, so field
/// names may contain it.
fn split<'a>(text: &'a str, separator: &str) -> Vec<&'a str> {
    let mut parts = Vec::new();
    let mut start = 0;
    for (at, _) in text.match_indices(separator) {
        let rest = text[at + separator.len()..].trim_start();
        if text.starts_with('/') && rest.starts_with('/') {
            parts.push(text[start..at].trim_end());
            start = text.len() - rest.len();
        }
    }
    parts.push(&text[start..]);
    parts
}

/// Parses a JSON pointer (RFC 6901), or the name of a top-level member.
pub(crate) fn path(pointer: &str) -> Path {
    let unescape = |segment: &str| segment.replace("~1", "/").replace("~0", "~");
    match pointer.strip_prefix('/') {
        Some(rest) => rest.split('/').map(unescape).collect(),
        None => vec![pointer.to_owned()],
    }
}

pub(crate) fn pointer(path: &[String]) -> String {
    path.iter().map(|it| format!("/{}", it.replace('~', "~0").replace('/', "~1"))).collect()
}

impl Field {
    /// Parses a JSON pointer or a field name. Commas separate alternatives, and ` + ` separates the
    /// parts of a composite.
    pub(crate) fn json(text: &str) -> Self {
        Self::any_of([text])
    }

    /// Parses a list of alternatives, each in the syntax of [`json`](Self::json).
    pub(crate) fn any_of<'a>(texts: impl IntoIterator<Item = &'a str>) -> Self {
        let alternatives = texts.into_iter().flat_map(|text| split(text, ","));
        let parts = |text| split(text, " + ").into_iter().map(path).collect();
        Self::Json(alternatives.map(parts).collect())
    }

    /// Returns a hash that identifies this key field in commit metadata. Metadata that was written
    /// with another hash is ignored, so the hash must stay the same in every release.
    pub(crate) fn version(&self) -> u32 {
        let text = match self {
            Self::Header(name) => format!("header\0{name}"),
            Self::Key => "key\0".to_owned(),
            Self::Json(all) => {
                format!("json\0{}", join(all, ["\u{2}", "\u{1}"], |it| it.join("\0")))
            }
        };
        stored_hash(&text)
    }

    /// Formats the setting that selects this field, as in `key_field /after/id`. `of` is the
    /// prefix.
    pub(crate) fn describe(&self, of: &str) -> String {
        match self {
            Self::Header(name) => format!("{of}_header {name}"),
            Self::Key => "message key".to_owned(),
            Self::Json(all) => format!("{of}_field {}", join(all, [", ", " + "], |it| pointer(it))),
        }
    }

    /// Parses `header:NAME` or `field:POINTER`.
    pub(crate) fn prefixed(text: &str) -> Option<Self> {
        match text.split_once(':').filter(|(_, name)| !name.is_empty())? {
            ("header", name) => Some(Self::Header(name.to_owned())),
            ("field", pointer) => Some(Self::json(pointer)),
            _ => None,
        }
    }
}

pub(crate) fn stored_hash(text: &str) -> u32 {
    ((xxhash_rust::xxh3::xxh3_64(text.as_bytes()) >> 32) as u32).max(1)
}

fn join(
    alternatives: &[Vec<Path>],
    [or, and]: [&str; 2],
    show: impl Fn(&Path) -> String,
) -> String {
    let composite = |parts: &Vec<Path>| parts.iter().map(&show).collect::<Vec<_>>().join(and);
    alternatives.iter().map(composite).collect::<Vec<_>>().join(or)
}

/// Strips a byte order mark, which some producers, mostly on Windows, put before JSON.
pub(crate) fn without_byte_order_mark(json: &[u8]) -> &[u8] {
    json.strip_prefix("\u{feff}".as_bytes()).unwrap_or(json)
}

/// Reads a setting that selects JSON fields. A list, in a file or as JSON in an environment
/// variable, gives alternatives. Any other text is parsed as a single selector.
pub(crate) fn take_json(settings: &mut Settings, name: &str) -> Result<Option<Field>, Error> {
    let text = settings.take::<String>(name);
    let is_list = |text: &str| serde_json::from_str::<Vec<String>>(text).is_ok();
    match text {
        Ok(Some(text)) if !is_list(&text) => return Ok(Some(Field::json(&text))),
        Ok(None) => return Ok(None),
        _ => {}
    }
    let list: Vec<String> = settings.take(name)?.unwrap_or_default();
    if list.is_empty() {
        return Err(settings.invalid(name, "the list is empty"));
    }
    Ok(Some(Field::any_of(list.iter().map(String::as_str))))
}

/// Reads `{of}_field` and `{of}_header`, where `of` ends in `key` or `tenant`. If both are set, the one
/// in the higher settings layer wins.
pub(crate) fn take_field(settings: &mut Settings, of: &str) -> Result<Option<Field>, Error> {
    let (field, header) = (format!("{of}_field"), format!("{of}_header"));
    let json = take_json(settings, &field)?;
    let named = settings.take(&header)?.map(Field::Header);
    match settings.layer(&field).cmp(&settings.layer(&header)) {
        std::cmp::Ordering::Equal if json.is_some() => {
            Err(settings.invalid(&header, format!("conflicts with {field}")))
        }
        std::cmp::Ordering::Less => Ok(named),
        _ => Ok(json),
    }
}
