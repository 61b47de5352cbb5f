//! OAuth 2.0 client credentials (RFC 6749, section 4.4).
//!
//! A token is renewed in the background before it expires, so requests wait only if there is none.
//! No type here implements `Debug`, and no error quotes a secret or a token.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use hyper::HeaderMap;
use hyper::header::{ACCEPT, AUTHORIZATION, CONTENT_TYPE, HeaderValue, USER_AGENT};
use keylane_cli::text::printable;
use keylane_service::outbound::Reloaded;
use keylane_service::{Bytes, Error, Settings};
use parking_lot::Mutex;
use percent_encoding::utf8_percent_encode;
use serde::Deserialize;
use serde_json::Value;

use super::credentials::{AGENT, bearer, sensitive};
use super::fields::COMPONENT;
use super::network::Network;
use super::transport::{ConnectError, Needed, Post, Transport};
use super::url::Url;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// The timeout for fetching a token. It is below the default call timeout, so that a hanging token
/// server is reported as an outage and not as a call timeout.
const FETCH_TIME_MAX: Duration = Duration::from_secs(10);
/// The initial delay before fetching again after a failure or a refused token. It doubles up to the
/// maximums below, because some servers charge for each token.
const BACKOFF_MIN: Duration = Duration::from_secs(1);
const FAILURE_BACKOFF_MAX: Duration = Duration::from_secs(8);
const REFUSAL_BACKOFF_MAX: Duration = Duration::from_secs(60);
/// The token lifetime that is assumed if the server states none.
const LIFETIME_DEFAULT: Duration = Duration::from_secs(300);
const LIFETIME_MAX: Duration = Duration::from_secs(24 * 3_600);

/// The `oauth2` settings table.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Spec {
    token_url: String,
    client_id: String,
    client_secret: Option<String>,
    client_secret_file: Option<String>,
    scope: Option<String>,
    #[serde(default)]
    parameters: BTreeMap<String, String>,
    #[serde(default)]
    authentication: Authentication,
    ca_file: Option<String>,
}

/// Where a token request carries the client's id and secret.
#[derive(Clone, Copy, Default, Deserialize)]
#[serde(rename_all = "lowercase")]
enum Authentication {
    #[default]
    Basic,
    Body,
}

pub(super) struct TokenSource {
    server: Server,
    cache: Mutex<Cache>,
    /// A lock that is held while a token is being fetched.
    fetching: Arc<tokio::sync::Mutex<()>>,
}

struct Server {
    url: Url,
    transport: Transport,
    /// The form-encoded request body, without the client's credentials.
    form: String,
    client_id: String,
    secret: Reloaded<String>,
    authentication: Authentication,
}

impl TokenSource {
    /// Creates a token source. `table` is the full name of the `oauth2` table, for error messages.
    pub(super) fn new(
        spec: Spec,
        network: &Network,
        settings: &Settings,
        table: &str,
    ) -> Result<Arc<Self>, Error> {
        let name = |name: &str| format!("{table}.{name}");
        let invalid = |setting, problem: &str| settings.invalid(&name(setting), problem);
        let url = Url::parse(&spec.token_url).map_err(|problem| invalid("token_url", problem))?;
        let ca_file = (&*name("ca_file"), spec.ca_file.as_deref());
        let transport = Transport::occasional(url.origin(), network, ca_file, CONNECT_TIMEOUT);
        let transport = transport.map_err(|error| invalid("ca_file", &error))?;
        let setting = name("client_secret_file");
        let secret = match (spec.client_secret, spec.client_secret_file) {
            (Some(secret), None) => Reloaded::new(&setting, move || Ok(secret.clone())),
            (None, Some(path)) => Reloaded::file(&setting, path, |text| match text {
                "" => Err("is empty"),
                secret => Ok(secret.to_owned()),
            }),
            _ => Err("set either this or client_secret".to_owned()),
        };
        let secret = secret.map_err(|error| invalid("client_secret_file", &error))?;
        let mut form = "grant_type=client_credentials".to_owned();
        let scope = spec.scope.map(|scope| ("scope".to_owned(), scope));
        for (name, value) in scope.into_iter().chain(spec.parameters) {
            form += &format!("&{}={}", encode(&name), encode(&value));
        }
        let server = Server {
            url,
            transport,
            form,
            client_id: spec.client_id,
            secret,
            authentication: spec.authentication,
        };
        let cache = Mutex::new(Cache::new(Instant::now()));
        Ok(Arc::new(Self { server, cache, fetching: Arc::default() }))
    }

