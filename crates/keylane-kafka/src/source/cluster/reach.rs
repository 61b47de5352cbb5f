//! Tracks whether the cluster is reachable, for [`status`](keylane_source::Source::status). A state
//! machine without clock or I/O.
//!
//! librdkafka reports when an outage begins but not when it ends, and reports nothing if a broker
//! accepts connections without responding. So the source sends a small metadata request, the
//! *probe*, at the interval [`PROBE_INTERVAL`]. A response clears the error. If no response arrives
//! within [`PROBE_TIMEOUT`], an error is reported, unless a fetch response has arrived meanwhile:
//! the probe shares its connection with fetches, and can wait behind them.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use keylane_source::{SourceError, SourceStatus};

use crate::acl;
use crate::native::{Code, Tag, Topic};
use crate::source::Topics;

/// The interval between metadata probes.
const PROBE_INTERVAL: Duration = Duration::from_secs(3);
/// How long a probe may take. The time that it may wait behind a fetch on the same connection is
/// added to this.
pub(super) const PROBE_TIMEOUT: Duration = Duration::from_secs(5);

/// The maximum number of topics in one probe. Each topic needs its own request.
const TOPICS_PER_PROBE: usize = 8;
/// The topic to probe if no topic is subscribed by name or assigned. Every cluster with consumer
/// groups has it.
const ANY_TOPIC: &str = "__consumer_offsets";

/// After a join, repeated losses of the assignment are reported as a problem until this many
/// metadata responses have arrived (about 9 s). The losses are remembered for
/// `LOSSES_REMEMBERED_FOR` responses (two minutes, longer than a session).
const LOSSES_REPORTED_FOR: u32 = 3;
const LOSSES_REMEMBERED_FOR: u32 = 40;

/// After a broker reports a throttle time, later requests are expected to be throttled for this
/// long.
const THROTTLE_REMEMBERED_FOR: Duration = Duration::from_secs(60);

/// The state of the connections, of the topics, and of the membership.
#[derive(Debug)]
pub(super) struct Reachability {
    /// The group's name, which every error includes.
    group: String,
    servers: String,
    /// The topics that are configured by name.
    wanted: Vec<String>,
    /// The configured and the assigned topics, in the order in which they are probed.
    watched: Vec<String>,
    /// The tag of the probe in flight.
    probe_in_flight: Option<Tag>,
    /// When the next probe is due. `None` means at once.
    next_probe_at: Option<Instant>,
    /// The most informative connection error since the last successful probe.
    connection: Option<String>,
    /// The latest connection error, and the number of metadata responses since that error. The
    /// error may explain a later session timeout.
    disconnect: Option<(String, u32)>,
    /// Why no broker responds. `None` while the cluster is reachable.
    down: Option<String>,
    /// Whether `down` is the result of a failed probe, rather than librdkafka's report.
    has_probe_failed: bool,
    /// The configured topics for which the cluster returns an error.
    missing: BTreeMap<String, Code>,
    /// The error with which the group has refused this member.
    refused: Option<String>,
    /// Metadata responses since the last refusal.
    since_refused: u32,
    /// Why the client was replaced. Cleared when the new client has joined.
    replaced: Option<String>,
    joining: bool,
    /// Metadata responses since the join started.
    since_joining: u32,
    /// The longest recent throttle time, and when a broker last reported one.
    throttle: Option<(Duration, Instant)>,
    /// Whether a failure of the probe in flight would show no outage: since it was sent, a fetch
    /// response has arrived, or the throttle time has outgrown its timeout.
    is_probe_excused: bool,
    /// The last error of the coordinator's connection during this join.
    coordinator: Option<String>,
    /// The number of recently lost assignments. A high count reveals a problem that affects only
    /// heartbeats. With such a problem every join succeeds, but the assignment is soon lost again.
    losses: u32,
    /// The number of metadata responses received as a member since the assignment was last lost.
    since_loss: u32,
    /// librdkafka's description of the last session timeout.
    session_timeout: Option<String>,
    /// Set after a cooperative rebalance has revoked partitions. It holds the generation of that
    /// rebalance, and the number of metadata responses since then. The revoked partitions have no
    /// owner until the next generation, and only this member can detect that they have none.
    handover: Option<(i32, u32)>,
}

