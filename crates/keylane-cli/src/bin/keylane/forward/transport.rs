//! The HTTP client: fixed origins, no redirects, and bounded connections and responses.

mod body;
mod connection;
mod connector;
mod errors;
mod pool;
mod race;
mod resolver;
mod table;
mod tunnel;

use std::num::NonZeroUsize;
use std::ops::Range;
use std::sync::Arc;
use std::time::{Duration, Instant};

use hyper::HeaderMap;
use hyper::header::{CONTENT_LENGTH, HeaderValue, RETRY_AFTER, TRANSFER_ENCODING};
use keylane_service::{Bytes, Error, Settings};
use tokio::time::{timeout, timeout_at};

use super::meters::ConnectionMeters;
use super::network::{Network, Protocols};
use super::url::{Origin, Url};
pub(super) use body::Incomplete;
use body::{Body, Upload};
use connection::FailureKind;
use connector::{Connector, Options};
pub(super) use errors::ConnectError;
use pool::{Lease, Pool};
use table::{Limits, OPENING_MAX, Verdict, Want};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// The default maximum lifetime of a connection. It is short enough that a new server instance gets
/// its share of the connections within a minute.
const LIFETIME_MAX: Duration = Duration::from_secs(30);
/// The upper bound of the duration settings, which keeps deadlines from overflowing the clock.
const DURATION_MAX: Duration = Duration::from_secs(365 * 24 * 3_600);
/// An unneeded response body is drained so that its connection can be reused, but only up to this
/// size and `BODY_TIME_MAX`.
const BODY_BYTES_MAX: usize = 64 << 10;
const BODY_TIME_MAX: Duration = Duration::from_secs(1);
/// The size limit of a token response, and of the per-message results of a batch.
const RESULT_BYTES_MAX: usize = 1 << 20;
/// How long a request body may keep uploading if the server responds with success before reading
/// all of it.
const UPLOAD_TIME_MAX: Duration = Duration::from_secs(10);
/// The server counts as unreachable once a request has gone unprocessed on more than this many new
/// connections.
const UNPROCESSED_MAX: usize = 3;

#[derive(Clone)]
pub(super) struct Transport {
    pool: Arc<Pool>,
    /// The upload deadline, measured from the start of a request. It is shorter than the call
    /// timeout, which would discard the response's status.
    upload_time_max: Duration,
}

/// The parameters of a POST request.
pub(super) struct Post<'a, H> {
    /// The index of the URL's origin, among those of the transport.
    pub(super) origin: usize,
    pub(super) url: &'a Url,
    /// Builds the headers. It is called each time the request is sent, so a request that is sent
    /// only once needs no copy of its headers.
    pub(super) headers: H,
    pub(super) body: &'a Bytes,
    /// Whether the request might make the server close the connection. Such a request does not
    /// share its connection.
    pub(super) is_risky: bool,
    pub(super) needed: Option<Needed>,
}

/// Selects the responses whose body the caller needs in full.
pub(super) struct Needed {
    pub(super) statuses: Range<u16>,
    pub(super) bytes_max: usize,
    /// Decides whether to wait for a body that takes longer than `BODY_TIME_MAX`, given the status,
    /// the headers and the body's start. The transport applies no timeout to that wait.
    pub(super) is_awaited: fn(u16, &HeaderMap, &[u8]) -> bool,
}

impl Needed {
    pub(super) fn new(statuses: Range<u16>) -> Self {
        Self { statuses, bytes_max: RESULT_BYTES_MAX, is_awaited: |_, _, _| true }
    }
}

/// The headers and completeness of a response whose body is [`Needed`].
pub(super) struct Content {
    pub(super) headers: HeaderMap,
    pub(super) incomplete: Option<Incomplete>,
}

pub(super) struct Response {
    pub(super) status: u16,
    pub(super) retry_after: Option<HeaderValue>,
    pub(super) body: Vec<u8>,
    pub(super) content: Option<Content>,
    /// The lease on the connection, which is released when the response is dropped.
    lease: Lease,
}

/// Why a request got no response. The text never contains the URL's path or query.
pub(super) enum NoResponse {
    /// The server did not process the request.
    Unreachable(String),
    Broken(String),
}

impl From<NoResponse> for ConnectError {
    fn from(failure: NoResponse) -> Self {
        let (NoResponse::Unreachable(text) | NoResponse::Broken(text)) = failure;
        Self { is_misconfigured: text == tunnel::LOGIN_REFUSED, text }
    }
}

