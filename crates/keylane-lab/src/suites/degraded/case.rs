//! The cases, their names and their traffic.

use std::fmt;
use std::time::Duration;

use super::traffic::Shape;
use crate::brokers::{Placement, Route};
use crate::members::Client;
use xtask::brokers::Broker;
use xtask::outcome::Ended;

const JVM_START: Duration = Duration::from_secs(6);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Case {
    pub(super) condition: Condition,
    pub(super) route: Route,
    pub(super) client: Client,
    /// Whether the case has half of the time, and no deploy.
    pub(super) is_quick: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Condition {
    /// One member reads large messages through a bottleneck.
    Bottleneck(Bottleneck),
    /// Two members read small messages, and then something goes wrong.
    Incident(Incident),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Bottleneck {
    Narrow {
        megabits: u32,
    },
    /// Like `Narrow`, but the queues are on both RocketMQ brokers.
    Spread {
        megabits: u32,
    },
    /// The link is wide at first.
    Narrowing {
        megabits: u32,
    },
    /// Ten groups of one member each share the link.
    Shared {
        megabits: u32,
    },
    /// Kafka limits the group's bytes per second. RocketMQ has no such quota, so the relay limits
    /// the member's connections to the proxy instead.
    Quota,
    /// The member has caught up, and then each queue gets messages of this size.
    Burst {
        kilobytes: usize,
    },
    /// The link is wide, but most pulls are slow, as when a backlog is partly on a slow disk.
    SlowReads,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Incident {
    /// The control: only the deploy.
    Healthy,
    RoundTrip {
        millis: u64,
    },
    /// The first member cannot reach the troubled broker.
    Cut,
    /// The first member cannot reach any server.
    Hole,
    /// The troubled broker gets SIGSTOP.
    Hung,
    /// The troubled broker gets SIGKILL.
    Killed,
    /// The troubled broker gets SIGTERM, while one of Keylane's keys always fails.
    Restarted,
}

/// Cases of the same batch run concurrently.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Batch {
    Narrow,
    /// These cases need the most CPU time.
    Shared,
    /// Bursts and slow reads.
    Reads,
    Network,
    /// A broker's trouble affects every group.
    Outage(Incident),
}

impl Incident {
    pub(super) fn is_outage(self) -> bool {
        matches!(self, Self::Hung | Self::Killed | Self::Restarted)
    }
}

impl Bottleneck {
    /// The link's bandwidth while it is measured.
    pub(super) fn megabits(self) -> u32 {
        match self {
            Self::Narrow { megabits }
            | Self::Spread { megabits }
            | Self::Narrowing { megabits }
            | Self::Shared { megabits } => megabits,
            Self::Quota | Self::Burst { .. } => 10,
            Self::SlowReads => 1_000,
        }
    }
}

impl Condition {
    pub(super) fn batch(self) -> Batch {
        match self {
            Self::Bottleneck(Bottleneck::Shared { .. }) => Batch::Shared,
            Self::Bottleneck(Bottleneck::Burst { .. } | Bottleneck::SlowReads) => Batch::Reads,
            Self::Bottleneck(_) => Batch::Narrow,
            Self::Incident(incident) if incident.is_outage() => Batch::Outage(incident),
            Self::Incident(_) => Batch::Network,
        }
    }
}

/// The broker's cases, in the order of the table, in which each batch is contiguous.
fn all(broker: Broker) -> Vec<Case> {
    use Bottleneck::{Burst, Narrow, Narrowing, Quota, Shared, SlowReads, Spread};
    use Incident::{Cut, Healthy, Hole, Hung, Killed, Restarted, RoundTrip};
    use Route::{Direct, Proxy};

    let is_kafka = broker == Broker::Kafka;
    let clients =
        if is_kafka { [Client::Kafka, Client::Loop] } else { [Client::State, Client::Java] };
    let routes: &[_] = if is_kafka { &[Direct] } else { &[Direct, Proxy] };
    let mut cases = Vec::new();
    let mut add = |condition, routes: &[Route]| {
        for &route in routes {
            cases.extend(clients.map(|client| Case { condition, route, client, is_quick: false }));
        }
    };
    for bottleneck in [Narrow { megabits: 10 }, Narrow { megabits: 6 }, Narrowing { megabits: 6 }] {
        add(Condition::Bottleneck(bottleneck), routes);
    }
    if !is_kafka {
        add(Condition::Bottleneck(Spread { megabits: 6 }), &[Direct]);
    }
    add(Condition::Bottleneck(Quota), &[if is_kafka { Direct } else { Proxy }]);
    if !is_kafka {
        add(Condition::Bottleneck(Shared { megabits: 60 }), routes);
        add(Condition::Bottleneck(Burst { kilobytes: 1_000 }), routes);
        add(Condition::Bottleneck(Burst { kilobytes: 8 }), &[Direct]);
        add(Condition::Bottleneck(SlowReads), &[Direct]);
    }
    let round_trips = [RoundTrip { millis: 250 }, RoundTrip { millis: 1_000 }];
    for incident in
        [[Healthy].as_slice(), &round_trips, &[Cut, Hole, Hung, Killed, Restarted]].concat()
    {
        add(Condition::Incident(incident), &[Direct]);
    }
    // Starting ten JVMs would keep two cores busy for most of the case.
    cases.retain(|case| case.condition.batch() != Batch::Shared || case.client.is_keylane());
    cases
}

/// Returns the broker's cases whose names contain all words of one pattern. With `is_quick`, only
/// the bottlenecks exist, and the default is Keylane's first one.
pub(super) fn select(broker: Broker, patterns: &[String], is_quick: bool) -> Ended<Vec<Case>> {
    let mut cases: Vec<_> = all(broker).into_iter().map(|case| Case { is_quick, ..case }).collect();
    if is_quick {
        cases.retain(|case| matches!(case.condition, Condition::Bottleneck(_)));
    }
    if is_quick && patterns.is_empty() {
        cases.truncate(1);
    }
    crate::suites::select(cases, patterns)
}

impl Case {
    pub(super) fn shape(&self) -> Shape {
        let large = Shape {
            placement: Placement::FirstBroker,
            queues: 32,
            messages: if self.is_quick { 16_000 } else { 32_000 },
            bytes: 8_000,
            live_queues: 4,
            is_burst: false,
        };
        let spread = Shape { placement: Placement::AllBrokers, ..large };
        let Condition::Bottleneck(bottleneck) = self.condition else {
            return Shape { queues: 8, messages: 72_000, bytes: 100, live_queues: 8, ..spread };
        };
        match bottleneck {
            Bottleneck::Spread { .. } => spread,
            Bottleneck::Burst { kilobytes } => {
                // Two large messages in each queue, or one full response in each of many queues.
                let queues = if kilobytes > 256 { 32 } else { 96 };
                let messages = queues as usize * if kilobytes > 256 { 2 } else { 32 };
                Shape { queues, messages, bytes: kilobytes * 1_000, is_burst: true, ..large }
            }
            Bottleneck::SlowReads => Shape { messages: 8 * large.messages, bytes: 100, ..large },
            _ => large,
        }
    }

    /// How long each call sleeps.
    pub(super) fn call(&self) -> Duration {
        Duration::from_millis(match (self.condition, self.client) {
            // The loop makes one call at a time, and the link must remain the bottleneck.
            (Condition::Bottleneck(_), Client::Loop) => 0,
            (Condition::Bottleneck(_), _) => 10,
            // About the rate of Keylane's 64 shards. A faster loop would have no backlog left, and
            // so nothing to repeat.
            (Condition::Incident(_), Client::Loop) => 6,
            (Condition::Incident(_), _) => 400,
        })
    }

    /// How long after its batch's start the condition begins. Each deploy of Java's client starts a
    /// JVM, and several at once would keep the proxy from answering any case for seconds.
    pub(super) fn delay_in(&self, batch: &[Self]) -> Duration {
        if !matches!(self.condition.batch(), Batch::Narrow | Batch::Network) {
            return Duration::ZERO;
        }
        let earlier = batch.iter().take_while(|case| *case != self);
        earlier.filter(|case| case.client == Client::Java).map(|_| JVM_START).sum()
    }

    /// Whether key 0 always fails. That would stop a whole queue of the other clients.
    pub(super) fn has_stuck_key(&self) -> bool {
        self.client.is_keylane() && self.condition == Condition::Incident(Incident::Restarted)
    }

    pub(super) fn consumer(&self) -> &'static str {
        match self.client {
            Client::Java => "java",
            Client::Loop => "loop",
            _ => "keylane",
        }
    }

    /// The name without the consumer.
    pub(super) fn situation(&self) -> String {
        let route = format!("{:?}", self.route).to_lowercase();
        format!("{}-{route}", self.condition)
    }
}

impl fmt::Display for Condition {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        use Bottleneck::{Burst, Narrow, Narrowing, Quota, Shared, SlowReads, Spread};
        match self {
            Self::Bottleneck(Narrow { megabits }) => write!(f, "narrow-{megabits}mbit"),
            Self::Bottleneck(Spread { megabits }) => write!(f, "spread-{megabits}mbit"),
            Self::Bottleneck(Narrowing { megabits }) => write!(f, "narrowing-{megabits}mbit"),
            Self::Bottleneck(Shared { megabits }) => write!(f, "ten-{megabits}mbit"),
            Self::Bottleneck(Burst { kilobytes }) => write!(f, "burst-{kilobytes}kb"),
            Self::Bottleneck(SlowReads) => f.write_str("slow-reads"),
            Self::Bottleneck(Quota) => f.write_str("quota"),
            Self::Incident(Incident::RoundTrip { millis }) => write!(f, "rtt-{millis}ms"),
            Self::Incident(incident) => f.write_str(&format!("{incident:?}").to_lowercase()),
        }
    }
}

