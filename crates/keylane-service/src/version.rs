//! Identifies this build of Keylane.

pub(crate) const VERSION: &str = env!("CARGO_PKG_VERSION");
/// The abbreviated commit, possibly with the suffix `-dirty`; or `unknown`.
pub(crate) const COMMIT: &str = env!("KEYLANE_BUILD_COMMIT");
/// The version, and the commit in parentheses.
pub const BUILD: &str = concat!(env!("CARGO_PKG_VERSION"), " (", env!("KEYLANE_BUILD_COMMIT"), ")");
