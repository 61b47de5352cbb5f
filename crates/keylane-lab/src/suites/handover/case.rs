//! The cases, their names and their traffic.

use std::fmt;
use std::time::Duration;

use crate::protocol::{Program, Protocol, Work};
use xtask::brokers::Broker;
use xtask::outcome::Ended;

use super::topic::{Backlog, Live, Spread};
use crate::brokers::Topics;
use crate::members::{Client, ClientIds, SHARDS, Setup};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Case {
    pub(super) event: Event,
    pub(super) traffic: Traffic,
    pub(super) call: Duration,
    pub(super) client: Client,
    /// Kafka's rebalance protocol. `None` on RocketMQ, and for Kafka's default.
    pub(super) protocol: Option<Protocol>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Event {
    /// The only member gets SIGTERM, and another one starts after its exit.
    Stop,
    /// A second member starts.
    Join,
    /// The only member gets SIGKILL, and another one starts.
    Kill,
    /// Two members are replaced, one at a time.
    Deploy,
    /// The group does not change.
    Steady,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Traffic {
    /// A backlog of uniformly distributed keys.
    Even,
    /// A backlog of skewed keys.
    Zipf,
    /// Like `Even`, but 1 % of the keys always fail.
    Failing,
    /// Like `Even`, but 2 % of the calls fail.
    Flaky,
    /// Like `Zipf`, with fair queuing between tenants.
    Tenants,
    /// A backlog of 10,000 uniformly distributed keys, with fair queuing between tenants.
    EvenTenants,
    /// Live messages. One key receives messages twice as fast as the listener can handle them.
    Lagging,
    /// Live messages, of which one key always fails.
    Stuck,
    /// A backlog in one of eight queues, and live messages in the others.
    Mixed,
    /// Two queues, each with two messages of one key. The second message shows when the next owner
    /// starts.
    Sparse,
}

/// All cases, in the order of the table.
fn all() -> Vec<Case> {
    use Client::{Java, Kafka, Level, Loop, State};

    let mut cases = Vec::new();
    let mut add = |event, traffic, millis, clients: &[Client], protocol| {
        let call = Duration::from_millis(millis);
        for &client in clients {
            let case = Case { event, traffic, call, client, protocol };
            cases.push(case);
            cases.extend(case.control());
        }
    };
    for event in [Event::Stop, Event::Join, Event::Kill] {
        for traffic in [Traffic::Even, Traffic::Zipf, Traffic::Failing] {
            for millis in [20, 200, 2_000] {
                add(event, traffic, millis, &[State, Level, Java, Kafka], None);
            }
        }
    }
    add(Event::Stop, Traffic::Flaky, 50, &[State, Level, Java, Kafka], None);
    // One call per queue cannot keep up with this traffic, so Java is left out.
    add(Event::Stop, Traffic::Stuck, 200, &[State, Level, Kafka], None);
    add(Event::Join, Traffic::Lagging, 200, &[State, Level, Kafka], None);
    for event in [Event::Stop, Event::Join] {
        add(event, Traffic::Tenants, 200, &[Kafka], None);
        add(event, Traffic::EvenTenants, 200, &[Kafka], None);
    }
    add(Event::Steady, Traffic::Mixed, 200, &[State, Level, Java, Kafka], None);
    // The call lasts longer than 20 s, the time for which Java's client keeps a revoked queue's
    // lock. It is shorter than the lock's lease of 30 s.
    add(Event::Join, Traffic::Sparse, 25_000, &[State, Level, Java], None);
    add(Event::Deploy, Traffic::Even, 200, &[State, Level, Java], None);
    for protocol in Protocol::ALL {
        add(Event::Join, Traffic::Sparse, 25_000, &[Kafka, Loop], Some(protocol));
    }
    for protocol in Protocol::ALL {
        add(Event::Deploy, Traffic::Even, 1_000, &[Kafka, Loop], Some(protocol));
    }
    cases
}

/// Returns the broker's cases whose names contain all words of one pattern. Also returns their
/// control cases, which serve as baselines.
pub(super) fn select(broker: Broker, patterns: &[String]) -> Ended<Vec<Case>> {
    let all: Vec<_> = all().into_iter().filter(|case| case.client.broker() == broker).collect();
    let named = crate::suites::select(all.clone(), patterns)?;
    let controls: Vec<_> = named.iter().filter_map(Case::control).collect();
    Ok(all.into_iter().filter(|case| named.contains(case) || controls.contains(case)).collect())
}

impl Case {
    /// Returns the control case, whose number of redeliveries is the baseline for this case.
    pub(super) fn control(&self) -> Option<Self> {
        let has_one = (self.event, self.client) == (Event::Stop, Client::Level);
        has_one.then_some(Self { client: Client::Control, ..*self })
    }

    pub(super) fn backlog(&self) -> Backlog {
        // Use enough messages to last through the case, and to fill an in-flight window of 10,000
        // messages afterwards.
        let messages = match (self.event, self.call.as_millis()) {
            (Event::Deploy, ..1_000) | (_, ..200) => 80_000,
            (_, ..2_000) => 40_000,
            _ => 16_000,
        };
        let (queues, spread, messages) = match self.traffic {
            _ if self.event == Event::Deploy => (8, Spread::Even, messages),
            Traffic::Even | Traffic::Failing | Traffic::Flaky => (4, Spread::Even, messages),
            Traffic::Zipf | Traffic::Tenants => (4, Spread::Zipf, messages),
            // Use more messages than a consumer with tenants reads ahead.
            Traffic::EvenTenants => (4, Spread::Wide, 2 * messages),
            // The first call shows that the member is ready for live messages.
            Traffic::Lagging | Traffic::Stuck => (4, Spread::KeyPerQueue, 4),
            Traffic::Mixed => (8, Spread::LastQueue, messages),
            Traffic::Sparse => (2, Spread::KeyPerQueue, 4),
        };
        Backlog { queues, spread, messages }
    }

    pub(super) fn setup(&self, topics: &Topics<'_>) -> Setup {
        let program = Program {
            work: self.work(),
            protocol: self.protocol,
            shards: Some(SHARDS),
            has_tenants: matches!(self.traffic, Traffic::Tenants | Traffic::EvenTenants),
            ..Program::default()
        };
        let mut setup = Setup::new(self.to_string(), self.client, topics.subscribe(program));
        if self.event == Event::Join {
            // Both brokers assign in the order of client ids, so the new member gets the hot key.
            setup.client_ids = ClientIds::Ascending;
        }
        setup
    }

    pub(super) fn live(&self) -> Option<Live> {
        match self.traffic {
            Traffic::Lagging => Some(Live { spread: Spread::Hot, per_second: 200 }),
            Traffic::Stuck => Some(Live { spread: Spread::Even, per_second: 200 }),
            Traffic::Mixed => Some(Live { spread: Spread::OtherQueues, per_second: 10 }),
            _ => None,
        }
    }

    fn work(&self) -> Work {
        let work = Work { call: self.call, ..Work::default() };
        match self.traffic {
            Traffic::Failing => Work { failing_keys: 20, ..work },
            Traffic::Stuck => Work { failing_keys: 1, ..work },
            Traffic::Flaky => Work { failing_percent: 2, ..work },
            _ => work,
        }
    }
}

/// The name, such as `stop-zipf-200ms-state`.
impl fmt::Display for Case {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { event, traffic, call, client, protocol } = self;
        let protocol = protocol.map(|it| format!("-{it:?}")).unwrap_or_default();
        let name = format!("{event:?}-{traffic:?}-{call:?}-{client:?}{protocol}");
        f.write_str(&name.to_lowercase())
    }
}

#[cfg(test)]
pub(super) fn named(name: &str) -> Case {
    all().into_iter().find(|case| case.to_string() == name).unwrap()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn names(broker: Broker, pattern: &str) -> Ended<Vec<String>> {
        Ok(select(broker, &[pattern.to_owned()])?.iter().map(Case::to_string).collect())
    }

    #[test]
    fn a_pattern_selects_by_whole_words_and_brings_the_control() {
        assert_eq!(names(Broker::Kafka, "2s-kill-zipf").unwrap(), ["kill-zipf-2s-kafka"]);
        let expected = ["stop-flaky-50ms-level", "stop-flaky-50ms-control"];
        assert_eq!(names(Broker::Rocketmq, "flaky-level").unwrap(), expected);
        assert!(names(Broker::Kafka, "0ms").is_err() && names(Broker::Kafka, "java").is_err());
    }
}
