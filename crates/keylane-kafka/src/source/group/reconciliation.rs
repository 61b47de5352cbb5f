//! Tracks whether a KIP-848 coordinator may be waiting for a revocation. A state machine without
//! clock or I/O.
//!
//! The coordinator's rebalance timeout starts when a heartbeat's response revokes a partition. It
//! stops when a later heartbeat acknowledges the revocation. Other heartbeats renew only the
//! session. A heartbeat is *settled* if the rebalance timeout cannot have been running when it was
//! sent.

/// librdkafka's join state.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
enum Stage {
    /// The member owns no partition, and each heartbeat reports that.
    #[default]
    Init,
    /// An assignment is being applied. A revocation that arrives now is postponed until the
    /// assignment is acknowledged.
    Assigning,
    Revoking,
    /// No change is in progress. librdkafka sends acknowledgements only in this state.
    Steady,
}

#[derive(Debug, Default)]
pub(super) struct Reconciliation {
    stage: Stage,
    /// The stage in which the last heartbeat was sent.
    sent_in: Stage,
    /// Whether the coordinator may already have started a revocation that this member does not know
    /// of. The member would learn of it only from the next accepted heartbeat.
    may_be_hidden: bool,
}

impl Reconciliation {
    pub(super) fn on_join_state(&mut self, state: &str) {
        self.stage = match state {
            "init" => Stage::Init,
            "steady" => Stage::Steady,
            "wait-assign-call" => Stage::Assigning,
            _ => Stage::Revoking,
        };
    }

    pub(super) fn on_request(&mut self) {
        self.sent_in = self.stage;
    }

    /// Records a failed heartbeat, whose response may have been lost with the connection.
    pub(super) fn on_failure(&mut self) {
        self.may_be_hidden = true;
    }

    /// Records an accepted heartbeat. Returns `true` if the coordinator cannot have been waiting
    /// for a revocation when the heartbeat was sent.
    pub(super) fn on_accepted(&mut self, has_lost_response: bool) -> bool {
        let stages = [self.sent_in, self.stage];
        let is_hidden = self.may_be_hidden || has_lost_response;
        self.may_be_hidden = stages.contains(&Stage::Assigning);
        self.sent_in == Stage::Init || (stages == [Stage::Steady; 2] && !is_hidden)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each history is a sequence of join states and heartbeat events: `>` is a request, `x` a
    /// failure, `<` an acceptance, and `?` an acceptance after a lost response.
    #[test]
    fn a_heartbeat_is_settled_only_if_no_revocation_can_have_preceded_it() {
        let cases: [(&str, &[bool]); 7] = [
            ("> x > ? wait-assign-call steady > <", &[true, true]),
            ("steady > < wait-unassign-call > < steady > <", &[true, false, true]),
            ("wait-unassign-call > steady < > <", &[false, true]),
            ("steady > x > < > <", &[false, true]),
            ("steady > > ? > <", &[false, true]),
            ("wait-assign-call > < steady > < > <", &[false, false, true]),
            ("steady > x wait-unassign-call init > <", &[true]),
        ];
        for (history, expected) in cases {
            let (mut state, mut settled) = (Reconciliation::default(), Vec::new());
            for step in history.split(' ') {
                match step {
                    ">" => state.on_request(),
                    "x" => state.on_failure(),
                    "<" | "?" => settled.push(state.on_accepted(step == "?")),
                    join_state => state.on_join_state(join_state),
                }
            }
            assert_eq!(settled, expected, "{history}");
        }
    }
}