impl Reachability {
    pub(super) fn new(group: &str, servers: &str, topics: &Topics) -> Self {
        let mut wanted: Vec<_> = match topics {
            Topics::Subscribe(names) => names.iter().filter(|n| !n.starts_with('^')).collect(),
            Topics::Assign(partitions) => partitions.iter().map(|(topic, _)| topic).collect(),
        };
        wanted.sort_unstable();
        wanted.dedup();
        Self {
            group: group.to_owned(),
            servers: servers.to_owned(),
            watched: wanted.iter().copied().cloned().collect(),
            wanted: wanted.into_iter().cloned().collect(),
            probe_in_flight: None,
            next_probe_at: None,
            connection: None,
            disconnect: None,
            down: None,
            has_probe_failed: false,
            missing: BTreeMap::new(),
            refused: None,
            since_refused: 0,
            replaced: None,
            since_joining: 0,
            throttle: None,
            is_probe_excused: false,
            coordinator: None,
            handover: None,
            losses: 0,
            since_loss: 0,
            session_timeout: None,
            joining: matches!(topics, Topics::Subscribe(_)),
        }
    }

    /// Adds the assigned topics to the probed topics. The leaders of topics that a pattern has
    /// matched must be known too.
    pub(super) fn set_assigned(&mut self, topics: impl Iterator<Item = &'static str>) {
        let all: BTreeSet<_> = topics.map(str::to_owned).chain(self.wanted.clone()).collect();
        if all.iter().any(|topic| !self.watched.contains(topic)) {
            self.next_probe_at = None;
        }
        self.watched = all.into_iter().collect();
    }

    /// Returns the topics for the next probe, rotating through all watched topics.
    pub(super) fn next_probe_topics(&mut self) -> Vec<String> {
        if self.watched.is_empty() {
            return vec![ANY_TOPIC.to_owned()];
        }
        let next = self.watched[..self.watched.len().min(TOPICS_PER_PROBE)].to_vec();
        self.watched.rotate_left(next.len());
        next
    }

    /// Returns when the next probe is due, or `None` while one is in flight.
    pub(super) fn due(&self, now: Instant) -> Option<Instant> {
        self.probe_in_flight.is_none().then(|| self.next_probe_at.unwrap_or(now))
    }

    pub(super) fn on_probe_sent(&mut self, tag: Tag, now: Instant) {
        (self.probe_in_flight, self.is_probe_excused) = (Some(tag), false);
        self.next_probe_at = Some(now + PROBE_INTERVAL);
    }

    /// Records the response to the probe in flight. Returns `false` if `tag` belongs to another
    /// request.
    pub(super) fn on_probe_response(
        &mut self,
        tag: Tag,
        result: &Result<Vec<Topic>, String>,
    ) -> bool {
        if self.probe_in_flight != Some(tag) {
            return false;
        }
        self.probe_in_flight = None;
        match result {
            Ok(topics) => {
                (self.connection, self.down) = (None, None);
                let older = self.disconnect.take().map(|(text, age)| (text, age + 1));
                self.disconnect = older.filter(|(_, age)| *age <= LOSSES_REPORTED_FOR);
                self.since_joining = self.since_joining.saturating_add(self.joining.into());
                self.since_loss = self.since_loss.saturating_add((!self.joining).into());
                if self.since_loss == LOSSES_REMEMBERED_FOR {
                    (self.losses, self.session_timeout) = (0, None);
                }
                // A member that keeps its partitions gets no new assignment to clear the error, so
                // let the error expire.
                self.since_refused = self.since_refused.saturating_add(1);
                if !self.joining && self.since_refused > 2 {
                    self.refused = None;
                }
                for Topic { name, partitions, .. } in topics {
                    match partitions {
                        Err(code) if self.wanted.contains(name) => {
                            self.missing.insert(name.clone(), *code);
                        }
                        _ => _ = self.missing.remove(name),
                    }
                }
            }
            Err(_) if self.is_probe_excused => {}
            Err(text) => {
                let silent = || format!("no response from {}: {text}", self.servers);
                // Report the last connection error, if any. A broker can accept the next connection
                // and then stay silent, which raises no newer error.
                let failed = self.connection.as_ref().map(|it| format!("{it}; no response since"));
                self.down = Some(failed.unwrap_or_else(silent));
                self.has_probe_failed = true;
            }
        }
        true
    }

