//! The certificates for a registry.

use std::path::Path;
use std::sync::Arc;

use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::sign::CertifiedKey;
use ureq::tls::{Certificate, ClientCert, PrivateKey, RootCerts, TlsConfig};

use super::table::{Invalid, Table};

#[expect(deprecated, reason = "the post-quantum provider takes ten times as long to build")]
pub(super) fn config(table: &Table) -> Result<TlsConfig, Invalid> {
    let provider = rustls::crypto::ring::default_provider();
    let roots = match &table.ca_file {
        Some(path) => certificates(path).map_err(|problem| ("ca_file", problem))?,
        None => rustls_native_certs::load_native_certs().certs,
    };
    let identity = match (&table.client_cert_file, &table.client_key_file) {
        (Some(chain), key) => {
            let identity = identity(chain, key.as_ref().unwrap_or(chain), &provider);
            Some(identity.map_err(|problem| ("client_cert_file", problem))?)
        }
        (None, Some(_)) => return Err(("client_key_file", "it needs client_cert_file".to_owned())),
        (None, None) => None,
    };
    Ok(TlsConfig::builder()
        .unversioned_rustls_crypto_provider(Arc::new(provider))
        .root_certs(RootCerts::new_with_certs(&for_ureq(&roots)))
        .client_cert(identity)
        .build())
}

fn read(path: &Path) -> Result<Vec<u8>, String> {
    std::fs::read(path).map_err(|error| format!("{}: {error}", path.display()))
}

fn certificates(path: &Path) -> Result<Vec<CertificateDer<'static>>, String> {
    let all = CertificateDer::pem_slice_iter(&read(path)?).collect::<Result<Vec<_>, _>>();
    let all = all.ok().filter(|all| !all.is_empty());
    all.ok_or_else(|| format!("{} has no PEM certificate; convert a Java store", path.display()))
}

fn identity(
    chain: &Path,
    key_path: &Path,
    provider: &rustls::crypto::CryptoProvider,
) -> Result<ClientCert, String> {
    let chain = certificates(chain)?;
    let pem = read(key_path)?;
    let no_key = || format!("{} has no unencrypted PEM key", key_path.display());
    // ureq panics on a key that does not fit.
    let key = PrivateKeyDer::from_pem_slice(&pem).map_err(|_| no_key())?;
    CertifiedKey::from_der(chain.clone(), key, provider).map_err(|error| error.to_string())?;
    let key = PrivateKey::from_pem(&pem).map_err(|_| no_key())?;
    Ok(ClientCert::new_with_certs(&for_ureq(&chain), key))
}

fn for_ureq(all: &[CertificateDer<'_>]) -> Vec<Certificate<'static>> {
    all.iter().map(|der| Certificate::from_der(der).to_owned()).collect()
}
