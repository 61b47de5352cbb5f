//! Carries out the [turns](super::turns). A partition that waits for one is paused in librdkafka, and
//! has a pending seek to where it continues.

use std::fmt;
use std::time::{Duration, Instant};

use keylane_source::{QueueId, SeekTo};

use super::sample::Sample;
use super::turns::{Claim, Density, Turn, Turns, UNUSED_MAX};
use crate::native::trim_heaps;
use crate::source::KafkaSource;
use crate::source::queues::Queue;

/// Planning visits every partition, so it is done at most this often while one of them waits.
const PLAN_GAP: Duration = Duration::from_millis(5);
/// The same while none waits.
const PLAN_GAP_IDLE: Duration = Duration::from_millis(500);
/// If librdkafka's queue has not been empty for this long, it may be too full to fetch.
const BACKED_UP_AFTER: Duration = Duration::from_secs(1);
/// How many topics are sampled at a time, each with a client and a quarter of a response.
const SAMPLES_MAX: usize = 3;
const TRIM_GAP: Duration = Duration::from_millis(250);
/// With less, turns would cost more in requests than they save in memory.
const PREFETCH_MIN: usize = 2 << 20;
/// The limit of one partition in a response, with librdkafka's default.
const FETCH_SIZE: (&str, u64) = ("fetch.message.max.bytes", 1 << 20);

#[derive(Default)]
pub(crate) struct CatchUp {
    turns: Turns,
    samples: Vec<Sample>,
    planned_at: Option<Instant>,
    has_waiting: bool,
    /// Whether a round has passed since the last plan.
    is_plan_stale: bool,
    /// When librdkafka's queue was last seen empty.
    drained_at: Option<Instant>,
    trim_at: Option<Instant>,
}

impl CatchUp {
    pub(crate) fn on_read(&mut self, queue: QueueId, messages: usize, bytes: usize) {
        self.turns.on_read(queue, messages, bytes);
    }

    /// Plans at once: librdkafka does not decompress what arrives for a partition after its pause.
    pub(crate) fn on_ends(&mut self) {
        self.planned_at = None;
    }

    /// When to plan again even if nothing happens, because turns end with time.
    pub(crate) fn due(&self) -> Option<Instant> {
        let gap = if self.is_plan_stale { PLAN_GAP } else { UNUSED_MAX };
        self.planned_at.filter(|_| self.has_waiting).map(|at| at + gap)
    }

    fn trim_if_due(&mut self, now: Instant) {
        if self.has_waiting
            && self.trim_at.is_none_or(|at| now >= at)
            && self.turns.has_compressed()
        {
            let start = Instant::now();
            trim_heaps();
            // It visits the application's heap too, which may be large.
            self.trim_at = Some(now + TRIM_GAP.max(start.elapsed() * 20));
        }
    }
}

impl fmt::Debug for CatchUp {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("CatchUp").field("turns", &self.turns).finish_non_exhaustive()
    }
}

fn claim(queue: QueueId, state: &Queue, leader: Option<i32>, now: Instant) -> Option<Claim> {
    let position = match state.seek {
        Some(SeekTo::Position(to)) if state.is_open() => to,
        None if state.is_fetching() => state.resume_at(),
        _ => return None,
    };
    // A partition that brings nothing must not keep others waiting. A seek may change that.
    let is_empty = state.progress.expects_nothing(state.read) && position == state.resume_at();
    let end = if is_empty { Some(position) } else { state.high.max(state.end) };
    Some(Claim {
        queue,
        leader,
        position,
        lag: end.map(|end| end.get().saturating_sub(position.get())),
        is_wanted: state.wants_messages(),
        turn: state.turn.unwrap_or(Turn::Waiting { since: now }),
    })
}

