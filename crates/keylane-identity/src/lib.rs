//! Normalizes a key to its *identity*: the bytes that all messages of an entity share, and by which
//! they are ordered.
//!
//! A compatible schema change can rename, reorder and widen fields, and add fields with defaults.
//! So the identity is the list of the values that differ from their defaults, sorted by field name.
//! Nothing else is normalized, because two entities that share an identity block each other. The
//! identity is a pure function of the message, which commit metadata relies on. Code that drops
//! messages must never compare identities.
//!
//! **This is not a stable API.** It serves `keylane-kafka` and `keylane-service`.
#![forbid(unsafe_code)]

pub mod declared;
mod envelope;
pub mod frame;
mod leaves;
mod normalizer;
mod order;
mod record;

pub use envelope::without_envelope;
pub use normalizer::{IdentityVersion, Normalizer, SEPARATOR};
pub use order::ByIdentity;
pub use record::{Leaf, Record};
