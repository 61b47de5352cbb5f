//! Commits offsets, alone or in a transaction with outputs.

pub(super) mod commit_pace;
pub(super) mod commits;
pub(super) mod outputs;