/// The name, such as `narrow-10mbit-proxy-keylane`.
impl fmt::Display for Case {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}-{}", self.situation(), self.consumer())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn names(broker: Broker, patterns: &[&str], is_quick: bool) -> Ended<Vec<String>> {
        let patterns: Vec<_> = patterns.iter().map(|pattern| (*pattern).to_owned()).collect();
        Ok(select(broker, &patterns, is_quick)?.iter().map(Case::to_string).collect())
    }

    #[test]
    fn patterns_select_conditions_routes_and_consumers() {
        let expected = ["narrow-6mbit-proxy-java", "hole-direct-keylane"];
        let patterns = ["hole-keylane", "java-proxy-6mbit-narrow"];
        assert_eq!(names(Broker::Rocketmq, &patterns, false).unwrap(), expected);
        assert_eq!(names(Broker::Rocketmq, &[], true).unwrap(), ["narrow-10mbit-direct-keylane"]);
        assert!(names(Broker::Kafka, &["proxy"], false).is_err());
        assert!(names(Broker::Kafka, &["hole"], true).is_err());
    }

    #[test]
    fn in_an_incident_the_loop_has_keylanes_rate_and_a_lasting_backlog() {
        let cases = select(Broker::Kafka, &["cut".to_owned()], false).unwrap();
        let [ours, theirs] = cases[..] else { panic!("{cases:?}") };
        let our_rate = crate::members::SHARDS as f64 / ours.call().as_secs_f64();
        let their_rate = 1.0 / theirs.call().as_secs_f64();
        assert!((0.9..1.1).contains(&(their_rate / our_rate)), "{their_rate} and {our_rate}");
        // Two members, and for some time three, run for up to 150 s.
        assert!(2.5 * 150.0 * their_rate < theirs.shape().messages as f64);
    }

    #[test]
    fn javas_deploys_take_turns_unless_one_event_hits_the_whole_batch() {
        let delays = |broker, pattern: &str| {
            let cases = select(broker, &[pattern.to_owned()], false).unwrap();
            Vec::from_iter(cases.iter().map(|case| case.delay_in(&cases).as_secs()))
        };
        assert_eq!(delays(Broker::Rocketmq, "narrowing"), [0, 0, 6, 6]);
        assert_eq!(delays(Broker::Rocketmq, "1000kb"), [0; 4]);
        assert_eq!(delays(Broker::Kafka, "rtt"), [0; 4]);
    }

    #[test]
    fn each_batch_is_contiguous() {
        for (broker, count) in [(Broker::Kafka, 5), (Broker::Rocketmq, 7)] {
            let mut batches: Vec<_> = all(broker).iter().map(|it| it.condition.batch()).collect();
            batches.dedup();
            assert_eq!(batches.len(), count);
        }
    }
}
