//! Tests one queue in isolation: feeds it events and the time, and checks its requests to the
//! source.

use std::sync::Arc;
use std::time::{Duration, Instant};

use keylane_source::{
    Commit, CommitTag, DefaultOrder, EndOffset, Fetch, FetchLimits, LockReply, LockTag, Message,
    MessageTracer, Offset, Output, OutputSink, Position, QueueInfo, QueueLocks, ResetCause, Source,
    SourceInfo, SourceStatus, SourceWaker, Traffic, Transactions,
};

use super::*;
use crate::config::{Config, OrderBy};
use crate::config::{OutOfRange, Setting};
use crate::listener::{IntoListener, listen};
use crate::outcome::Outcome;
use crate::pipeline::execute::shards::Shards;
use crate::pipeline::pull::backpressure::Backpressure;
use crate::pipeline::pull::commit::format::by_key::ByKey;
use crate::pipeline::pull::numbers::{Counters, Numbers};
use crate::pipeline::route::order::Order;
use crate::pipeline::route::router::Router;
use crate::pipeline::shard::latencies;
use crate::pipeline::shared::Shared;
use crate::pipeline::shared::outputs::Cause;
use crate::time::Clock;

const SECOND: Duration = Duration::from_secs(1);

/// A source that records the requests that it receives.
#[derive(Default)]
struct Asked {
    said: Vec<String>,
    has_locks: bool,
    has_transactions: bool,
    commit_bytes_max: Option<usize>,
    metadata_max: usize,
    last_commit: Option<Commit>,
    last_lock: Option<LockTag>,
}

impl Source for Asked {
    fn prepare(&mut self, _: &keylane_source::Preparation) {}

    fn poll(
        &mut self,
        _: FetchLimits,
        _: Duration,
        _: &mut Vec<SourceEvent>,
    ) -> Result<(), SourceError> {
        Ok(())
    }

    fn seek(&mut self, _: QueueId, to: SeekTo) {
        self.said.push(format!("seek {to:?}"));
    }

    fn pause(&mut self, _: QueueId) {
        self.said.push("pause".to_owned());
    }

    fn resume(&mut self, _: QueueId) {
        self.said.push("resume".to_owned());
    }

    fn commit(&mut self, commit: Commit) {
        self.said.push(format!("commit {}", commit.watermark));
        self.last_commit = Some(commit);
    }

    fn look_up_committed(&mut self, _: QueueId) {
        self.said.push("look up".to_owned());
    }

    fn settle_start(&mut self, _: QueueId, start: SeekTo) {
        self.said.push(format!("settle {start:?}"));
    }

    fn release(&mut self, _: QueueId) {
        self.said.push("release".to_owned());
    }

    fn locks(&mut self) -> Option<&mut dyn QueueLocks> {
        self.has_locks.then_some(self as &mut dyn QueueLocks)
    }

    fn transactions(&mut self) -> Option<&mut dyn Transactions> {
        self.has_transactions.then_some(self as &mut dyn Transactions)
    }

    fn waker(&self) -> SourceWaker {
        SourceWaker::noop()
    }

    fn close(&mut self, _: Duration, _: &mut Vec<SourceEvent>) -> Result<(), SourceError> {
        Ok(())
    }

    fn info(&self) -> SourceInfo {
        let mut info = SourceInfo::default();
        info.metadata_max = self.metadata_max;
        info
    }

    fn queue_info(&self, _: QueueId) -> QueueInfo {
        QueueInfo::default()
    }

    fn default_order(&self) -> Option<Arc<dyn DefaultOrder>> {
        None
    }

    fn confirm_end(&mut self) -> Result<bool, SourceError> {
        Ok(true)
    }

    fn status(&self) -> SourceStatus {
        SourceStatus::Working
    }

    fn revoke_time(&mut self, wanted: Duration) -> Duration {
        wanted
    }

    fn traffic(&self) -> Traffic {
        Traffic::default()
    }

    fn output_sink(&mut self) -> Option<&mut dyn OutputSink> {
        None
    }

    fn tracer(&self) -> Option<Arc<dyn MessageTracer>> {
        None
    }
}

