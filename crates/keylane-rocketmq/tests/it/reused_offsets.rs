//! A broker loses messages or a topic is recreated, and producers refill the offsets before the
//! member's next pull.

use std::ops::Range;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use keylane::{Consumer, Outcome, StartFrom, listen};
use keylane_rocketmq::{Config, Outgoing, RocketMqSource};
use keylane_source::{Offset, QueueId, ResetCause, SeekTo, Source, SourceEvent, Watermark};

use crate::apache::Apache;
use crate::broker::frame::Frame;
use crate::broker::{Cluster, Put, What};
use crate::engine::{STOP, until};
use crate::member::{Member, at, cluster, commit, config, on_broker, queue, unsubscribed};
use crate::real::{Real, create_topic, is_before_5, is_deep, real, real_at};

const PULL: i32 = 11;
const EARLIEST_TIME: i32 = 32;
/// Longer than a member trusts its position without a response.
const SILENCE: Duration = Duration::from_millis(700);
const NEVER: Duration = Duration::from_secs(60);

/// Keeps the first `kept` offsets, and appends a message for each store time.
fn rewrite(cluster: &Cluster, kept: usize, times: Range<i64>, tag: &str) {
    on_broker(cluster, |a| {
        let log = &mut a.topics.get_mut("t").unwrap()[0];
        log.messages.truncate(kept);
        if kept == 0 {
            log.first = 0;
        }
        let put = |stored_ms: i64| Put { stored_ms, ..Put::new(stored_ms.to_string()) };
        log.messages.extend(times.map(|time| Some(put(time).with("TAGS", tag))));
    });
}

/// Returns a member whose long poll waits behind 20 messages, which it has read from `start` on.
fn waiting(cluster: &Cluster, config: Config, start: u64) -> Member {
    let mut member = Member::join(config.hold(NEVER));
    member.assigned(1);
    member.source.seek(queue("a", 0), SeekTo::Position(at(start)));
    member.until_so("it waits", |_| cluster.holds_pull("a", 0));
    member.events.clear();
    member
}

fn filled() -> Cluster {
    let cluster = cluster(1);
    rewrite(&cluster, 0, 1_000..1_020, "paid");
    cluster
}

/// Returns the reset that the member must report before it delivers any message.
fn reset_before_messages(member: &mut Member) -> ResetCause {
    member.until("reset", |event| match event {
        SourceEvent::Reset { cause, .. } => Some(cause.clone()),
        SourceEvent::Fetched(fetch) if !fetch.messages.is_empty() => {
            panic!("it continues at {}", fetch.messages[0].offset())
        }
        _ => None,
    })
}

#[track_caller]
fn assert_truncated(member: &mut Member, expected: u64) {
    let cause = reset_before_messages(member);
    assert!(matches!(cause, ResetCause::Truncated { to, .. } if to == at(expected)), "{cause:?}");
}

#[track_caller]
fn assert_recreated(cause: ResetCause) {
    assert!(matches!(cause, ResetCause::Recreated { begin: Offset::ZERO, .. }), "{cause:?}");
}

#[test]
fn a_recreation_that_refuses_no_pull_is_detected() {
    // The member has read all messages or none, and the broker tells the first store time or denies it.
    for (start, denials) in [(0, 0), (20, 0), (0, 1)] {
        let cluster = filled();
        let mut member = waiting(&cluster, config(&cluster), start);
        cluster.fault("a", EARLIEST_TIME, denials, What::Refuse(16));
        std::thread::sleep(SILENCE);
        rewrite(&cluster, 0, 2_000..2_030, "paid");
        assert_recreated(reset_before_messages(&mut member));
    }
}

#[test]
fn a_recreation_is_detected_after_all_old_messages_have_expired() {
    let cluster = filled();
    on_broker(&cluster, |a| a.topics.get_mut("t").unwrap()[0].trim(20));
    let mut member = waiting(&cluster, config(&cluster), 20);
    std::thread::sleep(SILENCE);
    rewrite(&cluster, 0, 2_000..2_030, "paid");
    assert_recreated(reset_before_messages(&mut member));
}

