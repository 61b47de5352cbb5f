//! Backs off from a broker that refuses to initialize producers. A state machine without clock or I/O.
//!
//! Such an error is fatal for the producer, so each attempt opens new connections.

use std::time::{Duration, Instant};

use super::{Failure, Kind, PAUSE, TransactionalId};
use crate::native::Code;

const BACKOFF_MAX: Duration = Duration::from_secs(10);

#[derive(Debug, Default)]
pub(super) struct Refusals {
    count: u32,
    /// The last refusal, and the time of the next attempt.
    last: Option<(Code, String, Instant)>,
}

impl Refusals {
    /// Returns the last refusal as an error until the next attempt is due.
    pub(super) fn check(&self, now: Instant) -> Result<(), Failure> {
        match &self.last {
            Some((code, text, until)) if now < *until => {
                Err(Failure { code: *code, text: text.clone(), kind: Kind::Producer })
            }
            _ => Ok(()),
        }
    }

    pub(super) fn on_refusal(&mut self, failure: &Failure, now: Instant) {
        let backoff = (PAUSE * 4_u32.pow(self.count.min(4))).min(BACKOFF_MAX);
        self.count = self.count.saturating_add(1);
        self.last = Some((failure.code, failure.text.clone(), now + backoff));
    }

    /// Describes repeated refusals. A single refusal is not reported, because a producer can be
    /// fenced while it starts.
    pub(super) fn describe(&self, id: &TransactionalId) -> Option<String> {
        let (code, text, _) = self.last.as_ref().filter(|_| self.count > 1)?;
        let remedy = match *code {
            Code::TRANSACTIONAL_ID_DENIED => {
                format!("; it needs an ACL that allows Write on {}", id.acl_resource())
            }
            _ => String::new(),
        };
        Some(format!("cannot initialize the producer {:?}: {text}{remedy}", id.as_str()))
    }
}