    /// Records a fetch response, which shows that a broker responds. It does not end an outage that
    /// librdkafka has reported, because the response may have arrived before that report.
    pub(super) fn on_fetch_response(&mut self) {
        self.is_probe_excused = true;
        if std::mem::take(&mut self.has_probe_failed) {
            self.down = None;
        }
    }

    /// Makes the next probe due at once, and includes `topic` in it.
    pub(super) fn probe_first(&mut self, topic: &str) {
        if let Some(index) = self.watched.iter().position(|watched| watched == topic) {
            self.watched[..=index].rotate_right(1);
            self.next_probe_at = None;
        }
    }

    pub(super) fn on_throttle(&mut self, time: Duration, now: Instant) {
        let known = self.throttle_delay(now) / 2;
        self.is_probe_excused |= time > known;
        self.throttle = Some((time.max(known), now));
    }

    /// Returns how long a quota can delay a request, which is twice the throttle time. The request
    /// may wait behind a fetch, and the broker mutes the connection both before and after that
    /// fetch.
    pub(super) fn throttle_delay(&self, now: Instant) -> Duration {
        let recent = self.throttle.filter(|(time, at)| now < *at + *time + THROTTLE_REMEMBERED_FOR);
        recent.map_or(Duration::ZERO, |(time, _)| time * 2)
    }

    /// Abandons the probe in flight after a client replacement. `failure` is reported until the new
    /// client has joined.
    pub(super) fn on_replaced(&mut self, failure: Option<String>) {
        (self.probe_in_flight, self.next_probe_at, self.handover, self.joining) =
            (None, None, None, true);
        self.replaced = failure;
    }

    /// Records a closed connection as a possible cause, without replacing a more specific error.
    pub(super) fn on_disconnect(&mut self, text: &str) {
        self.disconnect = Some((text.to_owned(), 0));
        // Let a later error replace a vague error. An error that only says that a working
        // connection was closed does not explain why reconnecting fails.
        let is_vague = |it: &str| it.contains("in state UP") && !it.contains("security.protocol");
        if self.connection.as_deref().is_none_or(is_vague) {
            self.connection = Some(text.to_owned());
        }
        if self.joining && text.contains("GroupCoordinator") {
            self.coordinator = Some(text.to_owned());
        }
    }

    /// Records a librdkafka error that concerns no particular partition.
    pub(super) fn on_client_error(&mut self, code: Code, text: &str) {
        if code.is_connection_error() {
            if self.down.is_some() {
                self.down = Some(text.to_owned());
            }
            self.connection = Some(text.to_owned());
            self.on_disconnect(text);
        } else if code == Code::ALL_DOWN {
            let unknown = || format!("{}: {text}", self.servers);
            self.down = Some(self.connection.clone().unwrap_or_else(unknown));
            self.has_probe_failed = false;
            // Probe at once, because the first response ends the outage.
            self.next_probe_at = None;
        } else if code != Code::UNKNOWN_TOPIC {
            (self.refused, self.since_refused) = (Some(text.to_owned()), 0);
        }
    }

    /// Records that the member has joined the group and received its assignment, which may be
    /// empty.
    pub(super) fn joined(&mut self) {
        (self.joining, self.since_joining, self.coordinator) = (false, 0, None);
        (self.refused, self.replaced) = (None, None);
    }

    /// Records that a rebalance has started.
    pub(super) fn joining(&mut self) {
        self.joining = true;
    }