#[test]
fn a_recreation_under_a_paused_backlog_is_detected() {
    let cluster = cluster(1);
    rewrite(&cluster, 0, 1_000..6_000, "paid");
    let mut member = Member::reading(config(&cluster), &[queue("a", 0)]);
    while member.fetch().position < at(500) {}
    member.source.pause(queue("a", 0));
    let requests = || cluster.count("a", PULL);
    member.until_so("no pull is in flight", |member| {
        let before = requests();
        member.poll_for(SILENCE);
        requests() == before
    });
    std::thread::sleep(SILENCE);
    rewrite(&cluster, 0, 10_000..15_000, "paid");
    member.source.resume(queue("a", 0));
    assert_recreated(member.reset());
}

#[test]
fn a_refilled_tail_is_detected_after_a_lost_connection() {
    // The refill ends at the position, or beyond it.
    for (start, refill) in [(0, 2_000..2_005), (0, 2_000..2_010), (20, 2_000..2_010)] {
        let cluster = filled();
        let mut member = waiting(&cluster, config(&cluster), start);
        cluster.down("a");
        rewrite(&cluster, 15, refill, "paid");
        cluster.up("a");
        assert_truncated(&mut member, 15);
    }
}

#[test]
fn a_lost_tail_is_found_although_the_broker_serves_pulls_before_it_has_a_route() {
    let cluster = filled();
    let mut member = waiting(&cluster, config(&cluster), 0);
    cluster.down("a");
    rewrite(&cluster, 15, 2_000..2_010, "paid");
    on_broker(&cluster, |a| a.is_unregistered = true);
    let pulls = cluster.count("a", PULL);
    cluster.up("a");
    member.until_so("it has fetched its witness", |_| cluster.count("a", PULL) >= pulls + 2);
    let fetched = Instant::now();
    member.until_so("it has looked for the route", |_| fetched.elapsed() > SILENCE);
    on_broker(&cluster, |a| a.is_unregistered = false);
    assert_truncated(&mut member, 15);
}

#[test]
fn a_refilled_tail_that_the_filter_had_skipped_is_detected() {
    let cluster = cluster(1);
    rewrite(&cluster, 0, 1_000..1_020, "other");
    let mut member = waiting(&cluster, unsubscribed(&cluster).subscribe("t", "paid"), 0);
    cluster.down("a");
    rewrite(&cluster, 15, 2_000..2_010, "paid");
    cluster.up("a");
    assert_truncated(&mut member, 15);
}

#[test]
fn a_refilled_tail_is_detected_after_a_seek_to_the_committed_offset() {
    let cluster = filled();
    let mut member = waiting(&cluster, config(&cluster), 0);
    // The engine pauses a queue whose lock has expired, and seeks once it has the lock again.
    member.source.pause(queue("a", 0));
    cluster.down("a");
    rewrite(&cluster, 15, 2_000..2_010, "paid");
    cluster.up("a");
    member.queue_error();
    member.source.seek(queue("a", 0), SeekTo::Position(at(20)));
    member.source.resume(queue("a", 0));
    assert_truncated(&mut member, 15);
    member.source.seek(queue("a", 0), SeekTo::Position(at(15)));
    assert_eq!(member.read(10)[&queue("a", 0)][0], "2000");
}

#[test]
fn a_tail_that_is_not_refilled_yet_is_not_replayed_after_a_seek() {
    let cluster = filled();
    let mut member = waiting(&cluster, config(&cluster), 0);
    member.source.pause(queue("a", 0));
    cluster.down("a");
    rewrite(&cluster, 15, 2_000..2_002, "paid");
    cluster.up("a");
    member.source.seek(queue("a", 0), SeekTo::Position(at(20)));
    member.source.resume(queue("a", 0));
    let cause = reset_before_messages(&mut member);
    assert!(matches!(cause, ResetCause::PastEnd { resume, .. } if resume == at(15)), "{cause:?}");
}

