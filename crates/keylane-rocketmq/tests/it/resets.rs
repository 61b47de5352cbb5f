//! Offsets that an operator resets, or that lie past the end of their queue.

use std::ops::Range;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use keylane::{Consumer, OutOfRange, Outcome, listen};
use keylane_rocketmq::RocketMqSource;
use keylane_source::{Message, ResetCause, SeekTo, Source, SourceEvent};
use serde_json::json;

use crate::broker::{Cluster, Put, What};
use crate::engine::until;
use crate::member::{Member, at, cluster, commit, config, on_broker, queue, unsubscribed};

const V4: &str = "V4_9_7";
const V5: &str = "V5_5_1";

fn key() -> (String, String, i32) {
    ("g".into(), "t".into(), 0)
}

/// Keeps the first `kept` messages, and appends one for each store timestamp.
fn rewrite(cluster: &Cluster, kept: usize, times: Range<i64>) {
    on_broker(cluster, |a| {
        let messages = &mut a.topics.get_mut("t").unwrap()[0].messages;
        messages.truncate(kept);
        messages.extend(times.map(|stored_ms| Some(Put { stored_ms, ..Put::new("x") })));
    });
}

/// Returns a member whose long poll waits at offset 5.
fn waiting() -> (Cluster, Member) {
    let cluster = cluster(1);
    rewrite(&cluster, 0, 0..5);
    let config = config(&cluster).hold(Duration::from_secs(60));
    let mut member = Member::reading(config, &[queue("a", 0)]);
    member.read(5);
    member.until_so("it waits", |_| cluster.holds_pull("a", 0));
    (cluster, member)
}

fn reset_under_traffic(cluster: &Cluster, to: i64) {
    on_broker(cluster, |a| a.resets.insert(key(), to));
    cluster.put("a", "t", 0, Put::new("x"));
}

#[test]
fn a_reset_that_a_superseded_pull_receives_is_followed() {
    let (cluster, mut member) = waiting();
    member.source.pause(queue("a", 0));
    member.source.seek(queue("a", 0), SeekTo::Position(at(1)));
    reset_under_traffic(&cluster, 3);
    assert!(matches!(member.reset(), ResetCause::Moved { to, .. } if to == at(3)));
}

/// Returns a member whose long polls wait at the end of 50 queues.
fn idle(check_every: Duration) -> (Cluster, Member) {
    let cluster = cluster(50);
    let config = config(&cluster).hold(Duration::from_secs(60)).check_every(check_every);
    let mut member = Member::reading(config, &Vec::from_iter((0..50).map(|n| queue("a", n))));
    member.until_so("they wait", |_| (0..50).all(|index| cluster.holds_pull("a", index)));
    (cluster, member)
}

#[test]
fn one_idle_queue_checks_for_all_and_its_reset_has_the_others_checked() {
    // The other queues' own checks come after a minute, which is later than a wait may last.
    let (cluster, mut member) = idle(Duration::from_secs(6));
    let pulls = cluster.count("a", 11);
    member.until_so("a check", |_| cluster.count("a", 11) > pulls);
    member.poll_for(Duration::from_millis(500));
    assert_eq!(cluster.count("a", 11), pulls + 1);
    on_broker(&cluster, |a| a.resets.extend((0..50).map(|n| (("g".into(), "t".into(), n), 0))));
    // One wait for all: each reset also makes another queue check in the reset one's place.
    let is_reset = |event: &&SourceEvent| matches!(event, SourceEvent::Reset { .. });
    member.until_so("all are reset", |member| member.events.iter().filter(is_reset).count() == 50);
    for _ in 0..50 {
        assert!(matches!(member.reset(), ResetCause::Moved { to, .. } if to == at(0)));
    }
}

#[test]
fn a_reset_of_any_single_idle_queue_is_followed() {
    let (cluster, mut member) = idle(Duration::from_millis(50));
    for index in [0, 17, 49] {
        on_broker(&cluster, |a| a.resets.insert(("g".into(), "t".into(), index), 0));
        assert!(matches!(member.reset(), ResetCause::Moved { to, .. } if to == at(0)));
    }
}

#[test]
fn a_reset_whose_response_is_lost_is_not_overwritten() {
    for (to, has_committed) in [(1, true), (40, true), (1, false)] {
        let cluster = cluster(1);
        rewrite(&cluster, 0, 0..50);
        on_broker(&cluster, |a| a.offsets.insert(key(), 2));
        let config = config(&cluster).call_timeout(Duration::from_secs(1));
        let mut member = Member::join(config.check_every(Duration::from_millis(50)));
        member.assigned(1);
        if has_committed {
            member.source.commit(commit(queue("a", 0), 3, 1));
            member.commit_result().1.unwrap();
        }
        on_broker(&cluster, |a| a.resets.insert(key(), to));
        cluster.fault("a", 11, 1, What::LoseResponse);
        member.source.seek(queue("a", 0), SeekTo::Position(at(3)));
        member.fetch();
        member.source.commit(commit(queue("a", 0), 9, 2));
        member.commit_result().1.unwrap_err();
        assert!(
            matches!(member.reset(), ResetCause::Moved { to: found, .. } if found.to_i64() == to)
        );
        assert_eq!(cluster.committed("a", "g", "t", 0), Some(to));
    }
}

