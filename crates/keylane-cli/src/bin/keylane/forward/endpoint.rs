//! Sends a request, and turns its response into an outcome. Also the handler of single messages.

use std::sync::Arc;
use std::time::{Duration, SystemTime};

use keylane_cli::text::printable;
use keylane_service::keylane::Handled;
use keylane_service::{Call, Error, Outcome, SchemaRegistry, Settings};

use super::credentials::RequestAuth;
use super::event::{Encoded, Encoder};
use super::excerpts::Excerpts;
use super::filter::Filter;
use super::meters::End;
use super::network::Network;
use super::payloads::Decoded;
use super::replies::Replies;
use super::results::{Entry, Unusable, may_hold_results};
use super::routes::{Route, Routes, Target, peek};
use super::statuses::{Action, Statuses, retry_after};
use super::transport::{Content, Needed, NoResponse, Post, Transport};

/// The header size from which servers may refuse a request. With HTTP/2, some of them close the
/// whole connection.
const LARGE_HEAD_BYTES: usize = 4 << 10;
pub(super) const CONTENT_TOO_LARGE: u16 = 413;
const EXCERPT_CHARS: usize = 256;
/// Shorter secrets are not redacted, because a value such as the `1` in `?v=1` would match all over
/// a response.
const SECRET_BYTES_MIN: usize = 4;

/// The handler's shared state. Clones are cheap: the service owns one, and the check and the final
/// report use another.
#[derive(Clone)]
pub(super) struct Endpoint {
    pub(super) encoder: Arc<Encoder>,
    pub(super) excerpts: Arc<Excerpts>,
    pub(super) filter: Arc<Filter>,
    pub(super) routes: Arc<Routes>,
    pub(super) transport: Transport,
    statuses: Arc<Statuses>,
    pub(super) replies: Option<Arc<Replies>>,
    /// Whether a batch can contain several messages of one key.
    pub(super) repeats_keys: bool,
}

/// The details of a sent request that are needed to interpret its response and describe errors.
pub(super) struct Request<'a> {
    route: &'a Route,
    auth: RequestAuth,
    has_large_headers: bool,
    /// The response's headers and completeness, if its body was requested in full.
    content: Option<Content>,
    /// The per-message results of a batch, if the response has any.
    pub(super) results: Result<Option<Vec<Reply>>, Unusable>,
}

/// An HTTP response or, for a batch, the part of the response that concerns one message.
pub(super) struct Reply {
    pub(super) status: u16,
    pub(super) action: Action,
    pub(super) retry_after: Option<Duration>,
    pub(super) body: Vec<u8>,
}

/// Why a message is not sent.
pub(super) enum Withheld {
    Filtered,
    Invalid(String),
}

pub(super) async fn deliver(decoded: Decoded, call: Call<Endpoint>) -> Handled {
    let target = match call.target(&call) {
        Ok(target) => target,
        Err(reason) => return withhold(&call, reason),
    };
    let encoded = match call.encoder.single(&call, decoded) {
        Ok(encoded) => encoded,
        Err(error) => return call.reject(error),
    };
    match call.send(&target, &encoded, None).await {
        Ok((request, reply)) => match (&call.replies, &request.content, reply.action) {
            (Some(replies), Some(content), Action::Done) => {
                replies.outcome(&call, &call.encoder, content, reply.body)
            }
            _ => outcome(&call, &request, &reply),
        },
        Err(NoResponse::Unreachable(error)) => Ok(Outcome::unavailable(error, None)),
        Err(NoResponse::Broken(error)) if has_large_headers(&encoded) => {
            Err(format!("{error} ({})", call.encoder.largest_part(&call)).into())
        }
        Err(NoResponse::Broken(error)) => Err(error.into()),
    }
}

pub(super) fn withhold(call: &Call<Endpoint>, reason: Withheld) -> Handled {
    match reason {
        Withheld::Filtered => Ok(call.filter.skip()),
        Withheld::Invalid(error) => call.reject(error),
    }
}

pub(super) fn outcome(call: &Call<Endpoint>, request: &Request<'_>, reply: &Reply) -> Handled {
    reply.action.outcome(reply.status, reply.retry_after, || {
        let error = request.describe(call, reply);
        call.excerpts.record(call.message(), &error, request.excerpt(call, reply));
        error
    })
}

impl Endpoint {
    /// Creates the endpoint from the forwarder's own settings, which `keylane-service` does not
    /// know.
    pub(super) fn new(
        settings: &mut Settings,
        registry: Option<SchemaRegistry>,
    ) -> Result<Self, Error> {
        let encoder = Encoder::new(settings)?;
        let filter = Filter::new(settings, registry)?;
        let statuses = settings.take::<Statuses>("statuses")?.unwrap_or_default();
        if let Some(key) = statuses.invalid_key() {
            let problem = "is not a status from 200 to 599, or a class such as 4xx";
            return Err(settings.invalid(&format!("statuses.{key}"), problem));
        }
        let network = Network::new(settings)?;
        let routes = Routes::new(settings, &network)?;
        let concurrency = peek(settings, "open_max")?.unwrap_or(super::defaults::OPEN_MAX);
        let transport = Transport::new(settings, routes.origins(), &network, concurrency)?;
        Ok(Self {
            encoder: encoder.into(),
            excerpts: Arc::default(),
            filter: filter.into(),
            routes: routes.into(),
            transport,
            statuses: statuses.into(),
            replies: Replies::new(settings)?.map(Arc::new),
            repeats_keys: peek(settings, "batch_distinct_keys")? == Some(false),
        })
    }