    pub(super) fn on_assignment_lost(&mut self) {
        (self.joining, self.losses, self.since_loss) = (true, self.losses.saturating_add(1), 0);
    }

    pub(super) fn on_session_timeout(&mut self, text: String) {
        // If connections keep closing, metadata requests can succeed while the session expires.
        self.session_timeout = Some(match &self.disconnect {
            Some((error, _)) => format!("{text}; last connection error: {error}"),
            None => text,
        });
    }

    pub(super) fn on_handover(&mut self, generation: i32) {
        self.handover = Some((generation, 0));
    }

    /// Counts a metadata response towards the age of the pending partition handover. Clears the
    /// handover instead if a new generation has begun.
    pub(super) fn check_handover(&mut self, generation: impl FnOnce() -> i32) {
        let pending = self.handover.filter(|(revoked_in, _)| *revoked_in == generation());
        self.handover = pending.map(|(revoked_in, age)| (revoked_in, age.saturating_add(1)));
    }

    fn stalled_handover(&self) -> Option<String> {
        let text =
            "revoked partitions have no owner: no response to the request to rejoin the group";
        self.handover.filter(|(_, age)| *age > 3).map(|_| text.to_owned())
    }

    fn rejoin_loop(&self) -> Option<String> {
        if self.losses == 1 && self.joining && self.since_loss == 0 {
            // Report even the first loss, because the partitions have already stalled for a whole
            // session timeout.
            return self
                .session_timeout
                .as_ref()
                .map(|cause| format!("must rejoin the group at {}: {cause}", self.servers));
        }
        (self.losses > 1 && self.since_loss <= LOSSES_REPORTED_FOR).then(|| {
            let cause = self.session_timeout.as_deref().unwrap_or("the coordinator removed it");
            format!("this member had to rejoin the group {} times: {cause}", self.losses)
        })
    }

    pub(super) fn is_joining(&self) -> bool {
        self.joining
    }

    pub(super) fn status(&self) -> SourceStatus {
        let missing = || {
            let (name, code) = self.missing.first_key_value()?;
            Some(format!("topic {name}: {code}{}", acl::to_consume(*code, &self.group, name)))
        };
        // Prefer the topic's error: the group also reports a denied topic, but names neither the
        // topic nor the missing ACL.
        let is_denied = self.missing.values().next() == Some(&Code::TOPIC_DENIED);
        let refused = || self.refused.clone().filter(|_| !is_denied);
        let trouble = self.down.clone().or_else(refused).or_else(missing);
        // Report a slow join only if the coordinator's connection has had an error. Otherwise the
        // group may just be waiting for another member.
        let join = self.coordinator.as_ref().filter(|_| self.since_joining > 2);
        let join = join.map(|error| format!("cannot join: {error}"));
        let trouble = trouble.or(join).or_else(|| self.replaced.clone());
        match trouble.or_else(|| self.rejoin_loop()).or_else(|| self.stalled_handover()) {
            Some(text) => {
                let text = format!("kafka group {}: {text}", self.group);
                SourceStatus::Trouble(SourceError::retryable(text))
            }
            None if self.joining => SourceStatus::Joining,
            None => SourceStatus::Working,
        }
    }
}

#[cfg(test)]
mod tests {
    use rdkafka::types::RDKafkaRespErr;

    use super::*;

    fn shown(reach: &Reachability) -> String {
        match reach.status() {
            SourceStatus::Trouble(error) => error.to_string(),
            other => format!("{other:?}"),
        }
    }

    fn reach(topic: &str) -> Reachability {
        Reachability::new("g", "h:1", &Topics::Subscribe(vec![topic.to_owned()]))
    }

    fn topic(name: &str, partitions: Result<Vec<u32>, Code>) -> Topic {
        Topic { name: name.to_owned(), partitions, leaders: Vec::new(), brokers: Vec::new() }
    }

