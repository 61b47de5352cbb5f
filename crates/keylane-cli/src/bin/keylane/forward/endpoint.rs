//! The handlers: send a request, and turn its response into outcomes.

use std::time::{Duration, Instant, SystemTime};

use hyper::header::RETRY_AFTER;
use keylane_cli::text::printable;
use keylane_service::keylane::{BatchHandled, Handled};
use keylane_service::{BatchCall, BatchOutcome, Bytes, Call, Error, Outcome, Settings};
use parking_lot::Mutex;

use super::credentials::{self, Credentials};
use super::event::{Encoded, Encoder, attribute};
use super::statuses::{Action, Entry, Statuses, retry_after};
use super::transport::{NoResponse, Transport, read_body};

/// The delay of a postponed message, if the endpoint names none.
const DELAY: Duration = Duration::from_secs(1);
const WARNING_INTERVAL: Duration = Duration::from_secs(30);
/// A body is read so that its connection can be reused, but not beyond this size and time.
const BODY_BYTES_MAX: usize = 64 << 10;
const BODY_TIME_MAX: Duration = Duration::from_secs(1);
/// The status of a response with a result per message, and the size limit of those results.
const MULTI_STATUS: u16 = 207;
const RESULTS_BYTES_MAX: usize = 1 << 20;
const EXCERPT_CHARS: usize = 256;
/// Shorter values, such as those of `?v=1`, would match all over a response.
const SECRET_BYTES_MIN: usize = 4;

pub(super) struct Endpoint {
    encoder: Encoder,
    credentials: Credentials,
    transport: Transport,
    statuses: Statuses,
    warned_at: Mutex<Option<Instant>>,
}

/// A response, or its part for one message of a batch.
struct Reply {
    status: u16,
    retry_after: Option<Duration>,
    body: Vec<u8>,
}

pub(super) async fn deliver(_: Option<Bytes>, call: Call<Endpoint>) -> Handled {
    let mut request = match call.encoder.single(&call) {
        Ok(request) => request,
        Err(error) => return call.reject(error.to_string()),
    };
    call.credentials.add_to(&mut request)?;
    match call.send(&request, false).await {
        Ok(reply) => outcome(&call, &request, &reply),
        Err(NoResponse::Unreachable(error)) => outage(&call, error),
        Err(NoResponse::Broken(error)) => Err(error.into()),
    }
}

/// An error for the whole batch makes the engine send its messages one by one.
pub(super) async fn deliver_batch(
    _: Vec<Option<Bytes>>,
    batch: BatchCall<Endpoint>,
) -> BatchHandled {
    let calls = batch.calls();
    let mut request = batch.encoder.batch(calls);
    batch.credentials.add_to(&mut request)?;
    let results = match batch.send(&request, true).await {
        Err(NoResponse::Broken(error)) => return Err(error.into()),
        Err(NoResponse::Unreachable(error)) => {
            calls.iter().map(|call| outage(call, error.clone())).collect()
        }
        Ok(reply) if reply.status == MULTI_STATUS => {
            let entries = serde_json::from_slice::<Vec<Entry>>(&reply.body).ok();
            let entries = entries.filter(|entries| entries.len() == calls.len());
            let entries = entries.ok_or("HTTP 207 without a JSON array of one status per event")?;
            let result = |(call, entry)| {
                let (status, body) = match entry {
                    Entry::Status(status) => (status, Vec::new()),
                    Entry::Detailed { status, error } => (status, error.unwrap_or_default().into()),
                };
                outcome(call, &request, &Reply { status, body, retry_after: reply.retry_after })
            };
            calls.iter().zip(entries).map(result).collect()
        }
        Ok(reply) => match batch.statuses.action(reply.status) {
            Action::DeadLetter | Action::Retry if calls.len() > 1 => {
                return Err(batch.describe(&request, &reply).into());
            }
            // A status such as 409 may be about one message, while the others were not processed.
            Action::Done if calls.len() > 1 && reply.status >= 300 => {
                return Err(batch.describe(&request, &reply).into());
            }
            _ => calls.iter().map(|call| outcome(call, &request, &reply)).collect(),
        },
    };
    Ok(BatchOutcome::Each(results))
}