#[test]
fn an_offset_that_a_restarted_broker_has_forgotten_is_no_reset() {
    let (cluster, mut member) = waiting();
    member.source.commit(commit(queue("a", 0), 3, 1));
    member.commit_result().1.unwrap();
    cluster.down("a");
    member.queue_error();
    on_broker(&cluster, |a| a.offsets.insert(key(), 1));
    cluster.up("a");
    cluster.put("a", "t", 0, Put::new("x"));
    member.until_so("it is back", |member| member.status() == "working");
    member.source.commit(commit(queue("a", 0), 5, 2));
    member.commit_result().1.unwrap();
    assert_eq!(cluster.committed("a", "g", "t", 0), Some(5));
}

#[test]
fn the_last_commit_of_a_revoked_queue_does_not_undo_a_reset() {
    let (cluster, mut member) = waiting();
    let mut next = Member::join(config(&cluster).client_id("+first"));
    next.assigned(1);
    member.revoking();
    reset_under_traffic(&cluster, 3);
    member.reset();
    member.source.commit(commit(queue("a", 0), 5, 1));
    member.commit_result().1.unwrap_err();
    assert_eq!(cluster.committed("a", "g", "t", 0), Some(3));
}

#[test]
fn a_reset_wins_over_a_position_that_is_out_of_range() {
    let cluster = cluster(1);
    rewrite(&cluster, 0, 0..5);
    let mut member = Member::join(config(&cluster));
    member.assigned(1);
    on_broker(&cluster, |a| a.resets.insert(key(), 3));
    member.source.seek(queue("a", 0), SeekTo::Position(at(99)));
    assert!(matches!(member.reset(), ResetCause::Moved { to, .. } if to == at(3)));
}

/// A consumer on 500 messages, stored at the times 1,000 to 1,499.
struct Run {
    _consumer: Consumer,
    cluster: Cluster,
    times: Arc<Mutex<Vec<i64>>>,
}

impl Run {
    fn start(stored: i64, version: &str, booted_ms: i64, policy: Option<OutOfRange>) -> Self {
        let cluster = cluster(1);
        rewrite(&cluster, 0, 1_000..1_500);
        Self::on(cluster, stored, version, booted_ms, policy)
    }

    fn on(
        cluster: Cluster,
        stored: i64,
        version: &str,
        booted_ms: i64,
        policy: Option<OutOfRange>,
    ) -> Self {
        on_broker(&cluster, |a| {
            a.offsets.insert(key(), stored);
            let booted = booted_ms.to_string();
            a.runtime = Some(json!({"brokerVersionDesc": version, "bootTimestamp": booted}));
        });
        let source = RocketMqSource::new(config(&cluster)).unwrap();
        let mut builder = Consumer::builder(source).commit_interval(Duration::from_millis(20));
        if let Some(policy) = policy {
            builder = builder.out_of_range(policy);
        }
        let times = Arc::new(Mutex::new(Vec::new()));
        let seen = Arc::clone(&times);
        let consumer = builder.start(listen::each(move |message: &Message, _| {
            seen.lock().unwrap().extend(message.timestamp_ms());
            Ok(Outcome::Done)
        }));
        Self { _consumer: consumer.unwrap(), cluster, times }
    }

    /// Asserts which messages were delivered by the time `end` is committed.
    #[track_caller]
    fn delivers(&self, times: Range<i64>, end: i64) {
        until("the end is committed", || match self.cluster.committed("a", "g", "t", 0) {
            Some(offset) if offset == end && self.cluster.holds_pull("a", 0) => Ok(()),
            other => Err(format!("{other:?}")),
        });
        let delivered = std::mem::take(&mut *self.times.lock().unwrap());
        assert_eq!(delivered, times.collect::<Vec<_>>());
    }
}

#[test]
fn a_stored_offset_just_past_the_end_replays_if_no_crash_explains_it() {
    Run::start(501, V5, 0, None).delivers(1_000..1_500, 500);
}

#[test]
fn after_a_restart_only_messages_stored_since_are_replayed() {
    Run::start(501, V5, 1_490, None).delivers(1_490..1_500, 500);
    Run::start(501, V5, 2_000, None).delivers(0..0, 500);
}

