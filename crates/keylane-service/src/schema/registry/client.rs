//! Fetches a schema and its references from the registry, and compiles it. Errors never contain
//! secrets.

use std::collections::HashSet;
use std::fmt;
use std::path::PathBuf;
use std::sync::atomic::{AtomicUsize, Ordering};

use keylane_source::text_file::{self, Kind};
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use serde::Deserialize;
use ureq::http::HeaderValue;

use super::super::codec::{Codec, Indexes, Language};
use super::super::frame::SchemaId;

/// Limits on the depth, number and size of one schema's references.
const DEPTH_MAX: usize = 32;
const REFERENCES_MAX: usize = 500;
const BYTES_MAX: usize = 8 << 20;

/// The registry's error codes for a missing subject, version and schema. A 404 without one of them
/// indicates a wrong server or path.
const NOT_FOUND: [u32; 3] = [40_401, 40_402, 40_403];
const SEGMENT: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'.').remove(b'_');
const REASON_CHARS_MAX: usize = 200;

pub(in super::super) struct Client {
    agents: super::tls::Agents,
    /// The registry's URLs, without credentials or a trailing slash.
    urls: Vec<String>,
    /// The index of the URL that responded last.
    preferred: AtomicUsize,
    login: Login,
    headers: Vec<(&'static str, HeaderValue)>,
    indexes: Indexes,
}

pub(super) enum Login {
    None,
    /// The value of `Authorization`.
    Fixed(HeaderValue),
    /// A bearer token, which is read for each request.
    TokenFile(PathBuf),
}

pub(in super::super) struct Compiled {
    pub(in super::super) codec: Codec,
    pub(in super::super) text_bytes: usize,
}

/// Why a schema could not be fetched. The text names the registry.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(in super::super) enum Failure {
    /// The request failed, so nothing is known about the schema.
    Unavailable(String),
    /// The registry does not have the schema, or has one that cannot be used.
    Unusable(String),
}

#[derive(Deserialize)]
struct Registered {
    schema: String,
    /// The subject with its context, as in `:.staging:orders-value`. Older registries omit it.
    subject: Option<String>,
    #[serde(rename = "schemaType")]
    language: Option<String>,
    references: Option<Vec<Reference>>,
}

#[derive(Deserialize)]
struct Reference {
    subject: String,
    version: i64,
}

/// The texts of a schema and its references, each after the ones that it depends on.
#[derive(Default)]
struct Texts {
    all: Vec<String>,
    requested: HashSet<String>,
    bytes: usize,
    /// Whether to request Protobuf schemas as serialized file descriptors.
    is_serialized: bool,
}

