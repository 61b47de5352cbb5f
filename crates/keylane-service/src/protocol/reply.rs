//! The responses to commands.

use serde::{Deserialize, Serialize};
use serde_json::{Value, from_value, json};

use super::{BlockedKey, Command, Refusal, Unowned};

#[derive(Debug, Serialize)]
#[serde(untagged)]
pub enum Reply {
    Done(Done),
    Checked(Checked),
    Plan(SeekPlan),
    Keys(Vec<BlockedKey>),
    /// The partitions without an owner, or `None` if the member does not know which partitions the
    /// group should consume.
    Unowned {
        unowned: Option<Vec<Unowned>>,
    },
}

object! {
    /// The response to a successful change.
    struct Done {
        /// Whether the change survives a restart.
        durable: bool,
        /// Why the change is not durable.
        why: Option<String>,
        /// The id of the rule that was added or removed.
        #[serde(skip_serializing_if = "Option::is_none")]
        id: Option<String>,
        #[serde(skip_serializing_if = "Option::is_none")]
        stored_in: Option<String>,
        /// The number of holds that were released, or of keys that waited for a lifted budget.
        #[serde(skip_serializing_if = "Option::is_none")]
        released: Option<usize>,
        /// The offset at which consumption continues after a seek.
        #[serde(skip_serializing_if = "Option::is_none")]
        offset: Option<u64>,
        #[serde(skip_serializing_if = "Option::is_none")]
        skipped: Option<u64>,
        /// Why the change may not have the expected effect.
        #[serde(skip_serializing_if = "Vec::is_empty")]
        warnings: Vec<String>,
    }
}

object! {
    /// The result of a rule's dry run.
    struct Checked {
        id: String,
        matches: u64,
        warnings: Vec<String>,
    }
}

object! {
    /// The result of a seek's dry run.
    struct SeekPlan {
        queue: String,
        from: u64,
        to: Option<u64>,
        end: Option<u64>,
        skipped: Option<u64>,
        skipped_unfinished: Option<u64>,
        replayed: Option<u64>,
        why_unknown: Option<String>,
    }
}

impl Reply {
    /// Returns the HTTP status: 204 if the reply needs no body, and 200 otherwise.
    pub(crate) fn status(&self) -> u16 {
        match self {
            Self::Done(Done { id: None, released: None, warnings, .. }) if warnings.is_empty() => {
                204
            }
            _ => 200,
        }
    }

    /// Returns the status and the body.
    pub(crate) fn encode(result: &Result<Self, Refusal>) -> (u16, Value) {
        match result {
            Ok(reply) => (reply.status(), json!(reply)),
            Err(refusal) => (refusal.status, json!(refusal)),
        }
    }

    /// Reads the response to a command.
    pub fn decode(command: &Command, status: u16, body: Value) -> Result<Self, Refusal> {
        #[derive(Deserialize)]
        struct Found {
            unowned: Option<Vec<Unowned>>,
        }
        let body = Refusal::check(status, body)?;
        let reply = match command {
            Command::CheckRule(_) => from_value(body).map(Self::Checked),
            Command::Seek(seek) if seek.dry_run => from_value(body).map(Self::Plan),
            Command::Blocked(_) => from_value(body).map(Self::Keys),
            Command::Unowned(_) => {
                from_value(body).map(|Found { unowned }| Self::Unowned { unowned })
            }
            _ => from_value(body).map(|done: Option<_>| Self::Done(done.unwrap_or_default())),
        };
        reply.map_err(|_| Refusal::unexpected())
    }
}
