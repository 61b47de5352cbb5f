//! RocketMQ credentials from the environment, where other users of the machine cannot see them.

use keylane_rocketmq::{Access, Tls};

use crate::{Failure, Result};

const KEYS: &str = "KEYLANE_ROCKETMQ_KEYS";
const AUTHORITY: &str = "KEYLANE_ROCKETMQ_CA";

/// Reads the access keys, and the path of the CA certificate that enables TLS.
pub fn access() -> Result<Access> {
    let mut access = Access::new();
    if let Ok(keys) = std::env::var(KEYS) {
        let invalid = || Failure::Usage(format!("{KEYS}: expected ACCESS_KEY:SECRET_KEY"));
        let (access_key, secret_key) = keys.split_once(':').ok_or_else(invalid)?;
        access = access.keys(access_key, secret_key);
    }
    if let Ok(authority) = std::env::var(AUTHORITY) {
        access = access.tls(Tls::new().authority(authority));
    }
    Ok(access)
}