impl Client {
    pub(super) fn new(
        agents: super::tls::Agents,
        urls: Vec<String>,
        login: Login,
        headers: Vec<(&'static str, HeaderValue)>,
    ) -> Self {
        assert!(!urls.is_empty(), "a registry has a URL");
        Self {
            agents,
            urls,
            preferred: AtomicUsize::new(0),
            login,
            headers,
            indexes: Indexes::Detect,
        }
    }

    pub(super) fn with_indexes(self, indexes: Indexes) -> Self {
        Self { indexes, ..self }
    }

    pub(super) fn indexes(&self) -> Indexes {
        self.indexes
    }

    pub(in super::super) fn fetch(&self, id: SchemaId) -> Result<Compiled, Failure> {
        let path = match id {
            SchemaId::Number(_, subject) => {
                let subject = subject.to_string();
                format!("/schemas/ids/{id}?subject={}", utf8_percent_encode(&subject, SEGMENT))
            }
            SchemaId::Guid(_) => format!("/schemas/guids/{id}"),
        };
        let mut texts = Texts::default();
        loop {
            let language = self.collect(&path, &mut texts, 0)?;
            match Codec::compile(language, &texts.all, self.indexes) {
                Ok(codec) => return Ok(Compiled { codec, text_bytes: texts.bytes }),
                // Our parser lacks newer syntax, such as editions, so retry with file descriptors.
                // They are only a fallback because not every registry serves them.
                Err(_) if language == Language::Protobuf && !texts.is_serialized => {
                    texts = Texts { is_serialized: true, ..Texts::default() };
                }
                Err(error) => {
                    let error = error.escape_debug().take(REASON_CHARS_MAX).collect::<String>();
                    return Err(self.unusable(format_args!("has it, but it is invalid: {error}")));
                }
            }
        }
    }

    fn collect(&self, path: &str, texts: &mut Texts, depth: usize) -> Result<Language, Failure> {
        let query = [(depth > 0, "deleted=true"), (texts.is_serialized, "format=serialized")];
        let query: Vec<_> = query.into_iter().filter_map(|(is, it)| is.then_some(it)).collect();
        let get = |path: &str| {
            let separator = if path.contains('?') { "&" } else { "?" };
            self.get(format!("{path}{separator}{}", query.join("&")).trim_end_matches(separator))
        };
        // If the schema is not found, retry without the subject name, which is only a guess because
        // producers can use other names. Confluent's registry does not need this retry, but other
        // registries may treat the subject as a filter.
        let found = match (get(path)?, path.split_once('?')) {
            (None, Some((without_subject, _))) => get(without_subject)?,
            (found, _) => found,
        };
        let Some(registered) = found else {
            return Err(match depth {
                0 => self.unusable("does not have it"),
                _ => self.unusable(format_args!("lacks its reference {path}")),
            });
        };
        let language = match registered.language.as_deref() {
            None | Some("AVRO") => Language::Avro,
            Some("PROTOBUF") => Language::Protobuf,
            Some("JSON") => Language::Json,
            Some(_) => return Err(self.unusable("has it, but not as Avro, Protobuf or JSON")),
        };
        texts.bytes += registered.schema.len();
        // JSON data is decoded without its schema, so its references are not needed.
        let references = registered.references.filter(|_| language != Language::Json);
        for Reference { subject, version } in references.unwrap_or_default() {
            let subject = in_context_of(registered.subject.as_deref(), subject);
            let subject = utf8_percent_encode(&subject, SEGMENT);
            let path = format!("/subjects/{subject}/versions/{version}");
            if !texts.requested.insert(path.clone()) {
                continue;
            }
            if depth == DEPTH_MAX
                || texts.requested.len() > REFERENCES_MAX
                || texts.bytes > BYTES_MAX
            {
                return Err(self.unusable(format_args!(
                    "has it, but its references exceed {DEPTH_MAX} levels, {REFERENCES_MAX} schemas \
                     or {} MiB",
                    BYTES_MAX >> 20
                )));
            }
            self.collect(&path, texts, depth + 1)?;
        }
        texts.all.push(registered.schema);
        Ok(language)
    }

    /// Tries each URL until one responds.
    fn get(&self, path: &str) -> Result<Option<Registered>, Failure> {
        let first = self.preferred.load(Ordering::Relaxed);
        let mut indexes = (first..self.urls.len()).chain(0..first).peekable();
        loop {
            let index = indexes.next().expect("the last URL returns");
            match self.request(&self.urls[index], path) {
                Err(Failure::Unavailable(_)) if indexes.peek().is_some() => {}
                result => {
                    self.preferred.store(index, Ordering::Relaxed);
                    return result;
                }
            }
        }
    }

    fn request(&self, url: &str, path: &str) -> Result<Option<Registered>, Failure> {
        #[derive(Deserialize)]
        struct Refusal {
            error_code: u32,
        }

        let unavailable = |why: &dyn fmt::Display| Failure::Unavailable(format!("{self} {why}"));
        let broken = |error: ureq::Error| {
            unavailable(&format_args!("is unavailable: {}", self.agents.explain(&error)))
        };
        let mut request = self.agents.of(url).get(format!("{url}{path}"));
        let login = self.login.header().map_err(|error| unavailable(&error))?;
        for (name, value) in self.headers.iter().chain(&login.map(|it| ("authorization", it))) {
            request = request.header(*name, value);
        }
        let mut response = request.call().map_err(broken)?;
        let status = response.status().as_u16();
        let body = match response.body_mut().with_config().limit(BYTES_MAX as u64).read_to_vec() {
            Err(ureq::Error::BodyExceedsLimit(_)) if status == 200 => {
                return Err(
                    self.unusable(format_args!("has it, but above {} MiB", BYTES_MAX >> 20))
                );
            }
            body => body.map_err(broken)?,
        };
        // Never show the response's text, because a proxy may echo the request's credentials.
        let code = || serde_json::from_slice::<Refusal>(&body).map(|it| it.error_code);
        match status {
            200 => serde_json::from_slice(&body).map(Some).map_err(|_| {
                unavailable(&"responds with something else than a schema; check its URL")
            }),
            404 if code().is_ok_and(|code| NOT_FOUND.contains(&code)) => Ok(None),
            401 | 403 => Err(unavailable(&format_args!("refuses the login: HTTP {status}"))),
            300..=404 => {
                Err(unavailable(&format_args!("responds with HTTP {status}; check its URL")))
            }
            _ => Err(unavailable(&format_args!("is unavailable: HTTP {status}"))),
        }
    }

    fn unusable(&self, why: impl fmt::Display) -> Failure {
        Failure::Unusable(format!("{self} {why}"))
    }
}

/// Qualifies a reference's subject with its parent's context, unless it names a context itself.
fn in_context_of(parent: Option<&str>, subject: String) -> String {
    match parent.and_then(|it| it.strip_prefix(":.")?.split_once(':')) {
        Some((context, _)) if !subject.starts_with(":.") => format!(":.{context}:{subject}"),
        _ => subject,
    }
}

impl fmt::Display for Client {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "the schema registry {}", self.urls.join(","))
    }
}

impl Login {
    pub(super) fn header(&self) -> Result<Option<HeaderValue>, String> {
        match self {
            Self::None => Ok(None),
            Self::Fixed(value) => Ok(Some(value.clone())),
            Self::TokenFile(path) => {
                let token = text_file::read(path, Kind::Secret).map_err(|error| error.to_string());
                let value = token.and_then(|token| bearer(&token));
                value.map(Some).map_err(|it| format!("has no token in {}: {it}", path.display()))
            }
        }
    }
}

pub(super) fn bearer(token: &str) -> Result<HeaderValue, String> {
    match token.trim() {
        "" => Err("it is empty".to_owned()),
        token => secret(&format!("Bearer {token}")),
    }
}

pub(super) fn secret(text: &str) -> Result<HeaderValue, String> {
    let mut value = HeaderValue::from_str(text).map_err(|_| "it has a control character")?;
    value.set_sensitive(true);
    Ok(value)
}
