//! Requests to one member.

use std::fmt;
use std::time::Duration;

use keylane_service::operator::Operator;
use serde_json::{Value, json};
use ureq::http::{Response, StatusCode};
use ureq::{Agent, Body, RequestBuilder};

use super::address::Address;

/// More than a page of 1,000 blocked keys with the longest errors.
const RESPONSE_BYTES_MAX: u64 = 64 << 20;

pub(super) struct Client {
    agent: Agent,
    token: Option<String>,
    relay: Option<Relay>,
}

/// The way to members that have no known address.
pub(super) enum Relay {
    Topic(Operator),
    /// This member passes requests on.
    Member(Address),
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
        Self { agent: config.timeout_global(Some(timeout)).build().into(), token, relay: None }
    }

    pub(super) fn with_relay(self, relay: Relay) -> Self {
        Self { relay: Some(relay), ..self }
    }

    pub(super) fn get(
        &self,
        address: &Address,
        route: &str,
        query: &[(&str, String)],
    ) -> Result<Value, Refusal> {
        if !matches!(address, Address::Http { .. }) {
            let typed = |(name, text): &(&str, String)| match text.parse::<u64>() {
                Ok(number) if ["limit", "after_offset"].contains(name) => {
                    (name.to_string(), json!(number))
                }
                _ => (name.to_string(), json!(text)),
            };
            return self.post(address, route, &query.iter().map(typed).collect()).map(|it| it.body);
        }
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
        let (status, body) = match (address, &self.relay) {
            (Address::Topic(_), Some(Relay::Topic(topic))) => topic.change(route, body.clone()),
            (Address::Member { id, .. }, Some(Relay::Topic(topic))) => {
                topic.call(id, route, body.clone())
            }
            (Address::Member { id, .. }, Some(Relay::Member(via))) => {
                let call = json!({"member": id, "route": route, "body": body});
                return self.post(via, "group/call", &call);
            }
            _ => {
                let request = self.authorize(self.agent.post(format!("http://{address}/{route}")));
                return read(request.content_type("application/json").send(body.to_string())?);
            }
        };
        judge(StatusCode::from_u16(status).unwrap_or(StatusCode::BAD_GATEWAY), body, false)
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
    let is_durable = response.headers().get("keylane-durable").is_some_and(|value| value == "true");
    judge(status, serde_json::from_slice(&bytes).unwrap_or_default(), is_durable)
}

fn judge(status: StatusCode, body: Value, is_durable: bool) -> Result<Reply, Refusal> {
    if status.is_success() {
        let is_durable = is_durable || body["durable"] == true;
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
