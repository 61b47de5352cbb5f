//! The HTTP client: one fixed URL, no redirects, no proxy, and bounded responses.

use std::error::Error as _;
use std::time::Duration;

use http_body_util::{BodyExt, Full};
use hyper::body::Incoming;
use hyper::header::CONTENT_LENGTH;
use hyper::{Method, Request, Response, Uri};
use hyper_rustls::{HttpsConnector, HttpsConnectorBuilder};
use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::client::legacy::{self, Client};
use hyper_util::rt::{TokioExecutor, TokioTimer};
use keylane_service::{BoxError, Bytes, Error, Settings};
use rustls::RootCertStore;
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;

use super::event::Encoded;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// Without pings, all HTTP/2 requests would keep timing out on one dead connection.
const PING_INTERVAL: Duration = Duration::from_secs(20);

type HttpClient = Client<HttpsConnector<HttpConnector>, Full<Bytes>>;

pub(super) struct Transport {
    url: Uri,
    is_http2_only: bool,
    pooled: HttpClient,
    /// Opens a connection for each request.
    unpooled: HttpClient,
}

/// A request without a response. The text never contains the URL's path or query.
pub(super) enum NoResponse {
    /// Nothing was sent.
    Unreachable(String),
    Broken(String),
}

impl Transport {
    pub(super) fn new(settings: &mut Settings) -> Result<Self, Error> {
        let url = settings.take::<String>("to")?;
        let url = url.as_deref().ok_or("is required: pass --to URL").and_then(parse_url);
        let url = url.map_err(|problem| settings.invalid("to", problem))?;
        let is_http2_only = settings.take("http2")?.unwrap_or(false);
        let ca_file = settings.take::<String>("ca_file")?;
        let tls = tls(url.scheme_str() == Some("https"), ca_file.as_deref())
            .map_err(|error| settings.invalid("ca_file", error))?;
        let mut tcp = HttpConnector::new();
        tcp.enforce_http(false);
        tcp.set_nodelay(true);
        tcp.set_connect_timeout(Some(CONNECT_TIMEOUT));
        let connector = HttpsConnectorBuilder::new().with_tls_config(tls).https_or_http();
        let connector = match is_http2_only {
            true => connector.enable_http2().wrap_connector(tcp),
            false => connector.enable_all_versions().wrap_connector(tcp),
        };
        let mut builder = Client::builder(TokioExecutor::new());
        builder.timer(TokioTimer::new()).pool_timer(TokioTimer::new());
        builder.http2_only(is_http2_only).http2_keep_alive_interval(PING_INTERVAL);
        let pooled = builder.build(connector.clone());
        let unpooled = builder.pool_max_idle_per_host(0).build(connector);
        Ok(Self { url, is_http2_only, pooled, unpooled })
    }

    /// The parts of the URL that may be credentials.
    pub(super) fn secrets(&self) -> impl Iterator<Item = &str> {
        let values = self.url.query().unwrap_or_default().split('&');
        let values = values.map(|pair| pair.split_once('=').map_or(pair, |(_, value)| value));
        self.url.path().split('/').filter(|segment| segment.len() >= 16).chain(values)
    }

    /// A server can close an idle connection just as a request is written to it. So a request that
    /// gets no response is sent once more, on a new connection, before that counts as a failure.
    pub(super) async fn post(&self, encoded: &Encoded) -> Result<Response<Incoming>, NoResponse> {
        let request = || {
            let mut request = Request::new(Full::new(encoded.body.clone()));
            *request.method_mut() = Method::POST;
            *request.uri_mut() = self.url.clone();
            *request.headers_mut() = encoded.headers.clone();
            // hyper omits it for an empty body, which some servers refuse.
            request.headers_mut().insert(CONTENT_LENGTH, encoded.body.len().into());
            request
        };
        match self.pooled.request(request()).await {
            Err(error) if !error.is_connect() => {
                // The pool drops a closed HTTP/2 connection, and its requests share the next one.
                let is_http2 = self.is_http2_only
                    || error.connect_info().is_some_and(|it| it.is_negotiated_h2());
                let client = if is_http2 { &self.pooled } else { &self.unpooled };
                client.request(request()).await.map_err(describe)
            }
            result => result.map_err(describe),
        }
    }
}

/// Appends the body to `bytes`, until it ends, breaks off or reaches `limit`.
pub(super) async fn read_body(mut body: Incoming, bytes: &mut Vec<u8>, limit: usize) {
    while let Some(Ok(frame)) = body.frame().await {
        let data = frame.data_ref().map_or(&[][..], |data| data);
        bytes.extend(&data[..data.len().min(limit - bytes.len())]);
        if bytes.len() == limit {
            break;
        }
    }
}

fn describe(error: legacy::Error) -> NoResponse {
    let causes = std::iter::successors(error.source(), |cause| (*cause).source());
    let causes: String = causes.map(|cause| format!(": {cause}")).collect();
    match error.is_connect() {
        true => NoResponse::Unreachable(format!("cannot connect to the endpoint{causes}")),
        false => NoResponse::Broken(format!("no response from the endpoint{causes}")),
    }
}

fn parse_url(text: &str) -> Result<Uri, &'static str> {
    let url =
        text.parse::<Uri>().ok().filter(|it| matches!(it.scheme_str(), Some("http" | "https")));
    let url = url.ok_or("must be a URL that starts with http:// or https://")?;
    let (authority, host) = url.authority().map_or(("", ""), |it| (it.as_str(), it.host()));
    if authority.contains('@') {
        return Err("must not contain credentials; use token_file or headers.authorization");
    }
    // The client would use the default port in place of an invalid one.
    if host.is_empty() || (authority != host && url.port_u16().is_none()) {
        return Err("has an invalid host or port");
    }
    Ok(url)
}

fn tls(is_https: bool, ca_file: Option<&str>) -> Result<rustls::ClientConfig, BoxError> {
    let mut roots = RootCertStore::empty();
    match ca_file {
        Some(_) if !is_https => return Err("needs an https:// URL".into()),
        Some(file) => {
            for certificate in CertificateDer::pem_file_iter(file)? {
                roots.add(certificate?)?;
            }
        }
        None if is_https => {
            roots.add_parsable_certificates(rustls_native_certs::load_native_certs().certs);
        }
        None => {}
    }
    if is_https && roots.is_empty() {
        return Err("found no certificate to trust; name a PEM file that has one".into());
    }
    #[expect(deprecated, reason = "the post-quantum provider takes ten times as long to build")]
    let provider = rustls::crypto::ring::default_provider();
    let builder = rustls::ClientConfig::builder_with_provider(provider.into());
    let builder = builder.with_safe_default_protocol_versions()?;
    Ok(builder.with_root_certificates(roots).with_no_client_auth())
}
