//! Static headers, the bearer token and Standard Webhooks signatures.
//!
//! No type here implements `Debug`, and no error quotes a value.

use std::collections::BTreeMap;
use std::io::Read;
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use base64::Engine;
use base64::engine::general_purpose::{STANDARD, STANDARD_NO_PAD};
use hyper::HeaderMap;
use hyper::header::{AUTHORIZATION, HeaderName, HeaderValue, USER_AGENT};
use keylane_service::{BoxError, Error, Settings};
use parking_lot::Mutex;
use ring::hmac;

use super::event::Encoded;

const RELOAD_AFTER: Duration = Duration::from_secs(1);
const FILE_BYTES_MAX: u64 = 64 << 10;
/// Prefixes of the headers that describe the message, the framing or the connection.
const RESERVED: [&str; 4] = ["ce-", "keylane-", "webhook-", "content-"];
const HOP_BY_HOP: [&str; 7] =
    ["connection", "expect", "keep-alive", "te", "trailer", "transfer-encoding", "upgrade"];

pub(super) struct Credentials {
    headers: HeaderMap,
    token: Option<SecretFile<HeaderValue>>,
    keys: Option<SecretFile<Vec<hmac::Key>>>,
}

impl Credentials {
    pub(super) fn new(settings: &mut Settings) -> Result<Self, Error> {
        let agent = HeaderValue::from_static(concat!("keylane/", env!("CARGO_PKG_VERSION")));
        let mut headers = HeaderMap::from_iter([(USER_AGENT, agent)]);
        for (name, value) in
            settings.take::<BTreeMap<String, String>>("headers")?.unwrap_or_default()
        {
            // A mistyped name can contain the value.
            let name = HeaderName::try_from(name)
                .map_err(|_| settings.invalid("headers", "has an invalid header name"))?;
            let invalid = |problem| settings.invalid(&format!("headers.{name}"), problem);
            let is_reserved = RESERVED.iter().any(|prefix| name.as_str().starts_with(prefix));
            if is_reserved || HOP_BY_HOP.contains(&name.as_str()) {
                return Err(invalid("is reserved"));
            }
            headers
                .insert(&name, sensitive(&value).ok_or_else(|| invalid("is not valid in HTTP"))?);
        }
        let token = SecretFile::open(settings, "token_file", token)?;
        if token.is_some() && headers.contains_key(AUTHORIZATION) {
            return Err(settings.invalid("token_file", "conflicts with headers.authorization"));
        }
        Ok(Self { headers, token, keys: SecretFile::open(settings, "signing_secret_file", keys)? })
    }

    pub(super) fn add_to(&self, request: &mut Encoded) -> Result<(), BoxError> {
        let Encoded { id, headers, body } = request;
        headers.extend(self.headers.iter().map(|(name, value)| (name.clone(), value.clone())));
        if let Some(token) = &self.token {
            headers.insert(AUTHORIZATION, HeaderValue::clone(&token.get()));
        }
        if let Some(keys) = &self.keys {
            let now = SystemTime::UNIX_EPOCH.elapsed()?.as_secs();
            headers.insert("webhook-id", id.parse()?);
            headers.insert("webhook-timestamp", now.into());
            headers.insert("webhook-signature", sign(&keys.get(), id, now, body).parse()?);
        }
        Ok(())
    }
}

/// The credentials in these headers, which a response may echo: values, and their parts after a scheme.
pub(super) fn secrets(headers: &HeaderMap) -> impl Iterator<Item = &str> {
    let values = headers.values().filter(|value| value.is_sensitive());
    let values = values.filter_map(|value| str::from_utf8(value.as_bytes()).ok());
    values.flat_map(|value| [value, value.split_once(' ').map_or(value, |(_, rest)| rest)])
}

fn sensitive(text: &str) -> Option<HeaderValue> {
    let mut value = HeaderValue::try_from(text.trim()).ok()?;
    value.set_sensitive(true);
    Some(value)
}

