//! Provides reqsign with files, processes, HTTP and hashes.
//!
//! reqsign's traits are async, but these implementations block. Tokens are created on a thread that
//! is allowed to block.

use std::sync::{Arc, LazyLock, mpsc};
use std::time::Duration;

use bytes::Bytes;
use keylane_source::text_file::{self, Kind};
use reqsign_core::crypto::CryptoProvider;
use reqsign_core::{
    CommandExecute, CommandOutput, Context, Error, FileRead, HttpSend, OsEnv, Result,
};
use ring::{digest, hmac};
use ureq::Agent;
use ureq::http::{Request, Response};
use ureq::tls::{Certificate, RootCerts, TlsConfig};

/// The HTTP client for container and instance credentials. Its timeouts are short, because nothing
/// responds at the metadata endpoints outside AWS.
static LOCAL: LazyLock<Agent> = LazyLock::new(|| {
    let config = Agent::config_builder().http_status_as_error(false).max_redirects(0);
    let config = config.proxy(None).timeout_connect(Some(Duration::from_secs(1)));
    config.timeout_global(Some(Duration::from_secs(5))).build().new_agent()
});

/// The HTTP client for STS and SSO. It uses the proxy that the environment configures.
#[expect(deprecated, reason = "the post-quantum provider takes ten times as long to build")]
static REMOTE: LazyLock<Agent> = LazyLock::new(|| {
    let roots = rustls_native_certs::load_native_certs().certs;
    let roots: Vec<_> = roots.iter().map(|der| Certificate::from_der(der).to_owned()).collect();
    let tls = TlsConfig::builder()
        .unversioned_rustls_crypto_provider(Arc::new(rustls::crypto::ring::default_provider()))
        .root_certs(RootCerts::new_with_certs(&roots));
    let config = Agent::config_builder().http_status_as_error(false).max_redirects(0);
    config.tls_config(tls.build()).timeout_global(Some(Duration::from_secs(10))).build().new_agent()
});

#[derive(Debug)]
struct System;

pub(in super::super) fn context() -> Context {
    let context = Context::new().with_env(OsEnv).with_file_read(System).with_http_send(System);
    context.with_command_execute(System).with_crypto(System)
}

impl FileRead for System {
    async fn file_read(&self, path: &str) -> Result<Vec<u8>> {
        Ok(text_file::read(path, Kind::Settings)?.into_bytes())
    }
}

impl HttpSend for System {
    async fn http_send(&self, request: Request<Bytes>) -> Result<Response<Bytes>> {
        // Errors name only the host, because the query may contain a token.
        let host = request.uri().host().unwrap_or_default().to_owned();
        let failed = |error| Error::unexpected(format!("{host}: {error}"));
        let agent = if request.uri().scheme_str() == Some("https") { &REMOTE } else { &LOCAL };
        let response = match request.body().is_empty() {
            true if request.method() == "GET" => agent.run(request.map(drop)),
            _ => agent.run(request.map(Vec::from)),
        };
        let (parts, mut body) = response.map_err(failed)?.into_parts();
        Ok(Response::from_parts(parts, body.read_to_vec().map_err(failed)?.into()))
    }
}

impl CommandExecute for System {
    async fn command_execute<'a>(
        &'a self,
        program: &'a str,
        arguments: &'a [&'a str],
    ) -> Result<CommandOutput> {
        let mut command = std::process::Command::new(program);
        command.args(arguments);
        // Wait on another thread, so that a hanging program cannot block all renewals.
        let (sender, ended) = mpsc::channel();
        std::thread::Builder::new().spawn(move || _ = sender.send(command.output()))?;
        let hangs = |_| Error::unexpected(format!("{program} has not ended within a minute"));
        let output = ended.recv_timeout(Duration::from_secs(60)).map_err(hangs)??;
        let status = output.status.code().unwrap_or(-1);
        Ok(CommandOutput { status, stdout: output.stdout, stderr: output.stderr })
    }
}

fn array<const N: usize>(bytes: impl AsRef<[u8]>) -> Result<[u8; N]> {
    Ok(bytes.as_ref().try_into().expect("the algorithm determines the length"))
}

impl CryptoProvider for System {
    /// SSO names its cache files by this hash.
    fn sha1(&self, input: &[u8]) -> Result<[u8; 20]> {
        array(digest::digest(&digest::SHA1_FOR_LEGACY_USE_ONLY, input))
    }

    fn sha256(&self, input: &[u8]) -> Result<[u8; 32]> {
        array(digest::digest(&digest::SHA256, input))
    }

    fn hmac_sha1(&self, key: &[u8], input: &[u8]) -> Result<[u8; 20]> {
        array(hmac::sign(&hmac::Key::new(hmac::HMAC_SHA1_FOR_LEGACY_USE_ONLY, key), input))
    }

    fn hmac_sha256(&self, key: &[u8], input: &[u8]) -> Result<[u8; 32]> {
        array(hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, key), input))
    }
}