    /// Returns the value of the `Authorization` header, and starts a renewal if one is due.
    pub(super) async fn token(self: &Arc<Self>) -> Result<HeaderValue, String> {
        let now = Instant::now();
        let is_due = self.cache.lock().is_due(now);
        if is_due && let Ok(guard) = Arc::clone(&self.fetching).try_lock_owned() {
            // Renew in a separate task, so that the renewal neither delays this call nor is
            // cancelled with it.
            let source = Arc::clone(self);
            tokio::spawn(async move {
                source.renew().await;
                drop(guard);
            });
        }
        {
            let cache = self.cache.lock();
            // Return a valid token at once. Also return at once if the last fetch failed: waiting
            // for the next fetch would turn the token server's outage into call timeouts.
            if cache.get(now).is_ok() || cache.has_failed() {
                return cache.get(now);
            }
        }
        drop(self.fetching.lock().await);
        self.cache.lock().get(Instant::now())
    }

    /// Records that the endpoint responded to this token with 401.
    pub(super) fn refused(&self, token: &HeaderValue) {
        self.cache.lock().refused(token);
    }

    /// Fetches a token for the check, and discards it.
    pub(super) async fn probe(&self) -> Result<&'static str, ConnectError> {
        match self.server.fetch().await {
            Ok(_) => Ok("issues a token"),
            Err(error) if error.is_misconfigured => Err(error),
            Err(error) => self.server.transport.probe(0).await.and(Err(error)),
        }
    }

    async fn renew(&self) {
        let requested_at = Instant::now();
        if !self.cache.lock().is_due(requested_at) {
            return;
        }
        let fetched = tokio::time::timeout(FETCH_TIME_MAX, self.server.fetch()).await;
        let fetched = fetched.map(|result| result.map_err(|error| error.text));
        match fetched.unwrap_or_else(|_| Err(format!("no response within {FETCH_TIME_MAX:?}"))) {
            Ok((token, lifetime)) => self.cache.lock().store(token, requested_at, lifetime),
            Err(error) => {
                let error = format!("cannot get an OAuth2 token: {error}");
                log::warn!("{error}");
                self.cache.lock().failed(error, Instant::now());
            }
        }
    }
}

impl Server {
    async fn fetch(&self) -> Result<(HeaderValue, Duration), ConnectError> {
        let mut headers = HeaderMap::from_iter([
            (USER_AGENT, AGENT),
            (ACCEPT, HeaderValue::from_static("application/json")),
            (CONTENT_TYPE, HeaderValue::from_static("application/x-www-form-urlencoded")),
        ]);
        let id = encode(&self.client_id);
        let secret = encode(&self.secret.get());
        let form = match self.authentication {
            Authentication::Body => format!("{}&client_id={id}&client_secret={secret}", self.form),
            Authentication::Basic => {
                let basic = format!("Basic {}", STANDARD.encode(format!("{id}:{secret}")));
                headers.insert(AUTHORIZATION, sensitive(&basic).expect("Base64 is ASCII"));
                self.form.clone()
            }
        };
        let post = Post {
            origin: 0,
            url: &self.url,
            headers: || headers.clone(),
            body: &Bytes::from(form),
            is_risky: false,
            needed: Some(Needed::new(200..201)),
        };
        match self.transport.post(post).await {
            Ok(response) => parse(response.status, &response.body).map_err(|text| ConnectError {
                text,
                is_misconfigured: !matches!(response.status, 408 | 429 | 500..),
            }),
            Err(failure) => Err(failure.into()),
        }
    }
}

fn encode(text: &str) -> String {
    utf8_percent_encode(text, COMPONENT).to_string()
}

/// Parses a token response into the value of the `Authorization` header and its lifetime.
fn parse(status: u16, body: &[u8]) -> Result<(HeaderValue, Duration), String> {
    let json: Value = serde_json::from_slice(body).unwrap_or_default();
    if !(200..300).contains(&status) {
        // Quote only an error code such as `invalid_client`, because other text may echo the
        // secret.
        let is_code = |code: &&str| code.bytes().all(|it| it.is_ascii_lowercase() || it == b'_');
        return Err(match json["error"].as_str().filter(is_code) {
            Some(code) => format!("HTTP {status}: {}", printable(code.as_bytes(), 64)),
            None => format!("HTTP {status}"),
        });
    }
    let token = json["access_token"].as_str().and_then(|token| bearer(token).ok());
    let token = token.ok_or("the response has no valid access_token")?;
    // Some servers send the number as a string.
    let seconds = &json["expires_in"];
    let seconds = seconds.as_f64().or_else(|| seconds.as_str()?.parse().ok());
    let lifetime = match seconds {
        Some(seconds) if seconds >= 1.0 => {
            Duration::from_secs_f64(seconds.min(LIFETIME_MAX.as_secs_f64()))
        }
        _ => LIFETIME_DEFAULT,
    };
    Ok((token, lifetime))
}

