//! The text of commit metadata. It is stored data, so every later release has to read it.
//!
//! | module | job |
//! | --- | --- |
//! | [`ahead`] | runs of finished offsets, and the encoding of all three formats |
//! | [`by_key`] | an offset, and the keys or tenants that are unfinished below it |
//! | [`extension`] | the fields that releases up to 0.2.0 ignore |
//! | [`note`] | embeds the record of crash isolation in the metadata |

pub(crate) mod ahead;
pub(crate) mod by_key;
pub(crate) mod extension;
pub(crate) mod note;