#[test]
fn a_refilled_tail_is_detected_when_its_broker_returns_to_the_route() {
    let cluster = Cluster::start(&["a", "b"]);
    cluster.topic("a", "t", 1);
    cluster.topic("b", "t", 1);
    rewrite(&cluster, 0, 1_000..1_020, "paid");
    let config = config(&cluster).route_every(Duration::from_millis(50));
    let mut member = Member::reading(config, &[queue("a", 0)]);
    member.read(20);
    on_broker(&cluster, |a| a.is_unregistered = true);
    cluster.down("a");
    let revoked = member.revoking();
    member.source.release(revoked);
    member.events.clear();
    rewrite(&cluster, 15, 2_000..2_010, "paid");
    cluster.up("a");
    on_broker(&cluster, |a| a.is_unregistered = false);
    member.assigned(1);
    member.source.seek(revoked, SeekTo::Position(at(20)));
    assert_truncated(&mut member, 15);
}

#[test]
fn a_recreation_that_another_owner_has_handled_repeats_nothing() {
    let cluster = filled();
    let mut member = waiting(&cluster, config(&cluster), 0);
    let mut other = Member::join(config(&cluster).client_id("+first"));
    other.assigned(1);
    let revoked = member.revoking();
    member.source.release(revoked);
    std::thread::sleep(SILENCE);
    rewrite(&cluster, 0, 2_000..2_030, "paid");
    other.close().1.unwrap();
    member.assigned(1);
    member.source.seek(revoked, SeekTo::Position(at(29)));
    assert_eq!(member.read(1)[&revoked], ["2029"]);
}

#[test]
fn a_refilled_tail_is_replayed_from_the_start_if_the_search_is_denied() {
    let cluster = filled();
    let mut member = waiting(&cluster, config(&cluster), 0);
    cluster.fault("a", 29, 1, What::Refuse(16));
    cluster.down("a");
    rewrite(&cluster, 15, 2_000..2_010, "paid");
    cluster.up("a");
    assert_truncated(&mut member, 0);
}

#[test]
fn an_intact_queue_repeats_nothing() {
    for (start, expired) in [(0, 0), (20, 0), (0, 20)] {
        let cluster = filled();
        let mut member = waiting(&cluster, config(&cluster), start);
        let mut append = |time: i64| {
            cluster.put("a", "t", 0, Put { stored_ms: time, ..Put::new(time.to_string()) });
            assert_eq!(member.read(1)[&queue("a", 0)], [time.to_string()]);
        };
        on_broker(&cluster, |a| a.topics.get_mut("t").unwrap()[0].trim(expired));
        cluster.down("a");
        cluster.up("a");
        append(2_000);
        let pulls = cluster.count("a", PULL);
        std::thread::sleep(SILENCE);
        append(3_000);
        assert!(cluster.count("a", PULL) <= pulls + 2, "no message is downloaded twice");
        member.source.commit(commit(queue("a", 0), 22, 1));
        member.commit_result().1.unwrap();
        assert_eq!(
            cluster.count("a", EARLIEST_TIME) > 0,
            expired == 0,
            "only a young queue is checked"
        );
        member.none("reset", |event| matches!(event, SourceEvent::Reset { .. }));
    }
}

#[test]
fn a_live_message_is_delivered_before_its_queue_is_checked() {
    let cluster = filled();
    let mut member = waiting(&cluster, config(&cluster), 0);
    cluster.fault("a", EARLIEST_TIME, 1, What::Ignore);
    std::thread::sleep(SILENCE);
    cluster.put("a", "t", 0, Put { stored_ms: 3_000, ..Put::new("live") });
    assert_eq!(member.read(1)[&queue("a", 0)], ["live"]);
    member.source.commit(commit(queue("a", 0), 21, 1));
    member.until_so("the check has begun", |_| cluster.count("a", EARLIEST_TIME) == 1);
    member.none("commit result", |event| matches!(event, SourceEvent::CommitResult { .. }));
    assert_ne!(cluster.committed("a", "g", "t", 0), Some(21));
}

