//! TLS and proxy settings of outgoing HTTP requests. Shared with the `keylane` command; not API.
#![expect(missing_debug_implementations, reason = "these types hold secrets")]

pub use proxy::{Proxies, Proxy};
pub use reloaded::Reloaded;
pub use tls::{Certificates, Identity, Roots, TlsClient, provider};

mod proxy;
mod reloaded;
mod tls;
