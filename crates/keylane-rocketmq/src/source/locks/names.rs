//! Chooses the name under which this member locks queues at each broker. A state machine without
//! clock or I/O.
//!
//! A broker grants a held lock again to the same name. So a member with a configured client id
//! resumes at once after a crash, but it would also share its locks with a *twin*, a live member
//! with the same id. The member list distinguishes the two cases: a broker lists the id once per
//! connection, and a dead process's connection closes.
//!
//! Before its first lock request to a broker, the member therefore requests that broker's list:
//!
//! - If it is listed once, it claims the client id as its name.
//! - If a twin stays listed, the member permanently switches to a unique name, and waits for locks
//!   as any member does.
//!
//! Each member registers before it requests the list, so at most one of two connected twins claims
//! the name. A disconnected twin is not listed, but it gives up the name when it reconnects and
//! finds the other twin listed.

use std::collections::HashMap;
use std::time::{Duration, Instant};

use crate::Error;

/// How long a broker may take to notice that a predecessor's connection has closed.
const PREDECESSOR_GONE: Duration = Duration::from_secs(3);

#[derive(Debug)]
pub(crate) struct LockNames {
    /// The configured client id. `None` if the id is generated, and so equals `unique`.
    configured: Option<String>,
    unique: String,
    /// The state of this member's claim to the configured id, by broker address.
    claims: HashMap<String, Claim>,
}

#[derive(Debug, Clone, Copy)]
enum Claim {
    /// The broker lists another member with the same client id, and has done so since the given
    /// time.
    Contested {
        since: Instant,
    },
    /// This member locks under its configured id. `was_absent` is set after a lost connection,
    /// because another member with the same id may have claimed the id meanwhile.
    Granted {
        was_absent: bool,
    },
    Yielded,
}

impl LockNames {
    pub(crate) fn new(configured: Option<String>, unique: String) -> Self {
        Self { configured, unique, claims: HashMap::new() }
    }

    /// Returns the name to lock under at this broker, or `None` until it is
    /// [decided](Self::decide).
    pub(crate) fn get(&self, address: &str) -> Option<&str> {
        let Some(configured) = &self.configured else { return Some(&self.unique) };
        match self.claims.get(address)? {
            Claim::Contested { .. } => None,
            Claim::Granted { .. } => Some(configured),
            Claim::Yielded => Some(&self.unique),
        }
    }

    /// Returns the name to release locks under. If no name is decided, this member holds no locks,
    /// and the unique name is returned. That is safe, because the unique name cannot release the
    /// locks of another member with the same client id.
    pub(crate) fn for_release(&self, address: &str) -> &str {
        self.get(address).unwrap_or(&self.unique)
    }

    /// Returns the name for [probes](super::probes), which no other lock has.
    pub(crate) fn for_probe(&self) -> String {
        format!("{}-probe", self.unique)
    }

    /// Decides the name from a broker's member list. Returns an error if it cannot be decided yet.
    pub(crate) fn decide(
        &mut self,
        address: &str,
        members: &[String],
        now: Instant,
    ) -> Result<(), Error> {
        debug_assert!(self.get(address).is_none(), "a name is decided once");
        let Some(id) = &self.configured else { return Ok(()) };
        let listed = members.iter().filter(|member| *member == id).count();
        let since = match self.claims.get(address) {
            Some(Claim::Contested { since }) => *since,
            _ => now,
        };
        let claim = match listed {
            0 => return Err(Error::unreachable(format!("{address} does not list {id:?} yet"))),
            1 => Claim::Granted { was_absent: false },
            _ if now >= since + PREDECESSOR_GONE => Claim::Yielded,
            _ => Claim::Contested { since },
        };
        self.claims.insert(address.to_owned(), claim);
        match claim {
            Claim::Contested { .. } => Err(Error::unreachable(format!(
                "{address} lists another connection with the client id {id:?}"
            ))),
            _ => Ok(()),
        }
    }

    pub(crate) fn disconnected(&mut self, address: &str) {
        if let Some(Claim::Granted { was_absent }) = self.claims.get_mut(address) {
            *was_absent = true;
        }
    }

    /// Records that the broker lists no other member with this client id. That shows that no other
    /// member claimed the name while this member was disconnected.
    pub(crate) fn listed_alone(&mut self, address: &str) {
        if let Some(Claim::Granted { was_absent }) = self.claims.get_mut(address) {
            *was_absent = false;
        }
    }

    /// Records that the broker lists another member with the same client id. If this member was
    /// disconnected, it gives up the name, and loses its locks at their next renewal.
    pub(crate) fn twin_found(&mut self, address: &str) {
        if let Some(claim @ Claim::Granted { was_absent: true }) = self.claims.get_mut(address) {
            *claim = Claim::Yielded;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_holder_yields_only_if_a_twin_can_have_claimed_the_name() {
        let mut names = LockNames::new(Some("pod".into()), "unique".into());
        assert!(names.decide("a:1", &[], Instant::now()).is_err());
        assert_eq!((names.get("a:1"), names.for_release("a:1")), (None, "unique"));
        names.decide("a:1", &["pod".into(), "other".into()], Instant::now()).unwrap();
        assert_eq!((names.get("a:1"), names.get("b:1")), (Some("pod"), None));
        names.twin_found("a:1");
        names.disconnected("a:1");
        names.listed_alone("a:1");
        names.twin_found("a:1");
        names.disconnected("a:1");
        assert_eq!(names.get("a:1"), Some("pod"));
        names.twin_found("a:1");
        assert_eq!(names.get("a:1"), Some("unique"));
    }
}