#[test]
fn a_recreation_behind_a_delivered_message_is_detected_before_its_commit() {
    let cluster = filled();
    let mut member = waiting(&cluster, config(&cluster), 0);
    cluster.fault("a", EARLIEST_TIME, 1, What::Slow(SILENCE));
    std::thread::sleep(SILENCE);
    rewrite(&cluster, 0, 2_000..2_021, "paid");
    assert_eq!(member.read(1)[&queue("a", 0)], ["2020"]);
    member.source.commit(commit(queue("a", 0), 21, 1));
    cluster.put("a", "t", 0, Put { stored_ms: 2_021, ..Put::new("2021") });
    assert_recreated(reset_before_messages(&mut member));
    assert!(member.commit_result().1.is_err());
    assert_ne!(cluster.committed("a", "g", "t", 0), Some(21));
}

/// A consumer of a real broker's queue, and the numbers that it has handled.
struct Run<'a> {
    real: &'a Real,
    queue: QueueId,
    consumer: Consumer,
    handled: Arc<Mutex<Vec<u32>>>,
}

impl<'a> Run<'a> {
    fn start(real: &'a Real, config: Config) -> Self {
        let handled = Arc::new(Mutex::new(Vec::new()));
        let seen = Arc::clone(&handled);
        let listener = listen::each(move |message, _| {
            seen.lock().unwrap().push(str::from_utf8(message.payload().unwrap())?.parse()?);
            Ok(Outcome::Done)
        });
        let builder = Consumer::builder(RocketMqSource::new(config).unwrap());
        let builder = builder.start_from(StartFrom::Earliest);
        let consumer = builder.commit_interval(Duration::from_millis(50)).start(listener).unwrap();
        Self { real, queue: real.route.readable()[0], consumer, handled }
    }

    /// Asserts that exactly these messages are handled next.
    #[track_caller]
    fn handles(&self, numbers: Range<u32>) {
        self.expect(numbers, 0..0);
    }

    /// Like [`handles`](Self::handles), for a recreated topic. If a long poll returns exactly one of
    /// its messages, that one is also delivered before the replay.
    #[track_caller]
    fn replays(&self, numbers: Range<u32>) {
        self.expect(numbers.clone(), numbers);
    }

    /// Asserts that these messages are handled next, after at most one of the `extra` ones.
    #[track_caller]
    fn expect(&self, numbers: Range<u32>, extra: Range<u32>) {
        until("the last message is handled", || match self.handled.lock().unwrap().last() {
            Some(last) if last + 1 == numbers.end => Ok(()),
            other => Err(format!("{other:?}")),
        });
        let end = self.real.client.max_offset(self.queue).unwrap();
        until("the end is committed", || {
            match self.real.client.committed(&self.real.group, self.queue) {
                Ok(Some(committed)) if committed.get() == end.get() => Ok(()),
                other => Err(format!("{other:?}")),
            }
        });
        let mut handled = std::mem::take(&mut *self.handled.lock().unwrap());
        if handled.len() == numbers.len() + 1 && extra.contains(&handled[0]) {
            handled.remove(0);
        }
        assert_eq!(handled, Vec::from_iter(numbers));
    }
}

fn send(real: &Real, numbers: Range<u32>) {
    let messages: Vec<_> = numbers.map(|number| Outgoing::new(number.to_string())).collect();
    real.send(real.route.readable()[0], &messages);
}