    #[test]
    fn trouble_lasts_until_a_broker_answers() {
        let now = Instant::now();
        let mut reach = reach("t");
        assert_eq!(reach.due(now), Some(now));
        assert_eq!(shown(&reach), "Joining");
        // Losing one connection is not an error.
        reach.on_client_error(
            Code::from(RDKafkaRespErr::RD_KAFKA_RESP_ERR__TRANSPORT),
            "h:1: refused",
        );
        assert_eq!(shown(&reach), "Joining");
        reach.on_probe_sent(1, now);
        assert_eq!(reach.due(now), None);
        reach.on_client_error(Code::ALL_DOWN, "1/1 brokers are down");
        assert_eq!(shown(&reach), "kafka group g: h:1: refused");
        assert!(reach.on_probe_response(1, &Err("Local: Timed out".to_owned())));
        assert_eq!(shown(&reach), "kafka group g: h:1: refused; no response since");
        reach.on_probe_sent(2, now);
        assert!(!reach.on_probe_response(1, &Ok(Vec::new())));
        assert!(reach.on_probe_response(2, &Ok(Vec::new())));
        reach.joined();
        assert_eq!(shown(&reach), "Working");
    }

    #[test]
    fn a_failed_reconnect_replaces_the_disconnect_before_it() {
        let mut reach = reach("t");
        reach.on_disconnect("h:1: Disconnected (after 7870ms in state UP)");
        reach.on_disconnect("h:1: ApiVersionRequest failed");
        reach.on_disconnect("h:2: Disconnected (after 9000ms in state UP)");
        reach.on_client_error(Code::ALL_DOWN, "2/2 brokers are down");
        assert_eq!(shown(&reach), "kafka group g: h:1: ApiVersionRequest failed");
    }

    #[test]
    fn a_broker_that_no_longer_answers_is_trouble() {
        let now = Instant::now();
        let mut reach = reach("t");
        reach.joined();
        reach.on_probe_sent(1, now);
        assert!(reach.on_probe_response(1, &Err("Local: Timed out".to_owned())));
        assert_eq!(shown(&reach), "kafka group g: no response from h:1: Local: Timed out");
    }

    #[test]
    fn a_topic_that_is_not_there_is_named_until_it_is() {
        let now = Instant::now();
        let mut reach = reach("t");
        reach.joined();
        let all = vec![topic("t", Err(Code::UNKNOWN_TOPIC)), topic("x", Err(Code::UNKNOWN_TOPIC))];
        reach.on_probe_sent(1, now);
        assert!(reach.on_probe_response(1, &Ok(all)));
        assert_eq!(shown(&reach), "kafka group g: topic t: Broker: Unknown topic or partition");
        reach.on_probe_sent(2, now);
        assert!(reach.on_probe_response(2, &Ok(vec![topic("t", Ok(vec![0]))])));
        assert_eq!(shown(&reach), "Working");
    }

    #[test]
    fn a_group_error_that_is_not_repeated_clears_without_a_rebalance() {
        let mut reach = reach("t");
        reach.joined();
        reach.on_client_error(Code::UNKNOWN, "FindCoordinator failed");
        for tag in 0..3 {
            assert_eq!(shown(&reach), "kafka group g: FindCoordinator failed");
            reach.on_probe_sent(tag, Instant::now());
            reach.on_probe_response(tag, &Ok(Vec::new()));
        }
        assert_eq!(shown(&reach), "Working");
    }

    #[test]
    fn a_slow_join_is_trouble_only_if_the_coordinator_connection_fails() {
        let mut reach = reach("t");
        for tag in 0..3 {
            reach.on_probe_sent(tag, Instant::now());
            reach.on_probe_response(tag, &Ok(Vec::new()));
        }
        assert_eq!(shown(&reach), "Joining");
        reach.on_client_error(Code::TRANSPORT, "GroupCoordinator: h:2: refused");
        assert_eq!(shown(&reach), "kafka group g: cannot join: GroupCoordinator: h:2: refused");
        reach.joined();
        assert_eq!(shown(&reach), "Working");
    }

