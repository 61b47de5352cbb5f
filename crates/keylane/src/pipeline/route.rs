//! Assigns each message to a shard and a lane, and sends it there.

pub(crate) mod order;
pub(crate) mod router;
