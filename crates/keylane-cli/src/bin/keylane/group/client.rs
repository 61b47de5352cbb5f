//! Requests to one member.

use std::fmt;
use std::time::Duration;

use serde_json::Value;
use ureq::http::Response;
use ureq::{Agent, Body, RequestBuilder};

use super::address::Address;

/// More than a page of 1,000 blocked keys with the longest errors.
const RESPONSE_BYTES_MAX: u64 = 64 << 20;

pub(super) struct Client {
    agent: Agent,
    token: Option<String>,
}

/// A successful response.
pub(super) struct Reply {
    /// Null if there is none.
    pub(super) body: Value,
    /// Whether a change survives a restart.
    pub(super) is_durable: bool,
}

/// Why a request failed.
pub(super) struct Refusal {
    /// The API's error code. Without one, a change may have been applied nevertheless.
    pub(super) code: Option<String>,
    text: String,
}

impl Client {
    pub(super) fn new(token: Option<String>, timeout: Duration) -> Self {
        // The token goes to the named members only: not to a proxy, and not along a redirect.
        let config = Agent::config_builder().proxy(None).max_redirects(0);
        // A member may close an idle connection just as a change is sent on it.
        let config = config.max_idle_connections(0).http_status_as_error(false);
        Self { agent: config.timeout_global(Some(timeout)).build().into(), token }
    }

    pub(super) fn get(
        &self,
        address: &Address,
        route: &str,
        query: &[(&str, String)],
    ) -> Result<Value, Refusal> {
        let request = self.authorize(self.agent.get(format!("http://{address}/{route}")));
        let request = query.iter().fold(request, |request, (name, it)| request.query(name, it));
        read(request.call()?).map(|reply| reply.body)
    }

    pub(super) fn post(
        &self,
        address: &Address,
        route: &str,
        body: &Value,
    ) -> Result<Reply, Refusal> {
        let request = self.authorize(self.agent.post(format!("http://{address}/{route}")));
        read(request.content_type("application/json").send(body.to_string())?)
    }

    fn authorize<B>(&self, request: RequestBuilder<B>) -> RequestBuilder<B> {
        match &self.token {
            Some(token) => request.header("Authorization", format!("Bearer {token}")),
            None => request,
        }
    }
}

fn read(mut response: Response<Body>) -> Result<Reply, Refusal> {
    let status = response.status();
    let bytes = response.body_mut().with_config().limit(RESPONSE_BYTES_MAX).read_to_vec()?;
    let body: Value = serde_json::from_slice(&bytes).unwrap_or_default();
    if status.is_success() {
        let header = response.headers().get("keylane-durable");
        let is_durable = body["durable"] == true || header.is_some_and(|value| value == "true");
        return Ok(Reply { body, is_durable });
    }
    let text = match (status.as_u16(), body["error"].as_str()) {
        (401, _) => "the token is missing or wrong; set KEYLANE_ADMIN_TOKEN or --token-file".into(),
        (_, Some(text)) => text.to_owned(),
        (_, None) => format!("HTTP {status}; is this the admin address?"),
    };
    Err(Refusal { code: body["code"].as_str().map(str::to_owned), text })
}

impl Refusal {
    pub(super) fn unexpected() -> Self {
        Self { code: None, text: "unexpected response; is this the admin address?".to_owned() }
    }

    pub(super) fn is(&self, code: &str) -> bool {
        self.code.as_deref() == Some(code)
    }
}

impl From<ureq::Error> for Refusal {
    fn from(error: ureq::Error) -> Self {
        let text = match error {
            ureq::Error::Timeout(_) => "no response within --timeout".to_owned(),
            ureq::Error::Io(error) => error.to_string(),
            error => error.to_string(),
        };
        Self { code: None, text }
    }
}

impl fmt::Display for Refusal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.text)
    }
}