fn token(text: &str) -> Result<HeaderValue, &'static str> {
    let is_token = !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_graphic());
    let value = sensitive(&format!("Bearer {text}")).filter(|_| is_token);
    value.ok_or("must contain one token, without spaces")
}

fn keys(text: &str) -> Result<Vec<hmac::Key>, &'static str> {
    let key = |secret: &str| {
        let key =
            STANDARD_NO_PAD.decode(secret.strip_prefix("whsec_")?.trim_end_matches('=')).ok()?;
        (24..=64).contains(&key.len()).then(|| hmac::Key::new(hmac::HMAC_SHA256, &key))
    };
    let keys = text.split_whitespace().map(key).collect::<Option<Vec<_>>>();
    let keys = keys.filter(|keys| !keys.is_empty());
    keys.ok_or("must contain secrets of the form whsec_ and the Base64 of 24 to 64 bytes")
}

fn sign(keys: &[hmac::Key], id: &str, timestamp: u64, body: &[u8]) -> String {
    let signature = |key| {
        let mut context = hmac::Context::with_key(key);
        context.update(format!("{id}.{timestamp}.").as_bytes());
        context.update(body);
        format!("v1,{}", STANDARD.encode(context.sign()))
    };
    keys.iter().map(signature).collect::<Vec<_>>().join(" ")
}

type Parse<T> = fn(&str) -> Result<T, &'static str>;

/// A file that is read again when its value is older than a second, so that secrets can rotate.
struct SecretFile<T> {
    setting: &'static str,
    path: String,
    parse: Parse<T>,
    cached: Mutex<Cached<T>>,
}

struct Cached<T> {
    value: Arc<T>,
    read_at: Instant,
    is_stale: bool,
}

impl<T> SecretFile<T> {
    fn open(
        settings: &mut Settings,
        setting: &'static str,
        parse: Parse<T>,
    ) -> Result<Option<Self>, Error> {
        let Some(path) = settings.take::<String>(setting)? else { return Ok(None) };
        let value = read(&path, parse).map_err(|error| settings.invalid(setting, &error))?;
        let cached = Mutex::new(Cached { value, read_at: Instant::now(), is_stale: false });
        Ok(Some(Self { setting, path, parse, cached }))
    }

    /// Keeps the previous value while the file is invalid, as it may be during a rotation.
    fn get(&self) -> Arc<T> {
        let mut cached = self.cached.lock();
        if cached.read_at.elapsed() >= RELOAD_AFTER {
            cached.read_at = Instant::now();
            match read(&self.path, self.parse) {
                Ok(value) => (cached.value, cached.is_stale) = (value, false),
                Err(error) if !cached.is_stale => {
                    cached.is_stale = true;
                    log::warn!("{}: {error}; keeping the previous value", self.setting);
                }
                Err(_) => {}
            }
        }
        Arc::clone(&cached.value)
    }
}

/// Errors omit the path, in case the secret itself was given in its place.
fn read<T>(path: &str, parse: Parse<T>) -> Result<Arc<T>, String> {
    let mut text = String::new();
    let file = std::fs::File::open(path);
    file.and_then(|file| file.take(FILE_BYTES_MAX).read_to_string(&mut text))
        .map_err(|error| format!("the file cannot be read: {error}"))?;
    parse(text.trim()).map(Arc::new).map_err(|problem| format!("the file {problem}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_secret_signs_id_timestamp_and_body() {
        let secret = format!("whsec_{}", STANDARD.encode((0..32).collect::<Vec<u8>>()));
        let expected = "v1,fP+b+C7aPY69LtgA0/kY+sd7JPuhANzB3yVuWI1G3ds=";
        let both = keys(&format!("{secret}\n{}", secret.trim_end_matches('='))).unwrap();
        assert_eq!(sign(&both, "m1", 1_700_000_000, b"{}"), format!("{expected} {expected}"));
        for invalid in ["", "whsec_AAAA", "whsec_!", &secret[6..]] {
            assert!(keys(invalid).is_err(), "{invalid}");
        }
    }
}
