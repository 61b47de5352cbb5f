//! A path with a message's topic, tenant or key in it, such as `/orders/{key}`.
//!
//! Values are percent-encoded, and each segment is checked as a proxy would see it after decoding:
//! nginx, for one, resolves `..%2F` before it selects a location.

use keylane_service::Call;
use percent_encoding::{percent_decode_str, percent_encode};

use super::fields::COMPONENT;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Variable {
    Topic,
    Tenant,
    Key,
}

const VARIABLES: [(&str, Variable); 3] =
    [("{topic}", Variable::Topic), ("{tenant}", Variable::Tenant), ("{key}", Variable::Key)];

#[derive(Debug, Clone)]
enum Part {
    Text(String),
    Variable(Variable),
}

/// A parsed path template: a list of segments, each made of literal text and variables.
#[derive(Debug, Clone)]
pub(super) struct Template(Vec<Vec<Part>>);

impl Variable {
    fn name(self) -> &'static str {
        match self {
            Self::Topic => "topic",
            Self::Tenant => "tenant",
            Self::Key => "key",
        }
    }

    pub(super) fn occurs_in(text: &str) -> bool {
        VARIABLES.iter().any(|(placeholder, _)| text.contains(placeholder))
    }
}

impl Template {
    pub(super) fn parse(text: &str) -> Result<Self, &'static str> {
        let text = text.strip_prefix('/').ok_or("must start with /")?;
        text.split('/').map(parse_segment).collect::<Result<_, _>>().map(Self)
    }

    pub(super) fn uses(&self, variable: Variable) -> bool {
        self.0.iter().flatten().any(|part| matches!(part, Part::Variable(it) if *it == variable))
    }

    /// Returns the percent-encoded path for a message. Errors do not quote the message.
    pub(super) fn expand<S>(&self, call: &Call<S>) -> Result<String, String> {
        let mut path = String::new();
        for segment in &self.0 {
            path.push('/');
            let start = path.len();
            let mut last_variable = None;
            for part in segment {
                match part {
                    Part::Text(text) => path.push_str(text),
                    Part::Variable(variable) => {
                        path.extend(percent_encode(value(*variable, call)?, COMPONENT));
                        last_variable = Some(variable.name());
                    }
                }
            }
            if let Some(name) = last_variable
                && !stays_inside(&path[start..])
            {
                return Err(format!("the message's {name} would leave the URL's path"));
            }
        }
        Ok(path)
    }
}

fn value<S>(variable: Variable, call: &Call<S>) -> Result<&[u8], String> {
    let value = match variable {
        Variable::Topic => Some(call.message().topic().as_bytes()),
        Variable::Tenant => call.tenant(),
        Variable::Key => call.key(),
    };
    match value {
        Some(value) if !value.is_empty() => Ok(value),
        _ => Err(format!("the message has no {} for the URL's path", variable.name())),
    }
}

/// Whether a segment cannot escape its parent path, even if a server percent-decodes it, treats
/// backslashes as slashes, merges slashes, and removes parameters after `;`.
fn stays_inside(segment: &str) -> bool {
    let decoded: Vec<u8> = percent_decode_str(segment).collect();
    let pieces = decoded.split(|byte| matches!(byte, b'/' | b'\\'));
    let mut names =
        pieces.map(|piece| piece.split(|byte| *byte == b';').next().unwrap_or_default());
    names.clone().any(|name| !name.is_empty()) && !names.any(|name| matches!(name, b"." | b".."))
}

fn parse_segment(mut text: &str) -> Result<Vec<Part>, &'static str> {
    let mut parts = Vec::new();
    while !text.is_empty() {
        if let Some((placeholder, variable)) = VARIABLES.iter().find(|it| text.starts_with(it.0)) {
            parts.push(Part::Variable(*variable));
            text = &text[placeholder.len()..];
            continue;
        }
        let is_plain = |c: char| c.is_ascii_alphanumeric() || "-._~!$&'()*+,;=:@%".contains(c);
        let (plain, rest) = text.split_at(text.find(|c| !is_plain(c)).unwrap_or(text.len()));
        // Reject an incomplete percent escape, which would take its digits from the variable that
        // follows it.
        let is_escape = |it: &str| it.bytes().take(2).filter(u8::is_ascii_hexdigit).count() == 2;
        if plain.is_empty() || !plain.split('%').skip(1).all(is_escape) {
            return Err(
                "can contain only {topic}, {tenant}, {key} and the characters of a URL path",
            );
        }
        parts.push(Part::Text(plain.to_owned()));
        text = rest;
    }
    Ok(parts)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn expand(template: &str, key: &[u8]) -> Option<String> {
        let call = Call::new(()).with_key(key).with_tenant(".");
        Template::parse(template).unwrap().expand(&call).ok()
    }

    #[test]
    fn values_are_encoded() {
        let path = expand("/{topic}/a%20b/{key}.json/", b"x/y?z#%2e\xff..");
        assert_eq!(path.unwrap(), "/test/a%20b/x%2Fy%3Fz%23%252e%FF...json/");
    }

    #[test]
    fn no_value_leaves_its_segment() {
        for key in ["", ".", "..", "../a", "a/../..", "..\\a", "..;a", "/", "//", ";", "a/."] {
            assert_eq!(expand("/a/{key}/b", key.as_bytes()), None, "{key}");
        }
        for template in ["/{tenant}{key}", "/.{key}", "/%2e{key}"] {
            assert_eq!(expand(template, b"."), None, "{template}");
        }
    }

    #[test]
    fn a_template_is_only_a_path() {
        for invalid in ["", "a", "/{id}", "/{key", "/a?b={key}", "/a#", "/a b", "/%2{key}", "/é"] {
            assert!(Template::parse(invalid).is_err(), "{invalid}");
        }
    }
}