    #[test]
    fn repeated_rejoins_are_trouble_until_a_membership_lasts() {
        let mut reach = reach("t");
        let mut rejoin_for = |responses| {
            reach.on_session_timeout("timed out".to_owned());
            reach.on_assignment_lost();
            assert!(shown(&reach).ends_with(": timed out"));
            reach.joined();
            for tag in 0..responses {
                reach.on_probe_sent(tag, Instant::now());
                reach.on_probe_response(tag, &Ok(Vec::new()));
            }
            shown(&reach)
        };
        assert_eq!(rejoin_for(1), "Working");
        let trouble = "kafka group g: this member had to rejoin the group 2 times: timed out";
        assert_eq!([3, 4, 40, 1].map(rejoin_for), [trouble, "Working", "Working", "Working"]);
    }

    #[test]
    fn a_session_timeout_names_a_recent_connection_error() {
        let after = |responses| {
            let mut reach = reach("t");
            reach.joined();
            reach.on_disconnect("b:1 closed the connection");
            for tag in 0..responses {
                reach.on_probe_sent(tag, Instant::now());
                reach.on_probe_response(tag, &Ok(Vec::new()));
            }
            reach.on_session_timeout("timed out".to_owned());
            reach.on_assignment_lost();
            shown(&reach)
        };
        assert!(after(3).ends_with("timed out; last connection error: b:1 closed the connection"));
        assert!(after(4).ends_with(": timed out"));
    }

    #[test]
    fn a_slow_cooperative_handover_is_trouble_until_the_next_generation() {
        let mut reach = reach("t");
        reach.joined();
        reach.on_handover(7);
        let reported = [7, 7, 7, 7, 8].map(|generation| {
            reach.check_handover(|| generation);
            shown(&reach).contains("have no owner")
        });
        assert_eq!(reported, [false, false, false, true, false]);
    }

    #[test]
    fn a_timeout_is_no_trouble_if_a_quota_began_meanwhile() {
        let (mut reach, now, second) = (reach("t"), Instant::now(), Duration::from_secs(1));
        reach.joined();
        let is_working = [1, 2].map(|tag| {
            reach.on_probe_sent(tag, now);
            reach.on_throttle(9 * second, now);
            reach.on_probe_response(tag, &Err("Local: Timed out".to_owned()));
            shown(&reach) == "Working"
        });
        assert_eq!(is_working, [true, false]);
        assert_eq!([68, 69].map(|at| reach.throttle_delay(now + at * second).as_secs()), [18, 0]);
    }

    #[test]
    fn a_fetch_response_excuses_one_probe_and_no_reported_outage() {
        let mut reach = reach("t");
        reach.joined();
        let is_working = [true, false].map(|has_fetched| {
            reach.on_probe_sent(1, Instant::now());
            if has_fetched {
                reach.on_fetch_response();
            }
            reach.on_probe_response(1, &Err("Local: Timed out".to_owned()));
            shown(&reach) == "Working"
        });
        assert_eq!(is_working, [true, false]);
        reach.on_fetch_response();
        assert_eq!(shown(&reach), "Working");
        reach.on_client_error(Code::ALL_DOWN, "1/1 brokers are down");
        reach.on_fetch_response();
        assert_eq!(shown(&reach), "kafka group g: h:1: 1/1 brokers are down");
    }

    #[test]
    fn a_pattern_is_no_name() {
        assert_eq!(reach("^t.*").next_probe_topics(), ["__consumer_offsets"]);
        assert_eq!(reach("t").next_probe_topics(), ["t"]);
    }

    #[test]
    fn a_group_that_does_not_take_us_is_trouble_until_it_does() {
        let denied = RDKafkaRespErr::RD_KAFKA_RESP_ERR_GROUP_AUTHORIZATION_FAILED;
        let mut reach = reach("t");
        reach.on_client_error(Code::from(denied), "not authorized");
        assert_eq!(shown(&reach), "kafka group g: not authorized");
        reach.joined();
        assert_eq!(shown(&reach), "Working");
        reach.joining();
        assert_eq!(shown(&reach), "Joining");
    }
}