impl KafkaSource {
    pub(super) fn serve_turns(&mut self, now: Instant) {
        let catch_up = &mut self.queues.catch_up;
        if self.closed {
            *catch_up = CatchUp::default();
            return;
        }
        catch_up.samples.retain_mut(|sample| {
            let Some((queue, density)) = sample.poll(now) else { return true };
            log::debug!("kafka group {}: sampled {queue}: {density:?}", self.options.group);
            catch_up.turns.on_sample(queue, density, now);
            catch_up.planned_at = None;
            false
        });
        if self.reader.take_drained() {
            catch_up.drained_at = Some(now);
        }
        catch_up.trim_if_due(now);
        let gap = if catch_up.has_waiting { PLAN_GAP } else { PLAN_GAP_IDLE };
        match catch_up.planned_at.map(|at| at + gap) {
            Some(due) if now < due && self.seeks.is_empty() => catch_up.is_plan_stale = true,
            _ => self.plan_turns(now),
        }
    }

    fn plan_turns(&mut self, now: Instant) {
        let mut claims = Vec::new();
        for (queue, state) in self.queues.iter_mut() {
            match claim(queue, state, self.leaders.of(queue), now) {
                Some(claim) => claims.push(claim),
                None => state.turn = None,
            }
        }
        // librdkafka fetches nothing during a revoke.
        let is_reading = self.revoke.is_none()
            && self.queues.catch_up.drained_at.is_some_and(|at| now < at + BACKED_UP_AFTER);
        let prefetch = self.options.kept_max.max(PREFETCH_MIN) as u64;
        let catch_up = &mut self.queues.catch_up;
        let wanted = catch_up.turns.plan(&mut claims, prefetch, is_reading, now);
        (catch_up.planned_at, catch_up.is_plan_stale) = (Some(now), false);
        catch_up.has_waiting = claims.iter().any(|claim| claim.turn.is_waiting());
        for claim in wanted {
            self.start_sample(claim, now);
        }

        let (mut stopped, mut without_end) = (Vec::new(), Vec::new());
        for Claim { queue, turn, lag, .. } in claims {
            let Some(state) = self.queues.get_mut(queue) else { continue };
            match (state.turn.replace(turn).is_some_and(Turn::is_waiting), turn.is_waiting()) {
                (true, false) => _ = self.seeks.insert(queue),
                (false, true) => {
                    stopped.extend((state.started && !state.parked).then_some(queue));
                    without_end.extend(lag.is_none().then_some(queue));
                    self.refetch(queue);
                }
                _ => {}
            }
        }
        if !stopped.is_empty() {
            self.client.pause(&stopped, true);
        }
        self.ask_ends(without_end);
    }

    fn start_sample(&mut self, Claim { queue, position, .. }: Claim, now: Instant) {
        let running = &self.queues.catch_up.samples;
        if running.len() >= SAMPLES_MAX || running.iter().any(|it| it.topic() == queue.topic()) {
            return;
        }
        let set = self.options.properties.find(FETCH_SIZE.0);
        let size = set.map_or(FETCH_SIZE, |(name, it)| (name, it.parse().unwrap_or(FETCH_SIZE.1)));
        match Sample::start(&self.clients, (queue, position), size, now) {
            Ok(sample) => self.queues.catch_up.samples.push(sample),
            Err(error) => {
                let error = self.options.properties.name_files(error);
                log::warn!("kafka: cannot measure the compression of {queue}: {error}");
                self.queues.catch_up.turns.on_sample(queue, Density::Unknown, now);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use keylane_source::Position;
    use rdkafka::mocking::MockCluster;

    use super::*;
    use crate::source::queues::Phase;

    #[test]
    fn waiting_partitions_set_a_timer_and_leave_lookups_their_backoff() {
        let cluster = MockCluster::new(1).unwrap();
        let builder = KafkaSource::builder(cluster.bootstrap_servers(), "g").assign([("t", 0)]);
        let (mut source, now) = (builder.build().unwrap(), Instant::now());
        for queue in [0, 1].map(|index| QueueId::new("t", index)) {
            source.queues.insert(queue);
            let state = source.queues.get_mut(queue).unwrap();
            (state.phase, state.seek) = (Phase::Open, Some(SeekTo::Position(Position::ZERO)));
        }
        source.next_tick = now + Duration::from_secs(1);
        source.reach.asked(0, now);
        for gap in [UNUSED_MAX, PLAN_GAP] {
            source.serve_turns(now);
            assert_eq!(source.next_timer(), Some(now + gap));
        }
        source.retry_later();
        assert!(source.next_timer() >= Some(now + Duration::from_millis(200)));
    }
}