impl QueueLocks for Asked {
    fn lease(&self) -> Duration {
        30 * SECOND
    }

    fn acquire(&mut self, _: &[QueueId], tag: LockTag) {
        self.last_lock = Some(tag);
    }

    fn release(&mut self, _: &[QueueId]) {
        self.said.push("unlock".to_owned());
    }
}

impl Transactions for Asked {
    fn output_max(&self) -> usize {
        1 << 20
    }

    fn commit_bytes_max(&mut self) -> usize {
        self.commit_bytes_max.unwrap_or(usize::MAX)
    }

    fn commit(&mut self, commit: Commit, outputs: Vec<Output>) {
        let keys = outputs.iter().filter_map(Output::key).map(String::from_utf8_lossy);
        let keys = keys.collect::<Vec<_>>().join(" ");
        self.said.push(format!("commit {} with {keys}", commit.watermark));
        self.last_commit = Some(commit);
    }
}

/// One queue, with the parts of the source loop that it needs.
struct Rig {
    queue: Queue,
    source: Asked,
    config: Config,
    shared: Arc<Shared>,
    backpressure: Backpressure,
    order: Order,
    router: Router,
    shards: Shards,
    numbers: Numbers,
    counters: Counters,
    now: Instant,
}

impl Rig {
    fn new(config: Config, has_locks: bool) -> Self {
        let config = Config {
            shards: 1,
            in_flight_max: Setting::Default(100),
            in_flight_bytes_max: 1 << 20,
            ..config
        };
        let listener = listen::each(|_: &Message, _| Ok(Outcome::Done));
        let factory = listener.into_factory().expect("no executor is needed");
        let flow = factory.flow_control(&config, &SourceWaker::noop());
        let backpressure = Backpressure::new(&config, &factory, &flow, Clock.now());
        Self {
            queue: Queue::new(QueueId::new("queue", 0), 0),
            source: Asked { has_locks, ..Asked::default() },
            shared: Arc::new(Shared::new(Clock, SourceWaker::noop(), None, None, SECOND)),
            backpressure,
            order: Order::new(&Arc::new(config.clone()), None, false, &factory, &flow),
            router: Router::new([], 1),
            shards: Shards::new(std::iter::empty()),
            numbers: Numbers::new(1),
            counters: Counters::default(),
            now: Clock.now(),
            config,
        }
    }