    pub(super) fn target<S>(&self, call: &Call<S>) -> Result<Target<'_>, Withheld> {
        match self.filter.passes(call.message()) {
            Ok(true) => self.routes.target(call).map_err(Withheld::Invalid),
            Ok(false) => Err(Withheld::Filtered),
            Err(reason) => {
                Err(Withheld::Invalid(format!("the filter names a field, but {reason}")))
            }
        }
    }

    fn reply(&self, status: u16, retry_after: Option<Duration>, body: Vec<u8>) -> Reply {
        let action = self.statuses.action(status, retry_after.is_some());
        Reply { status, action, retry_after, body }
    }

    fn results(&self, entries: Vec<Entry>, retry_after: Option<Duration>) -> Vec<Reply> {
        let result = |entry: Entry| self.reply(entry.status(), retry_after, entry.into_body());
        entries.into_iter().map(result).collect()
    }

    /// Sends a request. `events` is the size of a batch, whose response may have a result for each
    /// event.
    pub(super) async fn send<'a>(
        &self,
        target: &Target<'a>,
        encoded: &Encoded,
        events: Option<usize>,
    ) -> Result<(Request<'a>, Reply), NoResponse> {
        let route = target.route;
        let Route { label, credentials, .. } = route;
        let mut measurement = route.meters.start();
        let auth = credentials.authenticate(encoded).await.map_err(|error| {
            measurement.end = End::NoToken;
            NoResponse::Unreachable(format!("{label}{error}"))
        })?;
        let headers = || {
            let mut headers = encoded.fields.to_map();
            credentials.add_to(&mut headers, &auth);
            headers
        };
        let has_large_headers = has_large_headers(encoded);
        let post = Post {
            origin: route.origin,
            url: &target.url,
            headers,
            body: &encoded.body,
            is_risky: encoded.fields.size() + target.url.target().len() > LARGE_HEAD_BYTES,
            needed: match events {
                Some(_) => Some(Needed { is_awaited: may_hold_results, ..Needed::new(200..300) }),
                None => self.replies.as_deref().map(Replies::needed),
            },
        };
        let mut response = self.transport.post(post).await.map_err(|failure| match failure {
            NoResponse::Unreachable(error) => {
                measurement.end = End::Unreachable;
                NoResponse::Unreachable(format!("{label}cannot connect to the endpoint: {error}"))
            }
            NoResponse::Broken(error) => {
                measurement.end = End::Broken;
                NoResponse::Broken(format!("{label}no response from the endpoint: {error}"))
            }
        })?;
        measurement.end = End::Status(response.status);
        let delay = response.retry_after.as_ref().and_then(|value| value.to_str().ok());
        let delay = delay.and_then(|delay| retry_after(delay, SystemTime::now()));
        let reply = self.reply(response.status, delay, std::mem::take(&mut response.body));
        let content = response.content.take();
        let entries = match (events, &content) {
            (Some(events), Some(content)) => {
                route.results.read(reply.status, content, &reply.body, events)
            }
            _ => Ok(None),
        };
        let results = entries.map(|entries| Some(self.results(entries?, delay)));
        let all = || std::iter::once(&reply).chain(results.iter().flatten().flatten());
        if all().any(|reply| reply.status == 401) {
            credentials.refused(&auth);
        }
        if results.is_err() || all().any(Reply::should_retire_connection) {
            response.mark_connection_suspect();
        }
        Ok((Request { route, auth, has_large_headers, content, results }, reply))
    }
}

fn has_large_headers(encoded: &Encoded) -> bool {
    encoded.fields.size() > LARGE_HEAD_BYTES
}

impl Reply {
    /// Whether the connection should be retired, because another server instance might respond
    /// differently. After a 413, the server may also have left part of the request unread.
    fn should_retire_connection(&self) -> bool {
        match self.action {
            Action::Retry | Action::Outage => true,
            Action::Later | Action::Hold if self.status >= 500 => true,
            Action::Later | Action::Hold | Action::Done | Action::DeadLetter => {
                self.status == CONTENT_TOO_LARGE
            }
        }
    }
}

impl Request<'_> {
    /// Returns an error text with the status. It omits the body, which may quote the message.
    pub(super) fn describe(&self, call: &Call<Endpoint>, reply: &Reply) -> String {
        let mut text = format!("{}HTTP {}", self.route.label, reply.status);
        // For oversized headers, nginx and HAProxy respond with 400 and do not say which header is
        // too large.
        if reply.status == 431
            || (self.has_large_headers && matches!(reply.status, 400 | 413 | 494))
        {
            text += &format!(" ({})", call.encoder.largest_part(call));
        }
        text
    }

    /// Returns the start of the body for a dead letter, with credentials redacted.
    fn excerpt(&self, call: &Call<Endpoint>, reply: &Reply) -> String {
        // An authentication error may quote parts of a credential, which cannot be redacted.
        if reply.action == Action::Outage {
            return String::new();
        }
        let mut body = String::from_utf8_lossy(reply.body.trim_ascii()).into_owned();
        let secrets = self.route.credentials.secrets(&self.auth).chain(self.route.url.secrets());
        let secrets = secrets.chain(call.transport.proxy_secret(self.route.origin));
        let mut secrets: Vec<_> = secrets.filter(|it| it.len() >= SECRET_BYTES_MIN).collect();
        // Redact the longest secrets first, because one may contain another.
        secrets.sort_by_key(|secret| std::cmp::Reverse(secret.len()));
        for secret in secrets {
            body = body.replace(secret, "***");
        }
        printable(body.as_bytes(), EXCERPT_CHARS)
    }
}
