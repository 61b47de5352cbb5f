//! Connections, TLS, credentials and invalid settings.

use std::convert::Infallible;
use std::path::Path;
use std::sync::{Arc, Mutex};

use http_body_util::Empty;
use hyper::server::conn::{http1, http2};
use hyper::service::service_fn;
use hyper::{Response, Version};
use hyper_util::rt::{TokioExecutor, TokioIo};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpListener, TcpSocket};
use tokio::runtime::Runtime;
use tokio_rustls::TlsAcceptor;

use super::endpoint::response;
use super::{Endpoint, spawn, status, wait_until};
use crate::Shell;

const CERTIFICATES: &str =
    concat!(env!("CARGO_MANIFEST_DIR"), "/../../xtask/src/brokers/rocketmq/tls");

#[test]
fn a_connection_that_closes_under_a_request_is_no_failure() {
    let shell = Shell::new();
    let endpoint = Endpoint::start(|it| if it.earlier == 0 { status(200) } else { String::new() });
    shell.fill_numbers(40, 2);
    shell.forward(&endpoint.url, "", "");
    let requests = endpoint.requests();
    assert!(requests.len() > 40, "no connection was reused");
    assert_eq!(requests.iter().filter(|request| request.earlier == 0).count(), 40);
    assert!(requests.iter().all(|request| request.header("keylane-attempt") == "1"));
}

#[test]
fn a_refused_connection_is_an_outage() {
    let (shell, socket) = (Shell::new(), TcpSocket::new_v4().unwrap());
    socket.bind("127.0.0.1:0".parse().unwrap()).unwrap();
    shell.fill_numbers(3, 1);
    let url = format!("http://{}/?key=hunter2", socket.local_addr().unwrap());
    let forwarder = shell.start(
        &url,
        "",
        "circuit_breaker = false\nadaptive_concurrency = false\n[failure]\nattempts_max = 2",
    );
    wait_until("a warning", || shell.output().contains("retrying every second"));
    let listener =
        Runtime::new().unwrap().block_on(async { socket.listen(16)?.into_std() }).unwrap();
    listener.set_nonblocking(false).unwrap();
    let endpoint = Endpoint::on(listener, |_| status(200));
    shell.finish(forwarder);
    assert_eq!(endpoint.requests().len(), 3);
    assert!(shell.output().contains("cannot connect") && !shell.output().contains("hunter2"));
}

type Versions = Arc<Mutex<Vec<Version>>>;

async fn serve(
    stream: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
    is_http2: bool,
    versions: Versions,
) {
    let service = service_fn(move |request| {
        versions.lock().unwrap().push(request.version());
        async { Ok::<_, Infallible>(Response::new(Empty::<&[u8]>::new())) }
    });
    let stream = TokioIo::new(stream);
    _ = match is_http2 {
        true => http2::Builder::new(TokioExecutor::new()).serve_connection(stream, service).await,
        false => http1::Builder::new().serve_connection(stream, service).await,
    };
}

/// Serves `protocol`, with TLS if a certificate is named. Returns the URL.
fn server(runtime: &Runtime, certificate: Option<&str>, protocol: &str) -> (String, Versions) {
    let acceptor = certificate.map(|name| {
        let file = Path::new(CERTIFICATES).join(name);
        let chain = vec![CertificateDer::from_pem_file(file.with_extension("pem")).unwrap()];
        let key = PrivateKeyDer::from_pem_file(file.with_extension("key")).unwrap();
        #[expect(deprecated, reason = "the provider that the command uses")]
        let provider = rustls::crypto::ring::default_provider();
        let builder = rustls::ServerConfig::builder_with_provider(provider.into());
        let builder = builder.with_safe_default_protocol_versions().unwrap().with_no_client_auth();
        let mut config = builder.with_single_cert(chain, key).unwrap();
        config.alpn_protocols = vec![protocol.into()];
        TlsAcceptor::from(Arc::new(config))
    });
    let listener = runtime.block_on(TcpListener::bind("127.0.0.1:0")).unwrap();
    let scheme = if acceptor.is_some() { "https" } else { "http" };
    let url = format!("{scheme}://{}/", listener.local_addr().unwrap());
    let (versions, is_http2) = (Versions::default(), protocol == "h2");
    let recorded = Arc::clone(&versions);
    runtime.spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            let (acceptor, versions) = (acceptor.clone(), Arc::clone(&recorded));
            tokio::spawn(async move {
                let Some(acceptor) = acceptor else {
                    return serve(stream, is_http2, versions).await;
                };
                if let Ok(stream) = acceptor.accept(stream).await {
                    serve(stream, is_http2, versions).await;
                }
            });
        }
    });
    (url, versions)
}

/// A folder with messages, and the certificates `ca.pem` and `stranger.pem`.
fn with_certificates() -> Shell {
    let shell = Shell::new();
    shell.fill_numbers(6, 3);
    for name in ["ca.pem", "stranger.pem"] {
        std::fs::copy(Path::new(CERTIFICATES).join(name), shell.path(name)).unwrap();
    }
    shell
}

