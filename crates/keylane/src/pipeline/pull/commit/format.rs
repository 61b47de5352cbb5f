//! The text of commit metadata. It is stored data, so every later release has to read it.
//!
//! | module | job |
//! | --- | --- |
//! | [`ahead`] | runs of finished offsets, and the encoding of all three formats |
//! | [`by_key`] | a frontier, and the keys or tenants that lag behind it |
//! | [`note`] | carries the crash mark inside a list |

pub(crate) mod ahead;
pub(crate) mod by_key;
pub(crate) mod note;