#[test]
fn a_stored_offset_past_the_end_replays_without_evidence() {
    Run::start(600, V5, 2_000, None).delivers(1_000..1_500, 500);
    Run::start(501, V4, 2_000, None).delivers(1_000..1_500, 500);
}

#[test]
fn a_queue_that_two_masters_wrote_is_replayed() {
    let cluster = cluster(1);
    rewrite(&cluster, 0, 1_000..1_499);
    cluster.put("a", "t", 0, Put { stored_ms: 1_499, replica: 1, ..Put::new("x") });
    Run::on(cluster, 501, V5, 2_000, None).delivers(1_000..1_500, 500);
}

#[test]
fn a_transient_error_causes_no_replay() {
    let cluster = cluster(1);
    rewrite(&cluster, 0, 1_000..1_500);
    cluster.fault("a", 28, 1, What::HangUp);
    Run::on(cluster, 501, V5, 2_000, None).delivers(0..0, 500);
}

#[test]
fn a_broker_that_has_no_statistics_yet_causes_no_replay() {
    let cluster = cluster(1);
    rewrite(&cluster, 0, 1_000..1_500);
    cluster.fault("a", 28, 2, What::Refuse(1));
    cluster.fault("a", 28, 1, What::Refuse(2));
    Run::on(cluster, 501, V5, 2_000, None).delivers(0..0, 500);
}

#[test]
fn an_explicit_out_of_range_policy_wins() {
    Run::start(501, V5, 2_000, Some(OutOfRange::Earliest)).delivers(1_000..1_500, 500);
}

#[test]
fn a_truncated_queue_resumes_at_its_first_new_message() {
    let run = Run::start(0, V4, 0, None);
    run.delivers(1_000..1_500, 500);
    rewrite(&run.cluster, 400, 2_000..2_010);
    run.delivers(2_000..2_010, 410);
}

#[test]
fn a_new_master_whose_clock_is_behind_loses_nothing() {
    let run = Run::start(0, V5, 0, None);
    run.delivers(1_000..1_500, 500);
    on_broker(&run.cluster, |a| {
        let log = &mut a.topics.get_mut("t").unwrap()[0];
        log.messages.truncate(400);
        log.put(Put { stored_ms: 1_400, replica: 1, ..Put::new("new") });
    });
    run.delivers(1_000..1_401, 401);
}

#[test]
fn a_recreated_shorter_topic_loses_nothing() {
    for stored in [0, 500] {
        let run = Run::start(stored, V5, 0, None);
        run.delivers(1_000 + stored..1_500, 500);
        rewrite(&run.cluster, 0, 2_000..2_499);
        run.delivers(2_000..2_499, 499);
    }
}

#[test]
fn a_failed_commit_that_is_applied_after_a_newer_one_is_repaired() {
    let (cluster, mut member) = waiting();
    cluster.fault("a", 15, 1, What::Refuse(1));
    member.source.commit(commit(queue("a", 0), 1, 1));
    member.commit_result().1.unwrap_err();
    member.source.commit(commit(queue("a", 0), 5, 2));
    member.commit_result().1.unwrap();
    on_broker(&cluster, |a| a.offsets.insert(key(), 1));
    member.source.commit(commit(queue("a", 0), 5, 3));
    member.commit_result().1.unwrap();
    assert_eq!(cluster.committed("a", "g", "t", 0), Some(5));
}

/// A broker computes the group's lag metrics from the filter and the offset of its last pull.
#[test]
fn checks_of_a_paused_backlog_send_only_the_users_filter_and_position() {
    // Only a pull reveals the second reset, which is to the committed offset.
    for (filter, to) in [("*", 40), ("paid", 0)] {
        let cluster = cluster(1);
        (0..50).for_each(|_| _ = cluster.put("a", "t", 0, Put::new("x").with("TAGS", "paid")));
        on_broker(&cluster, |a| a.offsets.insert(key(), 0));
        let config = unsubscribed(&cluster).subscribe("t", filter).pull_messages(1);
        let config = config.check_every(Duration::from_millis(50));
        let mut member = Member::reading(config, &[queue("a", 0)]);
        member.fetch();
        member.source.pause(queue("a", 0));
        let requests = || cluster.count("a", 11) + cluster.count("a", 14);
        let before = requests();
        member.until_so("it has checked", |_| requests() > before + 6);
        on_broker(&cluster, |a| a.resets.insert(key(), to));
        assert!(
            matches!(member.reset(), ResetCause::Moved { to: found, .. } if found.to_i64() == to)
        );
        let seen = cluster.state().seen.clone();
        for (_, _, pull) in seen.iter().filter(|it| it.2.contains_key("subscription")) {
            assert_eq!(pull["subscription"], filter);
            assert!(pull["queueOffset"].parse::<u64>().unwrap() < 10, "{pull:?}");
        }
    }
}
