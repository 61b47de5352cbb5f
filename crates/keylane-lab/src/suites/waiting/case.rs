//! The cases of waiting, and the bounds that Keylane must meet in them.
//!
//! Each case has two topics. The first has the unrelated work, and only the waits in the second count.

use std::fmt;
use std::time::Duration;

use xtask::brokers::Broker;

use crate::judge::Symptom::{Overlap, Reordered, Unfinished};
use crate::judge::Verdict;
use crate::members::Client;
use crate::protocol::Listener;

const MS: Duration = Duration::from_millis(1);
/// What a wait may take beyond its calls.
const MARGIN: Duration = Duration::from_millis(20);
/// How long a deploy may pause a topic if queues can move one by one.
const DEPLOY_PAUSE: Duration = Duration::from_secs(3);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Case {
    pub(super) situation: Situation,
    pub(super) client: Client,
    /// Keylane's listener.
    pub(super) listener: Listener,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Situation {
    /// The first topic has a backlog, and calls take this long.
    Backlog(Duration),
    /// One key has 1,000 messages in the first topic, and gets ten in the second.
    SharedKey,
    /// Calls of 0.2 to 2 s share a concurrency limit among this many shards, just below its capacity.
    Limit(usize),
    /// The first topic's calls hang, a second member starts, and then the first one stops.
    Hang,
}

pub(super) fn all(broker: Broker) -> Vec<Case> {
    use Listener::{Async, Blocking, Routes};
    use Situation::{Backlog, Hang, Limit, SharedKey};
    let (keylane, peers): (_, &[_]) = match broker {
        Broker::Kafka => (Client::Kafka, &[Client::Parallel, Client::Loop]),
        Broker::Rocketmq => (Client::Level, &[Client::Java]),
    };
    let situations: [(_, &[_]); 6] = [
        (Backlog(10 * MS), &[Blocking, Async]),
        (Backlog(200 * MS), &[Blocking, Async]),
        (SharedKey, &[Blocking]),
        (Hang, &[Routes]),
        (Limit(1), &[Async]),
        (Limit(16), &[Async]),
    ];
    let mut cases = Vec::new();
    for (situation, listeners) in situations {
        let own = listeners.iter().map(|listener| (keylane, *listener));
        let peers = peers.iter().filter(|_| !matches!(situation, Limit(_)));
        let clients = own.chain(peers.map(|peer| (*peer, Blocking)));
        cases.extend(clients.map(|(client, listener)| Case { situation, client, listener }));
    }
    cases
}

impl Situation {
    /// The mean duration of a call that ends.
    pub(super) fn call(self) -> Duration {
        match self {
            Self::Backlog(call) => call,
            Self::SharedKey | Self::Hang => 20 * MS,
            Self::Limit(_) => 1_100 * MS,
        }
    }

    pub(super) fn label(self) -> String {
        match self {
            Self::Backlog(call) => format!("beside a backlog, calls of {} ms", call.as_millis()),
            Self::SharedKey => "a key with a backlog in another topic".to_owned(),
            Self::Limit(shards) => format!("under a limit, shards: {shards}"),
            Self::Hang => "beside a hanging topic, in a deploy".to_owned(),
        }
    }
}

impl Case {
    /// Returns whether the case must run alone.
    pub(super) fn needs_the_cores(&self) -> bool {
        matches!(self.situation, Situation::Backlog(call) if call < 100 * MS)
    }

    pub(super) fn client_label(self) -> &'static str {
        match (self.client, self.listener) {
            (Client::Java, _) => "Java's orderly consumer",
            (Client::Parallel, _) => "Parallel Consumer",
            (Client::Loop, _) => "plain loop",
            (_, Listener::Blocking) => "Keylane",
            (_, Listener::Routes) => "Keylane, routes",
            _ => "Keylane, async",
        }
    }

    /// Returns the case whose result sets this one's bound.
    pub(super) fn control(self) -> Option<Self> {
        matches!(self.situation, Situation::Limit(2..))
            .then_some(Self { situation: Situation::Limit(1), ..self })
    }

    /// Returns the bounds that Keylane has missed. The other clients have none.
    pub(super) fn misses(self, verdict: &Verdict, control: Option<&Verdict>) -> Vec<String> {
        if !self.client.is_keylane() {
            return Vec::new();
        }
        let calls = |count| Some(count * self.situation.call() + MARGIN);
        let (median, p99, longest) = match self.situation {
            Situation::Backlog(_) => (calls(1), calls(3), None),
            Situation::SharedKey => (calls(1), None, calls(10)),
            Situation::Limit(_) => (None, None, control.map(|it| it.longest_wait * 6 / 5)),
            // A Kafka member can give up the partitions of one rebalance only together.
            Situation::Hang => (None, None, (self.client != Client::Kafka).then_some(DEPLOY_PAUSE)),
        };
        let found = verdict.findings.found();
        let found =
            found.filter(|(symptom, ..)| [Unfinished, Reordered, Overlap].contains(symptom));
        let mut misses: Vec<_> =
            found.map(|(symptom, count, _)| format!("{count} {symptom}")).collect();
        for (what, wait, bound) in [
            ("median", verdict.median_wait, median),
            ("p99", verdict.p99_wait, p99),
            ("longest", verdict.longest_wait, longest),
        ] {
            if let Some(bound) = bound.filter(|bound| wait > *bound) {
                misses.push(format!("the {what} wait is {wait:.1?}, but the bound is {bound:.1?}"));
            }
        }
        misses
    }
}

/// The name, such as `backlog-10ms-async`.
impl fmt::Display for Case {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let situation = match self.situation {
            Situation::Backlog(call) => format!("backlog-{call:?}"),
            Situation::SharedKey => "key".to_owned(),
            Situation::Limit(shards) => format!("limit-{shards}"),
            Situation::Hang => "hang".to_owned(),
        };
        let client = match self.client.is_keylane() {
            true => format!("keylane-{:?}", self.listener),
            false => format!("{:?}", self.client),
        };
        write!(f, "{situation}-{}", client.to_lowercase())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_keylane_has_bounds_and_they_find_the_waits_of_0_2_0() {
        let waits = |ms: u32| {
            let wait = ms * MS;
            Verdict { median_wait: wait, p99_wait: wait, longest_wait: wait, ..Verdict::default() }
        };
        for (name, bound, misses) in [
            ("backlog-200ms-keylane-async", 220, 1),
            ("key-keylane-blocking", 40, 1),
            ("limit-16-keylane-async", 4_800, 1),
            ("hang-keylane-routes", 3_000, 1),
            ("hang-java", 60_000, 0),
        ] {
            let case = all(Broker::Rocketmq).into_iter().find(|it| it.to_string() == name).unwrap();
            let count = |ms| case.misses(&waits(ms), Some(&waits(4_000))).len();
            assert_eq!((count(bound), count(bound + 1)), (0, misses), "{name}");
        }
    }
}