/// The current token, and when to fetch the next.
struct Cache {
    token: Option<Token>,
    due_at: Instant,
    error: String,
    failure_backoff: Duration,
    refusal_backoff: Duration,
}

struct Token {
    value: HeaderValue,
    fetched_at: Instant,
    expires_at: Instant,
    is_refused: bool,
}

impl Cache {
    fn new(now: Instant) -> Self {
        Self {
            token: None,
            due_at: now,
            error: String::new(),
            failure_backoff: BACKOFF_MIN,
            refusal_backoff: BACKOFF_MIN,
        }
    }

    fn is_due(&self, now: Instant) -> bool {
        now >= self.due_at
    }

    fn has_failed(&self) -> bool {
        !self.error.is_empty()
    }

    fn get(&self, now: Instant) -> Result<HeaderValue, String> {
        match &self.token {
            Some(token) if now < token.expires_at => Ok(token.value.clone()),
            _ if self.has_failed() => Err(self.error.clone()),
            _ => Err("the OAuth2 token has expired".to_owned()),
        }
    }

    fn store(&mut self, value: HeaderValue, requested_at: Instant, lifetime: Duration) {
        self.refusal_backoff = match &self.token {
            Some(token) if token.is_refused => REFUSAL_BACKOFF_MAX.min(2 * self.refusal_backoff),
            _ => BACKOFF_MIN,
        };
        let expires_at = requested_at + lifetime;
        self.token = Some(Token { value, fetched_at: requested_at, expires_at, is_refused: false });
        self.due_at = requested_at + lifetime.mul_f64(0.75);
        self.error.clear();
        self.failure_backoff = BACKOFF_MIN;
    }

    /// Records a failed fetch and schedules a retry. The current token stays in use until it
    /// expires.
    fn failed(&mut self, error: String, now: Instant) {
        self.error = error;
        self.due_at = now + self.failure_backoff;
        self.failure_backoff = FAILURE_BACKOFF_MAX.min(2 * self.failure_backoff);
    }

    /// Schedules an early renewal after a 401. The token stays in use meanwhile, because the 401
    /// may concern only one tenant or server instance.
    fn refused(&mut self, value: &HeaderValue) {
        let Some(token) = &mut self.token else { return };
        if token.value == value && !token.is_refused {
            token.is_refused = true;
            self.due_at = self.due_at.min(token.fetched_at + self.refusal_backoff);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);
    const TOKEN: HeaderValue = HeaderValue::from_static("Bearer a");

    #[test]
    fn a_token_is_renewed_early_and_outlasts_a_failed_renewal() {
        let start = Instant::now();
        let mut cache = Cache::new(start);
        cache.store(TOKEN, start, 100 * SECOND);
        assert_eq!([74, 75].map(|age| cache.is_due(start + age * SECOND)), [false, true]);
        cache.failed("down".to_owned(), start + 75 * SECOND);
        assert_eq!(cache.due_at, start + 76 * SECOND);
        assert_eq!(cache.get(start + 99 * SECOND), Ok(TOKEN));
        assert_eq!(cache.get(start + 100 * SECOND), Err("down".to_owned()));
    }

    #[test]
    fn an_endpoint_that_refuses_every_token_causes_one_fetch_a_minute() {
        let mut now = Instant::now();
        let mut cache = Cache::new(now);
        let delays = [(); 8].map(|()| {
            cache.store(TOKEN, now, 3_600 * SECOND);
            cache.refused(&HeaderValue::from_static("Bearer earlier"));
            assert_eq!(cache.due_at, now + 2_700 * SECOND);
            cache.refused(&TOKEN);
            let delay = cache.due_at - now;
            now = cache.due_at;
            delay.as_secs()
        });
        assert_eq!(delays, [1, 2, 4, 8, 16, 32, 60, 60]);
    }

    #[test]
    fn responses_are_read_without_quoting_them() {
        let seconds = |json: &str| parse(200, json.as_bytes()).map(|(_, it)| it.as_secs());
        assert_eq!(seconds(r#"{"access_token": "a", "expires_in": "60"}"#), Ok(60));
        assert_eq!(seconds(r#"{"access_token": "a", "expires_in": 1e300}"#), Ok(86_400));
        assert_eq!(seconds(r#"{"access_token": "a", "expires_in": -1}"#), Ok(300));
        for invalid in [r#"{"access_token": "a\r\nb: c"}"#, "[]", "<html>"] {
            assert_eq!(seconds(invalid).unwrap_err(), "the response has no valid access_token");
        }
        let error = |json: &str| parse(401, json.as_bytes()).unwrap_err();
        assert_eq!(error(r#"{"error": "invalid_client"}"#), "HTTP 401: invalid_client");
        assert_eq!(error(r#"{"error": "wrong secret hunter2"}"#), "HTTP 401");
    }
}