#[test]
fn both_http_versions_work_with_given_and_system_roots() {
    let runtime = Runtime::new().unwrap();
    for (certificate, protocol, options, version) in [
        (Some("broker"), "http/1.1", "--ca-file ca.pem", Version::HTTP_11),
        (Some("broker"), "h2", "", Version::HTTP_2),
        (None, "h2", "--http2", Version::HTTP_2),
    ] {
        let (shell, (url, versions)) =
            (with_certificates(), server(&runtime, certificate, protocol));
        let mut command =
            shell.forwarder(&format!("--log log --topic t --group g --to {url} {options}"));
        let system = if options.is_empty() { "ca.pem" } else { "stranger.pem" };
        shell.finish(spawn(command.env("SSL_CERT_FILE", system)));
        assert_eq!(*versions.lock().unwrap(), [version; 6]);
    }
}

#[test]
fn a_wrong_certificate_gets_no_request() {
    let runtime = Runtime::new().unwrap();
    for (certificate, roots) in [("broker", "stranger.pem"), ("elsewhere", "ca.pem")] {
        let (shell, (url, versions)) =
            (with_certificates(), server(&runtime, Some(certificate), "h2"));
        let _forwarder = shell.start(&url, &format!("--ca-file {roots}"), "");
        wait_until("an error", || shell.output().contains("invalid peer certificate"));
        assert_eq!(*versions.lock().unwrap(), []);
    }
}

#[test]
fn a_token_rotates_and_no_secret_is_logged_or_stored() {
    let shell = Shell::new();
    let endpoint = Endpoint::start(|request| {
        let echo = ["authorization", "x-api-key"].map(|name| request.header(name)).join(" ");
        let body = format!("{} {}", echo.replace("Bearer", "token"), request.line);
        match (request.header("authorization"), request.offset()) {
            ("Bearer hunter2-new", 0) => response(400, "", &body),
            ("Bearer hunter2-new", _) => status(200),
            _ => response(401, "", &body),
        }
    });
    shell.fill_numbers(2, 1);
    std::fs::write(shell.path("token"), "hunter2-old\n").unwrap();
    let url = format!("{}/hunter2-in-the-path?key=hunter2-query", endpoint.url);
    let forwarder = shell.start(&url, "--token-file token", "[headers]\nx-api-key = 'hunter2-key'");
    wait_until("a request", || !endpoint.requests().is_empty());
    std::fs::write(shell.path("token"), "hunter2 invalid").unwrap();
    wait_until("a warning", || shell.output().contains("keeping the previous value"));
    std::fs::write(shell.path("token"), "hunter2-new").unwrap();
    shell.finish(forwarder);
    let [(_, reason)] = &shell.reasons()[..] else { panic!("{:?}", shell.reasons()) };
    assert!(reason.contains("HTTP 400: token *** *** POST /hook/***?key=*** "), "{reason}");
    assert!(!shell.output().contains("hunter2"), "{}", shell.output());
}

#[test]
fn invalid_settings_are_named_without_their_values() {
    let (shell, endpoint) = (Shell::new(), Endpoint::start(|_| status(200)));
    let (to, address) = (format!("--to {}", endpoint.url), &endpoint.url["http://".len()..]);
    std::fs::write(shell.path("secret"), "hunter2 x").unwrap();
    shell.fill_numbers(1, 1);
    for (options, settings, expected) in [
        (String::new(), "", "pass --to URL"),
        (format!("--to {address}?hunter2"), "", "--to: must be a URL"),
        (format!("--to http://me:hunter2@{address}"), "", "must not contain credentials"),
        ("--to http://127.0.0.1:99999/hunter2".to_owned(), "", "invalid host or port"),
        (format!("{to} --token-file hunter2"), "", "--token-file: the file cannot be read"),
        (format!("{to} --token-file secret"), "", "one token"),
        (format!("{to} --signing-secret-file secret"), "", "whsec_"),
        (format!("{to} --ca-file secret"), "", "needs an https:// URL"),
        (format!("--to https://{address} --ca-file secret"), "", "no certificate"),
        (format!("{to} --on 40=done"), "", "is not a status"),
        (format!("{to} --on 409=drop"), "", "dead-letter"),
        (to.clone(), "headers = { Content-Length = '0' }", "is reserved"),
        (to.clone(), "headers = { a = \"hunter2\\r\\nb: c\" }", "is not valid in HTTP"),
        (to.clone(), "headers = { 'a: hunter2' = '' }", "invalid header name"),
        (format!("{to} --log log"), "tokenfile = 'hunter2'", "tokenfile"),
        (to.clone(), "", "select a source"),
        (format!("{to} --log typo"), "", "typo"),
        (format!("{to} --log log"), "topic = 'typo'", "typo"),
    ] {
        std::fs::write(shell.path("forward.toml"), settings).unwrap();
        let usual = "--admin false --probes false --stop-at-end --config forward.toml";
        let topic = if settings.starts_with("topic") { "" } else { "--topic t" };
        let [_, errors] = shell.run(&format!("forward {usual} {topic} --group g {options}"), 2);
        assert!(errors.contains(expected) && !errors.contains("hunter2"), "{options}: {errors}");
    }
}