impl Response {
    /// Retires the connection, so that a retry can reach another instance.
    pub(super) fn mark_connection_suspect(&mut self) {
        if self.lease.verdict == Verdict::Good {
            self.lease.verdict = Verdict::Suspect;
        }
    }
}

impl Transport {
    /// Creates the client for the endpoints. The caller sends at most `concurrency` requests at a
    /// time.
    pub(super) fn new(
        settings: &mut Settings,
        origins: Vec<(Origin, bool)>,
        network: &Network,
        concurrency: usize,
    ) -> Result<Self, Error> {
        let protocols = Protocols::read(settings)?;
        let ca_file = settings.take::<String>("ca_file")?;
        let is_https = origins.iter().any(|(origin, _)| origin.is_https);
        if network.has_identity() && !is_https {
            return Err(settings.invalid("client_cert_file", "needs an https:// URL"));
        }
        let tls = network.tls(is_https, ("ca_file", ca_file.as_deref()), protocols);
        let tls = tls.map_err(|error| settings.invalid("ca_file", error))?;
        let timeout = duration(settings, "connect_timeout")?.unwrap_or(CONNECT_TIMEOUT);
        let lifetime = duration(settings, "connection_lifetime")?.unwrap_or(LIFETIME_MAX);
        let per_origin = settings.take::<NonZeroUsize>("connections_max")?;
        let limits = Limits {
            per_origin: per_origin.map_or(concurrency, NonZeroUsize::get),
            // Allow more sockets than concurrent requests, so that one origin cannot take all
            // sockets from the other origins.
            total: concurrency.saturating_add(OPENING_MAX),
            silence_max: timeout,
        };
        let is_http2_only = protocols == Protocols::Http2;
        let options = Options { tls, proxies: network.proxies(), is_http2_only, timeout };
        let connector = |(origin, sets_host)| Connector::new(origin, sets_host, &options);
        let connectors = origins.into_iter().map(connector).collect();
        // An invalid value is ignored here, because the service reports it.
        let call_timeout = duration(&mut settings.clone(), "call_timeout").ok().flatten();
        let upload_time_max =
            call_timeout.map_or(UPLOAD_TIME_MAX, |it| UPLOAD_TIME_MAX.min(it / 2));
        Ok(Self {
            pool: Pool::new(connectors, limits, lifetime, Some(ConnectionMeters)),
            upload_time_max,
        })
    }

    /// Creates a client for occasional, sequential requests to one origin. Any error concerns the
    /// `ca_file` setting.
    pub(super) fn occasional(
        origin: Origin,
        network: &Network,
        ca_file: (&str, Option<&str>),
        timeout: Duration,
    ) -> Result<Self, String> {
        let tls = network.tls(origin.is_https, ca_file, Protocols::Negotiated)?;
        let options = Options { tls, proxies: network.proxies(), is_http2_only: false, timeout };
        let limits = Limits { per_origin: 2, total: 2, silence_max: timeout };
        let connectors = vec![Connector::new(origin, false, &options)];
        Ok(Self {
            pool: Pool::new(connectors, limits, Duration::ZERO, None),
            upload_time_max: timeout,
        })
    }

    /// Returns the proxy's credentials if requests to this origin carry them, so that they can be
    /// redacted from responses.
    pub(super) fn proxy_secret(&self, origin: usize) -> Option<&str> {
        self.pool.connector(origin).proxy_secret()
    }

