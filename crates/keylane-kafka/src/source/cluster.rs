//! The clients, and what the source knows of the cluster's brokers and topics.

pub(super) mod catalog;
pub(super) mod clients;
pub(super) mod deletions;
pub(super) mod growth;
pub(super) mod leaders;
pub(super) mod reach;
mod rebootstrap;
pub(super) mod recreation;
pub(super) mod replacement;
