//! Looks up offsets, and moves partitions to them.

pub(super) mod backfill;
pub(super) mod begins;
pub(super) mod first_lookups;
pub(super) mod history;
pub(super) mod leader_epochs;
pub(super) mod resets;
mod seeks;
pub(super) mod start;