    /// Runs `change` as one step of the source thread, and returns the requests that the source
    /// received.
    fn step(&mut self, change: impl FnOnce(&mut Queue, &mut StepContext<'_>)) -> Vec<String> {
        self.numbers.step += 1;
        let mut cx = StepContext {
            source: &mut self.source,
            now: self.now,
            config: &self.config,
            shared: &self.shared,
            backpressure: &mut self.backpressure,
            order: &mut self.order,
            keys: &mut crate::pipeline::pull::key_watch::KeyWatch::new(&self.config),
            pace: None,
            router: &mut self.router,
            shards: &mut self.shards,
            numbers: &mut self.numbers,
            counters: &mut self.counters,
            commit_us: &mut latencies(),
            is_stopping: false,
        };
        change(&mut self.queue, &mut cx);
        std::mem::take(&mut self.source.said)
    }

    fn handle(&mut self, event: SourceEvent) -> Vec<String> {
        self.step(|queue, cx| queue.handle(event, cx))
    }

    /// Advances the clock by `time`, and ticks the queue.
    fn tick(&mut self, time: Duration) -> Vec<String> {
        self.now += time;
        self.step(|queue, cx| {
            if queue.tick(cx) {
                queue.lock.record_request(LockTag(7), 30 * SECOND, cx.now);
            }
        })
    }

    fn assign(&mut self, committed: Committed) -> Vec<String> {
        self.step(|queue, cx| queue.handle_assignment(committed, cx))
    }

    /// Adds an output of `bytes` for the message at `offset`, as a listener would.
    fn produce(&self, offset: u64, bytes: usize) {
        let output = Output::to("out").with_key(offset.to_string()).with_payload(vec![0; bytes]);
        let offset = Offset::new(offset).expect("it is small");
        let reading = self.queue.reading().expect("it is read");
        let cause = Cause { offset, key: 0, size: 0 };
        reading.epoch.outputs.keep(cause, vec![output]).expect("it is small enough");
    }

    /// Delivers an empty fetch, which advances the read position to `position`.
    fn fetch(&mut self, position: u64) -> Vec<String> {
        let position = Position::new(position).expect("it is small");
        let (queue, messages, end) = (self.queue.id, Vec::new(), EndOffset::At(position));
        self.handle(SourceEvent::Fetched(Fetch::new(queue, messages, position, end)))
    }
}

fn watermark(n: u64) -> Watermark {
    Watermark::new(n).expect("it is small")
}

fn lock(queue: QueueId, tag: Option<LockTag>, reply: LockReply) -> SourceEvent {
    SourceEvent::lock(queue, tag, reply)
}

#[test]
fn a_queue_is_read_from_its_committed_offset_and_released_once_its_commit_is_stored() {
    let mut rig = Rig::new(Config::default(), false);
    assert_eq!(
        rig.assign(Committed::at(watermark(7))),
        ["seek Position(Position(7))", "resume"],
        "it begins at once"
    );
    assert!(rig.fetch(9).is_empty());
    let queue = rig.queue.id;
    assert_eq!(rig.handle(SourceEvent::revoking(queue)), ["pause"]);
    assert_eq!(rig.tick(Duration::ZERO), ["commit 9"], "nothing runs");
    assert!(rig.tick(SECOND).is_empty(), "the commit is not answered");
    let commit = rig.source.last_commit.take().expect("it was sent");
    assert_eq!(commit.tag, CommitTag(1));
    rig.step(|queue, cx| queue.handle_commit_result(&commit, Ok(()), cx));
    assert_eq!(rig.tick(Duration::ZERO), ["release"]);
    assert!(rig.queue.state.is_gone());
}

#[test]
fn a_failed_look_up_is_repeated_and_never_taken_for_none() {
    let mut rig = Rig::new(Config::default(), false);
    let failed = || Committed::Failed(SourceError::retryable("away"));
    assert!(rig.assign(failed()).is_empty());
    assert!(rig.tick(Duration::ZERO).is_empty(), "after a back-off");
    let due = rig.queue.next_due().expect("it asks again");
    assert_eq!(rig.tick(due - rig.now), ["look up"]);
    let queue = rig.queue.id;
    let asked = rig.handle(SourceEvent::looked_up(queue, Committed::None));
    assert_eq!(asked, ["seek Earliest", "resume"]);
}

#[test]
fn where_nothing_is_committed_the_source_settles_where_the_group_begins() {
    let config = Config { start_from: Some(crate::StartFrom::Latest), ..Config::default() };
    let mut rig = Rig::new(config, false);
    assert_eq!(rig.assign(Committed::None), ["settle Latest"]);
    let queue = rig.queue.id;
    let looked_up = |committed| SourceEvent::looked_up(queue, committed);
    assert!(rig.handle(looked_up(Committed::None)).is_empty(), "it was not settled");
    let due = rig.queue.next_due().expect("it asks again");
    assert_eq!(rig.tick(due - rig.now), ["look up"]);
    let asked = rig.handle(looked_up(Committed::at(watermark(40))));
    assert_eq!(asked, ["seek Position(Position(40))", "resume"]);
}

#[test]
fn a_queue_is_looked_up_under_its_lock_and_starts_again_when_that_is_lost() {
    let mut rig = Rig::new(Config::default(), true);
    let queue = rig.queue.id;
    assert!(rig.assign(Committed::at(watermark(7))).is_empty(), "it may be moved before");
    rig.tick(Duration::ZERO);
    let held = || lock(queue, Some(LockTag(7)), LockReply::Held);
    assert_eq!(rig.handle(held()), ["look up"]);
    let committed = Committed::at(watermark(8));
    let asked = rig.handle(SourceEvent::looked_up(queue, committed));
    assert_eq!(asked, ["seek Position(Position(8))", "resume"]);
    assert_eq!(rig.handle(lock(queue, None, LockReply::Lost)), ["pause"]);
    assert!(rig.fetch(20).is_empty(), "what comes now is not read");
    rig.tick(Duration::ZERO);
    assert_eq!(rig.handle(held()), ["look up"]);
}

#[test]
fn a_lock_that_is_not_renewed_in_time_is_lost() {
    let mut rig = Rig::new(Config::default(), true);
    let queue = rig.queue.id;
    rig.assign(Committed::None);
    rig.tick(Duration::ZERO);
    rig.handle(lock(queue, Some(LockTag(7)), LockReply::Held));
    rig.handle(SourceEvent::looked_up(queue, Committed::None));
    assert!(rig.tick(29 * SECOND).is_empty(), "it is renewed, and held");
    assert_eq!(rig.tick(SECOND), ["pause"], "nothing has answered");
}

#[test]
fn what_was_reported_before_a_seek_does_not_belong_to_the_new_epoch() {
    let mut rig = Rig::new(Config::default(), false);
    let queue = rig.queue.id;
    let at = |n| Position::new(n).expect("it is small");
    let messages = vec![Message::new(queue, Offset::new(3).expect("it is small"))];
    let fetch = Fetch::new(queue, messages, at(4), EndOffset::Unknown);
    let out_of_range = ResetCause::out_of_range(at(3), at(50), at(60));
    rig.assign(Committed::at(watermark(3)));
    let asked = rig.step(|queue, cx| {
        queue.handle_assignment(Committed::at(watermark(7)), cx);
        queue.handle(SourceEvent::Fetched(fetch), cx);
        queue.handle(SourceEvent::reset(queue.id, out_of_range), cx);
    });
    assert_eq!(asked, ["seek Position(Position(7))", "resume"]);
    assert_eq!((rig.counters.pulled, rig.queue.state.watermark()), (0, Some(watermark(7))));
}

/// Returns a queue that has read up to offset 9, with one output each for messages 7 and 8.
fn with_outputs() -> Rig {
    let mut rig = Rig::new(Config::default(), false);
    rig.source.has_transactions = true;
    rig.assign(Committed::at(watermark(7)));
    rig.fetch(9);
    rig.produce(7, 10);
    rig.produce(8, 10);
    rig
}

#[test]
fn outputs_go_with_the_commit_that_covers_them_until_one_is_stored() {
    let mut rig = with_outputs();
    rig.produce(9, 10);
    let commit = |rig: &mut Rig| rig.step(|queue, cx| queue.commit(cx));
    let answer = |rig: &mut Rig, result| {
        let commit = rig.source.last_commit.take().expect("it was sent");
        rig.step(|queue, cx| queue.handle_commit_result(&commit, result, cx))
    };
    assert_eq!(commit(&mut rig), ["commit 9 with 7 8"]);
    rig.now += 600 * SECOND;
    assert!(commit(&mut rig).is_empty(), "a second one could store them twice");
    answer(&mut rig, Err(SourceError::retryable("aborted")));
    rig.now += SECOND;
    assert_eq!(commit(&mut rig), ["commit 9 with 7 8"]);
    answer(&mut rig, Ok(()));
    rig.fetch(10);
    assert_eq!(commit(&mut rig), ["commit 10 with 9"]);
}

#[test]
fn a_queue_that_comes_back_is_looked_up_after_its_transaction_has_a_result() {
    for is_answered_first in [false, true] {
        let mut rig = with_outputs();
        let queue = rig.queue.id;
        assert_eq!(rig.step(|queue, cx| queue.commit(cx)), ["commit 9 with 7 8"]);
        let commit = rig.source.last_commit.take().expect("it was sent");
        let answer =
            |rig: &mut Rig| rig.step(|queue, cx| queue.handle_commit_result(&commit, Ok(()), cx));
        rig.handle(SourceEvent::lost(queue));
        // The source has looked the queue up before the broker stored the commit.
        let stale = Committed::at(watermark(7));
        if is_answered_first {
            answer(&mut rig);
            assert_eq!(rig.assign(stale), ["look up"]);
        } else {
            assert_eq!((rig.assign(stale), rig.tick(SECOND)), (vec![], vec![]));
            answer(&mut rig);
            assert_eq!(rig.tick(SECOND), ["look up"]);
        }
        let committed = Committed::at(watermark(9));
        let asked = rig.handle(SourceEvent::looked_up(queue, committed));
        assert_eq!(asked, ["seek Position(Position(9))", "resume"]);
    }
}

#[test]
fn a_queue_that_comes_back_shows_why_its_transaction_has_no_result() {
    let mut rig = with_outputs();
    let queue = rig.queue.id;
    rig.step(|queue, cx| queue.commit(cx));
    rig.handle(SourceEvent::lost(queue));
    assert!(rig.assign(Committed::at(watermark(7))).is_empty(), "it waits for the transaction");
    let mut shown = |problem| {
        rig.handle(SourceEvent::queue_status(queue, problem));
        let mut problems = Vec::new();
        rig.queue.problems(rig.now, 60 * SECOND, &mut problems);
        format!("{problems:?}")
    };
    assert!(shown(Some(SourceError::retryable("broker 3 is down"))).contains("broker 3 is down"));
    assert_eq!(shown(None), "[]");
}

#[test]
fn outputs_take_their_part_of_the_budget_until_they_are_stored() {
    let mut rig = with_outputs();
    rig.step(|queue, cx| queue.take_finished(cx));
    assert!(!rig.backpressure.is_full_of_outputs());
    rig.produce(8, 600 << 10);
    rig.step(|queue, cx| queue.take_finished(cx));
    assert!(rig.backpressure.is_full_of_outputs());
    rig.step(|queue, cx| queue.commit(cx));
    let commit = rig.source.last_commit.take().expect("it was sent");
    rig.step(|queue, cx| queue.handle_commit_result(&commit, Ok(()), cx));
    assert_eq!((rig.backpressure.is_full_of_outputs(), rig.backpressure.total().bytes), (false, 0));
}

#[test]
fn a_commit_with_too_many_output_bytes_is_split_and_continues_at_once() {
    let mut rig = with_outputs();
    rig.source.commit_bytes_max = Some(5);
    assert_eq!(rig.step(|queue, cx| queue.commit(cx)), ["commit 8 with 7"]);
    let commit = rig.source.last_commit.take().expect("it was sent");
    assert_eq!(
        rig.step(|queue, cx| queue.handle_commit_result(&commit, Ok(()), cx)),
        ["commit 9 with 8"]
    );
}

#[test]
fn a_commit_is_not_split_below_a_former_list_that_it_could_replace() {
    let order = |version| Some((version, Arc::new(|_: &Message, _: &[u8]| None) as OrderBy));
    let routing = Config { order_by: order(1), ..Config::default() }.routing().expect("by key");
    let mut former = Ahead::default();
    former.keys = Some(ByKey::new(routing, 0).with(10, []));
    let (text, _) = former.encode(watermark(7), 100, &Ahead::default()).expect("it fits");
    for (read_to, expected) in [(9, "commit 8 with 7"), (11, "commit 10 with 7 8 9")] {
        let config = Config { order_by: order(2), former_order_by: order(1), ..Config::default() };
        let mut rig = Rig::new(config, false);
        (rig.source.has_transactions, rig.source.metadata_max) = (true, 100);
        rig.source.commit_bytes_max = Some(5);
        rig.assign(Committed::At { watermark: watermark(7), metadata: text.clone() });
        rig.fetch(read_to);
        (7..read_to).for_each(|offset| rig.produce(offset, 10));
        assert_eq!(rig.step(|queue, cx| queue.commit(cx)), [expected]);
    }
}

#[test]
fn outputs_below_a_truncation_are_stored_exactly_once() {
    let aborted = Err(SourceError::retryable("aborted"));
    for (result, expected) in [(Ok(()), "commit 10 with 9"), (aborted, "commit 10 with 7 8 9")] {
        let mut rig = with_outputs();
        rig.step(|queue, cx| queue.commit(cx));
        let in_flight = rig.source.last_commit.take().expect("it was sent");
        rig.fetch(11);
        (9..11).for_each(|offset| rig.produce(offset, 10));
        let cause = ResetCause::truncated(watermark(10).into());
        rig.handle(SourceEvent::reset(rig.queue.id, cause));
        rig.step(|queue, cx| queue.handle_commit_result(&in_flight, result, cx));
        assert_eq!(rig.step(|queue, cx| queue.commit(cx)), [expected]);
    }
}

#[test]
fn a_position_past_the_end_follows_the_policy_only_if_the_user_chose_one() {
    for (out_of_range, to) in [(None, 4), (Some(OutOfRange::Earliest), 0)] {
        let mut rig = Rig::new(Config { out_of_range, ..Config::default() }, false);
        rig.assign(Committed::at(watermark(7)));
        let [asked, begin, end, resume] = [7, 0, 5, 4].map(|n| Position::from(watermark(n)));
        let cause = ResetCause::past_end(asked, begin, end, resume);
        let requests = rig.handle(SourceEvent::reset(rig.queue.id, cause));
        assert_eq!(requests[0], format!("seek Position(Position({to}))"));
    }
}

#[test]
fn a_queue_whose_lease_has_expired_restarts_once_its_commit_has_a_result() {
    let mut rig = Rig::new(Config::default(), false);
    let queue = rig.queue.id;
    rig.assign(Committed::at(watermark(7)));
    rig.handle(SourceEvent::lease(queue, rig.now + 2 * SECOND));
    rig.handle(SourceEvent::lease(queue, rig.now + 5 * SECOND));
    let epoch = Arc::clone(&rig.queue.reading().expect("it is read").epoch);
    assert!(rig.tick(4 * SECOND).is_empty());
    assert!(epoch.admits(rig.now));
    rig.fetch(9);
    assert_eq!(rig.step(Queue::commit), ["commit 9"]);
    assert_eq!(rig.queue.lease.next_due(&rig.queue.state), Some(rig.now + SECOND));
    assert_eq!(rig.tick(SECOND), ["pause"]);
    assert_eq!(epoch.phase(), Phase::Expired);
    rig.handle(SourceEvent::lease(queue, rig.now + 5 * SECOND));
    assert_eq!(epoch.phase(), Phase::Fenced);
    assert!(rig.tick(SECOND).is_empty(), "the commit may still be stored");
    let commit = rig.source.last_commit.take().expect("it was sent");
    rig.step(|queue, cx| queue.handle_commit_result(&commit, Ok(()), cx));
    assert_eq!(rig.tick(SECOND), ["look up"]);
    rig.handle(SourceEvent::looked_up(queue, Committed::at(watermark(9))));
    let epoch = &rig.queue.reading().expect("it is read").epoch;
    assert_eq!([2, 3].map(|n| epoch.admits(rig.now + n * SECOND)), [true, false]);
}

#[test]
fn a_renewal_does_not_revive_an_epoch_that_a_shard_found_expired() {
    let mut rig = Rig::new(Config::default(), false);
    let queue = rig.queue.id;
    rig.assign(Committed::at(watermark(7)));
    rig.handle(SourceEvent::lease(queue, rig.now + SECOND));
    assert!(!rig.queue.reading().expect("it is read").epoch.admits(rig.now + SECOND));
    assert_eq!(rig.handle(SourceEvent::lease(queue, rig.now + 5 * SECOND)), ["pause"]);
    assert_eq!(rig.tick(Duration::ZERO), ["look up"]);
}

#[test]
fn a_split_commit_does_not_continue_once_the_loss_of_its_queue_is_known() {
    let mut rig = with_outputs();
    rig.source.commit_bytes_max = Some(5);
    assert_eq!(rig.step(|queue, cx| queue.commit(cx)), ["commit 8 with 7"]);
    let commit = rig.source.last_commit.take().expect("it was sent");
    rig.queue.commits.abandon_split();
    assert_eq!(rig.step(|queue, cx| queue.handle_commit_result(&commit, Ok(()), cx)), [""; 0]);
}
