//! Trusted roots and client certificates, which are reloaded so that they can be renewed.
//!
//! Errors omit paths and parse errors, because either can quote a key.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use keylane_source::text_file::{self, Kind};
use parking_lot::Mutex;
use rustls::RootCertStore;
use rustls::crypto::CryptoProvider;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::sign::CertifiedKey;

use super::reloaded::{Reloaded, unreadable};

/// The system's trust store is reloaded less often, because it can have hundreds of files.
const SYSTEM_RELOAD_AFTER: Duration = Duration::from_secs(60);

type Chain = Vec<CertificateDer<'static>>;

/// The certificates that a client trusts.
pub struct Roots(Reloaded<Chain>);

/// A client certificate with its key.
#[derive(Clone)]
pub struct Identity(Arc<Reloaded<KeyPair>>);

#[derive(PartialEq)]
struct KeyPair {
    chain: Chain,
    key_pem: Vec<u8>,
}

/// A snapshot of the trusted roots and the client certificate.
#[derive(PartialEq)]
pub struct Certificates {
    roots: Arc<Chain>,
    identity: Option<Arc<KeyPair>>,
}

/// A client that is rebuilt when its certificates change. That also discards its TLS sessions,
/// whose resumption would bypass the new certificates.
pub struct TlsClient<T> {
    roots: Roots,
    identity: Option<Identity>,
    build: Box<dyn Fn(&Certificates) -> T + Send + Sync>,
    built: Mutex<Option<(Certificates, T)>>,
}

/// Returns the crypto provider that all TLS clients use.
#[expect(deprecated, reason = "the post-quantum provider takes ten times as long to build")]
pub fn provider() -> Arc<CryptoProvider> {
    Arc::new(rustls::crypto::ring::default_provider())
}

impl Roots {
    /// Loads the roots from a PEM file or, without one, from the system's trust store. `setting`
    /// names them in warnings about failed reloads.
    pub fn load(setting: &str, file: Option<&Path>) -> Result<Self, String> {
        let roots = match file.map(Path::to_owned) {
            Some(file) => Reloaded::new(setting, move || trusted(read_chain(&file)?))?,
            None => {
                let load = || trusted(rustls_native_certs::load_native_certs().certs);
                Reloaded::new(setting, load)?.every(SYSTEM_RELOAD_AFTER)
            }
        };
        Ok(Self(roots))
    }
}

impl Identity {
    /// Loads a client certificate. Without `key_file`, the key is read from `chain_file`. `setting`
    /// names it in warnings about failed reloads.
    pub fn load(setting: &str, chain_file: &Path, key_file: Option<&Path>) -> Result<Self, String> {
        let key_file = key_file.unwrap_or(chain_file).to_owned();
        let chain_file = chain_file.to_owned();
        let pair = Reloaded::new(setting, move || read_key_pair(&chain_file, &key_file))?;
        Ok(Self(Arc::new(pair)))
    }
}

impl Certificates {
    /// Returns the trusted root certificates, of which at least one is valid.
    pub fn roots(&self) -> &[CertificateDer<'static>] {
        &self.roots
    }

    /// Returns the client's certificate chain, and its matching private key as PEM.
    pub fn identity(&self) -> Option<(&[CertificateDer<'static>], &[u8])> {
        self.identity.as_ref().map(|pair| (&pair.chain[..], &pair.key_pem[..]))
    }
}

impl<T: Clone> TlsClient<T> {
    /// Creates the client lazily: `build` is called on first use, and whenever the certificates
    /// change.
    pub fn new(
        roots: Roots,
        identity: Option<Identity>,
        build: impl Fn(&Certificates) -> T + Send + Sync + 'static,
    ) -> Self {
        Self { roots, identity, build: Box::new(build), built: Mutex::default() }
    }

    /// Returns the client for the current certificates.
    pub fn get(&self) -> T {
        let mut built = self.built.lock();
        let identity = self.identity.as_ref().map(|identity| identity.0.get());
        let current = Certificates { roots: self.roots.0.get(), identity };
        let client = match built.take() {
            Some((certificates, client)) if certificates == current => client,
            _ => (self.build)(&current),
        };
        *built = Some((current, client.clone()));
        client
    }
}

fn read_pem(file: &Path) -> Result<Vec<u8>, String> {
    match text_file::read(file, Kind::Pem) {
        Ok(text) => Ok(text.into_bytes()),
        Err(error) if error.kind() == std::io::ErrorKind::InvalidData => {
            Err("the file is not valid text; name a PEM file, not DER or a Java store".to_owned())
        }
        Err(error) => Err(unreadable(error)),
    }
}

/// Reads a certificate chain. The result is empty if the file is not valid PEM, for example while
/// it is being written.
fn read_chain(file: &Path) -> Result<Chain, String> {
    let chain = CertificateDer::pem_slice_iter(&read_pem(file)?).collect::<Result<_, _>>();
    Ok(chain.unwrap_or_default())
}

fn trusted(roots: Chain) -> Result<Chain, String> {
    match roots.iter().any(|root| RootCertStore::empty().add(root.clone()).is_ok()) {
        true => Ok(roots),
        false => Err("found no certificate to trust; name a PEM file, not a Java store".to_owned()),
    }
}

fn read_key_pair(chain_file: &Path, key_file: &Path) -> Result<KeyPair, String> {
    let chain = read_chain(chain_file)?;
    if chain.is_empty() {
        return Err("the file must contain a PEM certificate".to_owned());
    }
    let key_pem = read_pem(key_file).map_err(|error| format!("client_key_file: {error}"))?;
    let key = PrivateKeyDer::from_pem_slice(&key_pem)
        .map_err(|_| "found no unencrypted PEM key; name its file with client_key_file")?;
    // Check that certificate and key match: during a renewal, one file is replaced before the
    // other.
    CertifiedKey::from_der(chain.clone(), key, &provider())
        .map_err(|error| format!("the certificate does not match the key: {error}"))?;
    Ok(KeyPair { chain, key_pem })
}
