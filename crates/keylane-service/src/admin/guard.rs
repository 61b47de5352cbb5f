//! Decides who may use the admin API.
//!
//! A loopback address keeps other machines out, but neither other users nor web pages in an
//! operator's browser. Other users fail the check of the socket's owner. A page of another origin
//! cannot post JSON without a preflight, which is never granted, and a page that rebinds its own
//! name to the loopback address fails the check of `Host`.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use axum::extract::{ConnectInfo, Request, State};
use axum::http::uri::Authority;
use axum::http::{HeaderValue, Method, header};
use axum::middleware::Next;
use axum::response::{IntoResponse, Response};

use super::Token;
use crate::protocol::Refusal;
use crate::server::Connection;

const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);

const POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; connect-src 'self'; \
    img-src 'self' data:; base-uri 'none'; form-action 'none'; frame-ancestors 'none'";

#[derive(Clone, Default)]
pub(super) struct Access {
    pub(super) token: Option<Token>,
    pub(super) hosts: Vec<String>,
    /// The origins of reverse proxies, which count as same-origin.
    pub(super) origins: Vec<String>,
}

/// Returns whether the text is a scheme and a host, with an optional port.
pub(crate) fn is_origin(text: &str) -> bool {
    let text = normalized(text);
    let authority = text.strip_prefix("https://").or(text.strip_prefix("http://"));
    authority.is_some_and(|it| !it.contains(['@', '*']) && Authority::try_from(it).is_ok())
}

/// Normalizes an origin as a browser does: lower case, no trailing slash, and no default port.
fn normalized(origin: &str) -> String {
    let origin = origin.trim_end_matches('/').to_ascii_lowercase();
    let default_port = if origin.starts_with("https://") { ":443" } else { ":80" };
    origin.strip_suffix(default_port).unwrap_or(&origin).to_owned()
}

impl Access {
    fn check(&self, request: &Request) -> Result<(), &'static str> {
        let peer = request.extensions().get::<ConnectInfo<SocketAddr>>();
        if peer.is_some_and(|peer| !self.accepts_address(peer.ip())) {
            return Err("without a token, the admin API serves only the loopback interface");
        }
        let text = |name| request.headers().get(name).map(|it| it.to_str().unwrap_or_default());
        // HTTP/2 has the host in the URI.
        let host = text("host").or(request.uri().authority().map(Authority::as_str));
        let host = host.filter(|host| self.accepts_host(host));
        let host = host.ok_or("this Host is not accepted; add its name to admin.hosts")?;
        if [Method::GET, Method::HEAD].contains(request.method()) {
            return Ok(());
        }
        // Without a token, a change needs a known peer address. The `Host` header is no substitute,
        // because any client can send `Host: localhost`.
        if peer.is_none() && self.token.is_none() {
            return Err(
                "the client's address is unknown; to allow changes, set admin.token, or have \
                the program that serves this API supply a token or its clients' addresses",
            );
        }
        // Every request through a reverse proxy on this machine has a loopback address.
        if self.token.is_none() && !(self.hosts.is_empty() && self.origins.is_empty()) {
            return Err(
                "with further hosts or origins, changes need a token; set admin.token, or \
                have the program that serves this API supply one",
            );
        }
        let is_ours = |origin: &str| {
            origin.split_once("://").is_some_and(|(_, origin)| origin.eq_ignore_ascii_case(host))
                || self.origins.iter().any(|known| normalized(known) == normalized(origin))
        };
        let is_same_origin = text("origin").is_none_or(is_ours)
            && text("sec-fetch-site").is_none_or(|site| site == "same-origin");
        is_same_origin.then_some(()).ok_or(
            "changes are accepted only from the same origin; behind a reverse proxy, add the \
             page's origin to admin.origins",
        )
    }

    fn accepts_address(&self, address: IpAddr) -> bool {
        self.token.is_some() || address.to_canonical().is_loopback()
    }

    fn accepts_host(&self, host: &str) -> bool {
        let Ok(authority) = Authority::try_from(host) else { return false };
        let name = authority.host();
        let mut names = self.hosts.iter().map(String::as_str).chain(["localhost"]);
        names.any(|known| known.eq_ignore_ascii_case(name))
            || name.trim_matches(['[', ']']).parse().is_ok_and(|it| self.accepts_address(it))
    }
}

/// Middleware that checks the peer address, host and origin, applies a timeout, and adds the
/// security headers.
pub(super) async fn protect(access: State<Arc<Access>>, request: Request, next: Next) -> Response {
    let mut response = match access.check(&request) {
        Err(why) => Refusal::new(403, "forbidden", why).into_response(),
        Ok(()) => {
            let text = "the request timed out; a change may still take effect";
            let late = |_| Refusal::new(408, "timeout", text);
            let response = tokio::time::timeout(REQUEST_TIMEOUT, next.run(request)).await;
            response.map_err(late).into_response()
        }
    };
    response.headers_mut().extend([
        (header::CONTENT_SECURITY_POLICY, HeaderValue::from_static(POLICY)),
        (header::X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff")),
        (header::CACHE_CONTROL, HeaderValue::from_static("no-store")),
    ]);
    response
}

pub(super) async fn authorize(
    access: State<Arc<Access>>,
    request: Request,
    next: Next,
) -> Response {
    if access.token.is_none()
        && let Some(connection) = request.extensions().get::<Arc<Connection>>().cloned()
        && !connection.is_from_owner().await
    {
        let why = "without a token, the admin API serves only clients that /proc shows to be root \
                   or the service's user; connect as one of them, or set admin.token_file";
        return Refusal::new(403, "forbidden", why).into_response();
    }
    let given = request.headers().get(header::AUTHORIZATION).and_then(|value| {
        let (scheme, token) = value.to_str().ok()?.split_once(' ')?;
        scheme.eq_ignore_ascii_case("bearer").then_some(token.trim()).filter(|it| !it.is_empty())
    });
    let is_authorized = match (&access.token, given) {
        (None, _) => true,
        (Some(token), Some(given)) => token.accepts(given).await,
        (Some(_), None) => false,
    };
    if is_authorized {
        return next.run(request).await;
    }
    let text = "the admin token is missing or wrong".to_owned();
    let refusal = Refusal::new(401, "unauthorized", text);
    ([(header::WWW_AUTHENTICATE, "Bearer")], refusal).into_response()
}