fn outcome(call: &Call<Endpoint>, request: &Encoded, reply: &Reply) -> Handled {
    match (call.statuses.action(reply.status), reply.retry_after) {
        (Action::Done, _) => Ok(Outcome::Done),
        (Action::DeadLetter, _) => call.reject(call.describe(request, reply)),
        (Action::Retry, _) => Err(call.describe(request, reply).into()),
        (Action::Later, Some(delay)) if reply.status >= 500 => Ok(call.hold_all(delay)),
        (Action::Later, Some(delay)) => Ok(call.hold_tenant(delay)),
        // A load balancer without backends; the breaker keeps the load off it.
        (Action::Later, None) if reply.status >= 500 => outage(call, call.describe(request, reply)),
        (Action::Later, None) => Ok(Outcome::TryLater(DELAY)),
        // The body of an authentication error may quote parts of a credential.
        (Action::Outage, _) => outage(call, format!("HTTP {}", reply.status)),
    }
}

/// Reports an outage without letting it exhaust the message's retries.
///
/// First attempts fail, which records the error and opens the breaker. An open breaker counts no
/// attempts, so its probes fail here too. A later attempt means that the breaker has stayed closed, as
/// it does with few keys; the message is then postponed, which the failure policy does not limit.
fn outage(call: &Call<Endpoint>, error: String) -> Handled {
    if call.attempt() == 1 {
        return Err(error.into());
    }
    let mut warned_at = call.warned_at.lock();
    if warned_at.is_none_or(|at| at.elapsed() >= WARNING_INTERVAL) {
        *warned_at = Some(Instant::now());
        log::warn!("{error}; retrying every second");
    }
    Ok(Outcome::TryLater(DELAY))
}

impl Endpoint {
    /// Takes the settings that `keylane-service` does not know.
    pub(super) fn new(settings: &mut Settings) -> Result<Self, Error> {
        let mut text = |name| match settings.take::<String>(name)? {
            Some(text) if !text.is_ascii() || attribute(text.as_bytes()).is_none() => {
                Err(settings.invalid(name, "must be printable ASCII"))
            }
            text => Ok(text),
        };
        let event_type = text("event_type")?.unwrap_or_else(|| "keylane.message".to_owned());
        let encoder = Encoder { event_type, content_type: text("content_type")? };
        let statuses = settings.take::<Statuses>("statuses")?.unwrap_or_default();
        if let Some(key) = statuses.invalid_key() {
            let problem = "is not a status from 200 to 599, or a class such as 4xx";
            return Err(settings.invalid(&format!("statuses.{key}"), problem));
        }
        let (transport, credentials) = (Transport::new(settings)?, Credentials::new(settings)?);
        Ok(Self { encoder, credentials, transport, statuses, warned_at: Mutex::default() })
    }

    async fn send(&self, request: &Encoded, is_batch: bool) -> Result<Reply, NoResponse> {
        let (head, stream) = self.transport.post(request).await?.into_parts();
        let (status, mut body) = (head.status.as_u16(), Vec::new());
        if is_batch && status == MULTI_STATUS {
            read_body(stream, &mut body, RESULTS_BYTES_MAX).await;
        } else {
            // The status stands, whatever becomes of the body.
            let read = read_body(stream, &mut body, BODY_BYTES_MAX);
            _ = tokio::time::timeout(BODY_TIME_MAX, read).await;
        }
        let delay = head.headers.get(RETRY_AFTER).and_then(|value| value.to_str().ok());
        let retry_after = delay.and_then(|delay| retry_after(delay, SystemTime::now()));
        Ok(Reply { status, retry_after, body })
    }

    /// The status and the start of the body, without the credentials that it echoes.
    fn describe(&self, request: &Encoded, reply: &Reply) -> String {
        let mut body = String::from_utf8_lossy(reply.body.trim_ascii()).into_owned();
        let secrets = credentials::secrets(&request.headers).chain(self.transport.secrets());
        let mut secrets: Vec<_> = secrets.filter(|it| it.len() >= SECRET_BYTES_MIN).collect();
        // One may contain another.
        secrets.sort_by_key(|secret| std::cmp::Reverse(secret.len()));
        for secret in secrets {
            body = body.replace(secret, "***");
        }
        match printable(body.as_bytes(), EXCERPT_CHARS) {
            excerpt if excerpt.is_empty() => format!("HTTP {}", reply.status),
            excerpt => format!("HTTP {}: {excerpt}", reply.status),
        }
    }
}
