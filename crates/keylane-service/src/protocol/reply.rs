//! What a command returns.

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
    /// `None` if the member does not know which partitions the group should read.
    Unowned {
        unowned: Option<Vec<Unowned>>,
    },
}

object! {
    /// A change has been made.
    struct Done {
        /// Whether it survives a restart.
        durable: bool,
        /// Why it is not durable.
        why: Option<String>,
        /// Of a rule.
        #[serde(skip_serializing_if = "Option::is_none")]
        id: Option<String>,
        #[serde(skip_serializing_if = "Option::is_none")]
        stored_in: Option<String>,
        /// The number of holds that have ended.
        #[serde(skip_serializing_if = "Option::is_none")]
        released: Option<usize>,
        /// Where a seek continues.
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
    /// What a rule would do.
    struct Checked {
        id: String,
        matches: u64,
        warnings: Vec<String>,
    }
}

object! {
    /// What a seek would do.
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
    /// As in HTTP, where 204 leaves the body out.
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
