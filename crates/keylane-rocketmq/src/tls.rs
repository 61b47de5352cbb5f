//! TLS settings and certificate verification.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use keylane_source::text_file::{self, Kind};
use rustls::client::WebPkiServerVerifier;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::{CryptoProvider, verify_tls12_signature, verify_tls13_signature};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime};
use rustls::{
    CertificateError, ClientConfig, DigitallySignedStruct, RootCertStore, SignatureScheme,
};

use crate::Error;

/// TLS settings for name servers and brokers. Requires the feature `tls`.
///
/// By default a server's certificate must match its host name and be signed by a system CA. Name
/// servers usually list brokers by IP address, so a broker's certificate must contain its IP
/// address; otherwise see [`without_host_name_check`](Self::without_host_name_check).
///
/// It uses the `rustls` crypto provider that the application has installed, or else `ring`.
///
/// ```
/// use keylane_rocketmq::{Access, Tls};
///
/// let access = Access::new().keys("key", "secret").tls(Tls::new().authority("/etc/mq/ca.pem"));
/// ```
#[derive(Debug, Clone, Default)]
pub struct Tls {
    authority: Option<PathBuf>,
    client: Option<(PathBuf, PathBuf)>,
    check: Check,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
enum Check {
    #[default]
    All,
    Authority,
    Nothing,
}

impl Tls {
    /// Trusts the system's certificate authorities.
    pub fn new() -> Self {
        Self::default()
    }

    /// Trusts only the certificate authorities in this PEM file.
    #[must_use]
    pub fn authority(mut self, certificates: impl Into<PathBuf>) -> Self {
        self.authority = Some(certificates.into());
        self
    }

    /// Enables mutual TLS with a certificate chain and its private key, both PEM files.
    #[doc(alias("mtls"))]
    #[must_use]
    pub fn client_certificate(
        mut self,
        certificates: impl Into<PathBuf>,
        key: impl Into<PathBuf>,
    ) -> Self {
        self.client = Some((certificates.into(), key.into()));
        self
    }

    /// Disables host name verification: any certificate from the CA is accepted for any server. It
    /// requires a private [`authority`](Self::authority), because anyone can get a certificate from
    /// a public one.
    #[must_use]
    pub fn without_host_name_check(mut self) -> Self {
        self.check = Check::Authority;
        self
    }

    /// Disables certificate verification. Traffic is encrypted, but open to a man-in-the-middle
    /// attack. It is meant for brokers with self-signed certificates, which they generate if none
    /// is configured.
    #[must_use]
    pub fn without_certificate_check(mut self) -> Self {
        self.check = Check::Nothing;
        self
    }

    pub(crate) fn config(&self) -> Result<Arc<ClientConfig>, Error> {
        let provider = provider();
        let builder = ClientConfig::builder_with_provider(Arc::clone(&provider))
            .with_safe_default_protocol_versions()
            .map_err(|error| Error::configuration(format!("tls: {error}")))?;
        let builder = match self.check {
            Check::All => builder.with_root_certificates(self.roots()?),
            Check::Authority if self.authority.is_none() => {
                return Err(Error::configuration(
                    "tls: without_host_name_check needs a private authority; anyone can get a \
                     certificate from a public one",
                ));
            }
            Check::Authority => {
                let chain = WebPkiServerVerifier::builder_with_provider(
                    Arc::new(self.roots()?),
                    Arc::clone(&provider),
                );
                let chain = chain.build();
                let chain = chain.map_err(|error| Error::configuration(format!("tls: {error}")))?;
                let verifier = Lenient { chain: Some(chain), provider };
                builder.dangerous().with_custom_certificate_verifier(Arc::new(verifier))
            }
            Check::Nothing => {
                let verifier = Lenient { chain: None, provider };
                builder.dangerous().with_custom_certificate_verifier(Arc::new(verifier))
            }
        };
        let config = match &self.client {
            None => builder.with_no_client_auth(),
            Some((certificates, key)) => {
                let chain = read_certificates(certificates)?;
                let key = PrivateKeyDer::from_pem_slice(&read_pem(key)?)
                    .map_err(|error| unreadable(key, error))?;
                builder.with_client_auth_cert(chain, key).map_err(|error| {
                    Error::configuration(format!("tls: client_certificate: {error}"))
                })?
            }
        };
        Ok(Arc::new(config))
    }

    fn roots(&self) -> Result<RootCertStore, Error> {
        let mut roots = RootCertStore::empty();
        let Some(authority) = &self.authority else {
            let found = rustls_native_certs::load_native_certs();
            let (added, _) = roots.add_parsable_certificates(found.certs);
            if added == 0 {
                let why: String = found.errors.iter().map(|error| format!(": {error}")).collect();
                let error = format!("tls: this system has no certificate authorities{why}");
                return Err(Error::configuration(error));
            }
            return Ok(roots);
        };
        for certificate in read_certificates(authority)? {
            roots.add(certificate).map_err(|error| unreadable(authority, error))?;
        }
        Ok(roots)
    }
}

/// Returns the crypto provider that the application has installed, or else `ring`.
#[expect(
    deprecated,
    reason = "it lacks post-quantum algorithms, and so does the Java that brokers run on; what has them \
              takes ten times as long to build"
)]
pub(crate) fn provider() -> Arc<CryptoProvider> {
    let chosen = CryptoProvider::get_default().map(Arc::clone);
    chosen.unwrap_or_else(|| Arc::new(rustls::crypto::ring::default_provider()))
}

fn read_certificates(path: &Path) -> Result<Vec<CertificateDer<'static>>, Error> {
    let certificates = CertificateDer::pem_slice_iter(&read_pem(path)?)
        .collect::<Result<Vec<_>, _>>()
        .map_err(|error| unreadable(path, error))?;
    if certificates.is_empty() {
        return Err(unreadable(path, "no certificate in it"));
    }
    Ok(certificates)
}

fn read_pem(path: &Path) -> Result<Vec<u8>, Error> {
    let text = text_file::read(path, Kind::Pem);
    text.map(String::into_bytes).map_err(|error| unreadable(path, error))
}

fn unreadable(path: &Path, error: impl std::fmt::Display) -> Error {
    Error::configuration(format!("tls: {}: {error}", path.display()))
}

/// A verifier that skips the host name check. If `chain` is not set, it skips the whole certificate
/// check. It always verifies the handshake's signatures.
#[derive(Debug)]
struct Lenient {
    chain: Option<Arc<WebPkiServerVerifier>>,
    provider: Arc<CryptoProvider>,
}

impl ServerCertVerifier for Lenient {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        let Some(chain) = &self.chain else { return Ok(ServerCertVerified::assertion()) };
        match chain.verify_server_cert(end_entity, intermediates, name, ocsp, now) {
            // The host name is checked last, so this error means that the chain is valid.
            Err(rustls::Error::InvalidCertificate(
                CertificateError::NotValidForName | CertificateError::NotValidForNameContext { .. },
            )) => Ok(ServerCertVerified::assertion()),
            verified => verified,
        }
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        let known = &self.provider.signature_verification_algorithms;
        verify_tls12_signature(message, certificate, signature, known)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        let known = &self.provider.signature_verification_algorithms;
        verify_tls13_signature(message, certificate, signature, known)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.provider.signature_verification_algorithms.supported_schemes()
    }
}