fn recreate(real: &Real, gap: Duration) {
    // Without a timer wheel, version 5 reports an error after it has deleted the topic.
    real.ask(&Frame::request(215).with("topic", &real.topic));
    std::thread::sleep(gap);
    create_topic(&real.client, &real.topic, 1);
}

#[test]
#[ignore = "needs KEYLANE_ROCKETMQ"]
fn real_broker_recreates_a_topic_without_refusing_a_pull() {
    let real = real(1);
    send(&real, 0..20);
    let run = Run::start(&real, real.config().hold(NEVER).check_every(NEVER));
    run.handles(0..20);
    std::thread::sleep(SILENCE);
    send(&real, 20..21);
    run.handles(20..21);
    std::thread::sleep(SILENCE);
    recreate(&real, Duration::ZERO);
    send(&real, 100..130);
    run.replays(100..130);
    run.consumer.stop(STOP).unwrap();
}

fn recreate_with_defaults(real: &Real, gap: Duration) {
    send(real, 0..20);
    let run = Run::start(real, real.config());
    run.handles(0..20);
    recreate(real, gap);
    send(real, 100..130);
    run.replays(100..130);
    run.consumer.stop(STOP).unwrap();
}

#[test]
#[ignore = "needs KEYLANE_ROCKETMQ"]
fn real_broker_recreates_a_topic_within_two_seconds() {
    let real = real(1);
    recreate_with_defaults(&real, Duration::from_secs(2));
}

#[test]
#[ignore = "needs KEYLANE_ROCKETMQ"]
fn real_broker_recreates_a_topic_after_40_seconds() {
    let name = "real_broker_recreates_a_topic_after_40_seconds";
    let Some(real) = is_deep(name).then(|| real(1)) else { return };
    recreate_with_defaults(&real, Duration::from_secs(40));
}

#[test]
#[ignore = "needs KEYLANE_ROCKETMQ"]
fn real_broker_loses_messages_in_a_crash() {
    let name = "real_broker_loses_messages_in_a_crash";
    _ = env_logger::try_init();
    let apache = is_deep(name).then(|| Apache::with_settings(name, ""));
    let Some(mut apache) = apache else { return };
    let [refilled, short] = [(); 2].map(|()| real_at(apache.address(), 1));
    // The locks expire during each restart, and no check sees a queue before it is refilled.
    let config = |real: &Real| real.config().lock_lease(Duration::from_secs(3));
    let runs =
        [&refilled, &short].map(|real| Run::start(real, config(real).check_every(10 * NEVER)));
    let exchange = |apache: &Apache, numbers: Range<u32>| {
        for run in &runs {
            send(run.real, numbers.clone());
            run.handles(numbers.clone());
            apache.until_flushed(&run.real.topic, &run.real.group, numbers.end);
        }
    };
    exchange(&apache, 0..100);
    apache.kill();
    apache.restart();
    exchange(&apache, 100..110);

    apache.snapshot();
    exchange(&apache, 110..210);
    for run in &runs {
        run.consumer.pause_queue(run.queue).unwrap();
    }
    apache.crash_to_snapshot();
    for (run, numbers) in runs.iter().zip([1_000..1_150, 1_000..1_050]) {
        send(run.real, numbers.clone());
        run.consumer.resume_queue(run.queue).unwrap();
        // A 4.9 broker finds the message nearest in time, which can be the last one that it kept.
        run.expect(numbers, if is_before_5() { 109..110 } else { 0..0 });
    }
}

#[test]
#[ignore = "needs KEYLANE_ROCKETMQ"]
fn real_broker_replays_an_intact_queue_from_an_offset_past_its_end() {
    let real = real(1);
    send(&real, 0..1_000);
    real.configure_group(&serde_json::json!({"groupName": real.group}));
    let queue = real.route.readable()[0];
    real.client.commit(&real.group, queue, Watermark::new(1_005).unwrap()).unwrap();
    Run::start(&real, real.config()).handles(0..1_000);
}