    /// Opens a connection without sending a request, and describes the result.
    pub(super) async fn probe(&self, origin: usize) -> Result<&'static str, ConnectError> {
        self.pool.connector(origin).probe().await
    }

    /// Sends a POST request.
    ///
    /// A server can close an idle connection just as a request is written to it. So a request that
    /// gets no response is sent once more, on another connection, before that counts as a failure.
    pub(super) async fn post(
        &self,
        post: Post<'_, impl Fn() -> HeaderMap>,
    ) -> Result<Response, NoResponse> {
        let mut want = if post.is_risky { Want::Alone } else { Want::Any };
        let mut unprocessed = 0;
        let upload_deadline = Instant::now() + self.upload_time_max;
        let mut failed_at = None;
        let mut is_resent = false;
        loop {
            let lease = self.pool.lease(post.origin, want).await;
            let mut lease = lease.map_err(NoResponse::Unreachable)?;
            // Mark the connection as unusable until a response arrives. If the call times out, the
            // connection is then retired, because the server may be hanging.
            lease.verdict = Verdict::Unusable;
            let mut headers = (post.headers)();
            // hyper omits `Content-Length` for an empty body, and some servers refuse such
            // requests.
            headers.insert(CONTENT_LENGTH, post.body.len().into());
            let (body, upload) = Upload::track(post.body.clone());
            let failure = match lease.connection().post(post.url, headers, body).await {
                Ok(response) => {
                    return Ok(receive(response, upload, upload_deadline, lease, post.needed).await);
                }
                Err(failure) => failure,
            };
            match failure.kind {
                FailureKind::Unprocessed => {
                    // A server reload closes all connections at once, which should count as one
                    // failure. So count a failure only if its connection was opened after the last
                    // counted failure. The loop terminates because each failure retires a
                    // connection.
                    if failed_at < Some(lease.connection().opened_at()) {
                        failed_at = Some(Instant::now());
                        unprocessed += 1;
                    }
                    if unprocessed > UNPROCESSED_MAX {
                        return Err(NoResponse::Unreachable(failure.text));
                    }
                }
                FailureKind::Denied => return Err(NoResponse::Unreachable(failure.text)),
                FailureKind::Broken if is_resent => return Err(NoResponse::Broken(failure.text)),
                FailureKind::Broken => {
                    is_resent = true;
                    // An HTTP/2 server announces that it closes an idle connection, so the retry
                    // can use any other connection. An HTTP/1.1 server does not, so the retry needs
                    // a newly opened connection.
                    if !lease.connection().is_http2() {
                        want = Want::Fresh;
                    }
                }
            }
        }
    }
}

/// Reads a response's body, and decides whether its connection can be reused. The status is
/// returned even if reading the body fails.
async fn receive(
    response: hyper::Response<Body>,
    upload: Option<Upload>,
    upload_deadline: Instant,
    mut lease: Lease,
    needed: Option<Needed>,
) -> Response {
    let connection = lease.connection();
    let survives = connection.survives(&response);
    let (mut head, mut stream) = response.into_parts();
    let (status, is_accepted) = (head.status.as_u16(), head.status.is_success());
    let needed = needed.filter(|needed| needed.statuses.contains(&status));
    let is_unframed = stream.has_unknown_length() && !head.headers.contains_key(TRANSFER_ENCODING);
    let mut body = Vec::new();
    let bytes_max = needed.as_ref().map_or(BODY_BYTES_MAX, |needed| needed.bytes_max);
    let read = match stream.is_empty() {
        true => Ok(Ok(())),
        false => timeout(BODY_TIME_MAX, stream.read(&mut body, bytes_max)).await,
    };
    let read = match (read, &needed) {
        (Ok(read), _) => read,
        (Err(_), Some(needed)) if (needed.is_awaited)(status, &head.headers, &body) => {
            stream.read(&mut body, bytes_max).await
        }
        (Err(late), _) => Err(Incomplete::Interrupted(late.to_string())),
    };
    // A 421 (Misdirected Request) means that this connection reaches the wrong server. Only HTTP/2
    // can reuse a connection after an incompletely read body.
    let is_reusable = survives && status != 421 && (read.is_ok() || connection.is_http2());
    // If the server rejected the request, it may not have read a large body, even if the upload has
    // finished: the body can still be in network buffers.
    let may_be_unread = upload.is_some() && !is_accepted;
    let is_sent = match upload {
        None => true,
        // A server may acknowledge before it reads the body. Wait for the upload, so that the key's
        // next request cannot overtake this one.
        Some(upload) if is_accepted => {
            timeout_at(upload_deadline.into(), upload.finish()).await.is_ok()
        }
        Some(mut upload) => upload.is_finished(),
    };
    if is_reusable && is_sent && connection.becomes_ready().await {
        lease.verdict = if may_be_unread { Verdict::Suspect } else { Verdict::Good };
    }
    let retry_after = head.headers.remove(RETRY_AFTER);
    let incomplete = read.err().or(is_unframed.then_some(Incomplete::Unframed));
    let content = needed.map(|_| Content { headers: head.headers, incomplete });
    Response { status, retry_after, body, content, lease }
}

fn duration(settings: &mut Settings, name: &str) -> Result<Option<Duration>, Error> {
    let Some(text) = settings.take::<String>(name)? else { return Ok(None) };
    match keylane_source::duration::parse(&text) {
        Some(duration) if !duration.is_zero() && duration <= DURATION_MAX => Ok(Some(duration)),
        _ => Err(settings.invalid(name, "must be a positive duration such as 30s, at most a year")),
    }
}
