//! Carries out the [turns] of lagging partitions, on a second client outside the group.
//!
//! The fetch size of a client is fixed, and a [gated](Gated) client is too slow for live traffic, so the
//! group's client cannot do this. It keeps these partitions paused. A partition changes clients with a
//! seek to where it was read, which also validates its leader epoch.

use std::fmt;
use std::time::{Duration, Instant};

use keylane_source::{Position, QueueId, SeekTo};

use super::KafkaSource;
use super::queues::{Queue, Queues};
use super::requests::{LOOK_UP_TIMEOUT, RETRY_AFTER};
use crate::Error;
use crate::native::{Event, Gated, Tail, trim_heaps};
use responses::Responses;
pub(super) use sizes::weight;
pub(super) use turns::Route;
use turns::{Claim, Conditions, Turns};

mod pace;
mod responses;
mod sizes;
mod turns;

/// A plan visits every partition, so during a catch-up it waits this long for each of them.
const PLAN_GAP_PER_PARTITION: Duration = Duration::from_micros(20);
/// The time between two plans otherwise, and between two readings of the high watermarks.
const PLAN_GAP_IDLE: Duration = Duration::from_millis(500);
/// The client is replaced if a turn brings nothing for this long: its brokers may be outdated.
const SILENCE_MAX: Duration = Duration::from_secs(60);
const TRIM_GAP: Duration = Duration::from_millis(250);

#[derive(Default)]
pub(super) struct CatchUp {
    turns: Turns,
    fetcher: Option<Fetcher>,
    /// The partitions that have a turn.
    open: Vec<QueueId>,
    /// Since when a partition has waited for the shared queue, which was never empty meanwhile.
    pub(super) backed_up_since: Option<Instant>,
    planned_at: Option<Instant>,
    /// The least time between two plans, while a partition is outside the shared queue.
    gap: Option<Duration>,
    /// Whether a round has passed since the last plan.
    is_plan_stale: bool,
    watermarks_at: Option<Instant>,
    trim_at: Option<Instant>,
    /// An estimate of the bytes that librdkafka dropped when partitions left the shared queue.
    pub(super) purged_bytes: u64,
}

/// The catch-up client.
struct Fetcher {
    gated: Gated,
    fetch_size: u64,
    responses: Responses,
}

impl CatchUp {
    pub(super) fn on_read(&mut self, queue: QueueId, messages: usize, bytes: usize) {
        self.turns.sizes.on_read(queue.topic(), messages, bytes);
    }

    pub(super) fn on_delivered(&mut self, weight: u64) {
        self.turns.on_delivered(weight);
    }

    /// Plans at once: librdkafka does not decompress what arrives for a partition after its pause.
    pub(super) fn on_ends(&mut self) {
        self.planned_at = None;
    }

    /// When to plan again even if nothing happens.
    pub(super) fn due(&self) -> Option<Instant> {
        let is_active = self.gap.is_some() || self.backed_up_since.is_some();
        let gap = self.gap.filter(|_| self.is_plan_stale).unwrap_or(pace::WINDOW);
        self.planned_at.filter(|_| is_active).map(|at| at + gap)
    }

    fn trim_if_due(&mut self, now: Instant) {
        if self.trim_at.is_none_or(|at| now >= at) {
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
    let position = state.position()?;
    // A partition whose fetches fail must not keep others waiting. A seek may change that.
    let is_failing = state.progress.has_fetch_error() && position == state.resume_at();
    let end = if is_failing { Some(position) } else { state.high.max(state.end) };
    Some(Claim {
        queue,
        leader,
        lag: end.map(|end| end.get().saturating_sub(position.get())),
        is_blocked: state.is_at_open_transaction(),
        is_paused: state.paused,
        held: state.weight(),
        route: state.route.unwrap_or(Route::Waiting { since: now }),
    })
}

impl KafkaSource {
    /// Updates the routes, if that is due. A pending seek needs its route first.
    pub(super) fn serve_turns(&mut self, now: Instant) {
        let catch_up = &mut self.queues.catch_up;
        if self.closed {
            (catch_up.fetcher, catch_up.planned_at) = (None, None);
            return;
        }
        let idle = if catch_up.backed_up_since.is_some() { pace::WINDOW } else { PLAN_GAP_IDLE };
        match catch_up.planned_at.map(|at| at + catch_up.gap.unwrap_or(idle)) {
            Some(due) if now < due && self.seeks.is_empty() => catch_up.is_plan_stale = true,
            _ => {
                self.read_high_watermarks(now);
                let claims = self.plan_turns(now);
                self.change_routes(&claims);
                self.update_fetcher(&claims, now);
            }
        }
    }

    /// An open transaction raises them without a message, and its commit can release a large backlog.
    fn read_high_watermarks(&mut self, now: Instant) {
        let at = &mut self.queues.catch_up.watermarks_at;
        if at.is_some_and(|at| now < at + PLAN_GAP_IDLE) {
            return;
        }
        *at = Some(now);
        for (queue, state) in self.queues.iter_mut() {
            // Without a response, librdkafka may have the watermark of an earlier assignment.
            if state.route == Some(Route::Shared) && state.read.is_some() {
                state.high = self.client.end_of(queue).and_then(Position::from_i64).or(state.high);
            }
        }
    }

    fn plan_turns(&mut self, now: Instant) -> Vec<Claim> {
        let (mut claims, mut assigned) = (Vec::new(), 0);
        for (queue, state) in self.queues.iter_mut() {
            assigned += 1;
            match claim(queue, state, self.leaders.of(queue), now) {
                Some(claim) => claims.push(claim),
                None => state.route = None,
            }
        }
        let catch_up = &mut self.queues.catch_up;
        let conditions = Conditions {
            prefetch: self.options.prefetch,
            fetch_size_max: self.options.fetch_size.1,
            is_alone: assigned == 1,
            backed_up_since: catch_up.backed_up_since,
            now,
        };
        catch_up.turns.plan(&mut claims, conditions);
        let has_lagging = claims.iter().any(|claim| claim.route != Route::Shared);
        catch_up.gap = has_lagging.then(|| (PLAN_GAP_PER_PARTITION * assigned).min(pace::WINDOW));
        (catch_up.planned_at, catch_up.is_plan_stale) = (Some(now), false);
        claims
    }

    /// Gives each partition that changes clients or loses messages a seek to where it continues.
    fn change_routes(&mut self, claims: &[Claim]) {
        let (mut leaving, mut without_end) = (Vec::new(), Vec::new());
        for &Claim { queue, route, held, lag, .. } in claims {
            let Some(state) = self.queues.get_mut(queue) else { continue };
            let took_turns = state.takes_turns();
            state.route = Some(route);
            if held < state.weight() {
                state.keep(held);
            }
            if took_turns != state.takes_turns() {
                state.seek = state.position().map(SeekTo::Position);
                if took_turns {
                    self.seeks.insert(queue);
                } else {
                    leaving.extend(state.started.then_some(queue));
                    without_end.extend(lag.is_none().then_some(queue));
                }
            }
        }
        self.ask_ends(without_end);
        if let Some(first) = leaving.first() {
            let queued = self.client.queued();
            self.client.pause(&leaving, true);
            // librdkafka frees the dropped messages only when a read passes them.
            let read = self.read_shared(usize::MAX);
            let purged = queued.saturating_sub(read + self.client.queued()) as u64;
            let catch_up = &mut self.queues.catch_up;
            catch_up.purged_bytes += purged * catch_up.turns.sizes.message_bytes(first.topic());
        }
    }

    /// Creates, replaces or drops the catch-up client, and starts the planned turns on it.
    fn update_fetcher(&mut self, claims: &[Claim], now: Instant) {
        let silence_max = SILENCE_MAX + self.reach.throttle_delay(now);
        let is_silent = |claim: &Claim| match claim.route {
            Route::Turn { since, .. } => now >= since + silence_max,
            Route::Shared | Route::Waiting { .. } => false,
        };
        let catch_up = &self.queues.catch_up;
        let fetch_size = catch_up.turns.fetch_size();
        if catch_up.fetcher.as_ref().is_some_and(|it| Some(it.fetch_size) != fetch_size)
            || claims.iter().any(is_silent)
        {
            self.queues.drop_fetcher(now);
        }
        let Some(fetch_size) = fetch_size else { return };
        let started = match self.queues.catch_up.fetcher.take() {
            Some(fetcher) => Ok(fetcher),
            None => self.create_fetcher(fetch_size),
        };
        match started.and_then(|fetcher| self.start_turns(fetcher)) {
            Ok(fetcher) => self.queues.catch_up.fetcher = Some(fetcher),
            Err(error) => {
                let text = format!(
                    "start the catch-up client: {}",
                    self.options.properties.name_files(error)
                );
                log::warn!("kafka group {}: {text}", self.options.group);
                self.queues.drop_fetcher(now);
                // The error returns them to the shared queue, until they have made progress.
                for (_, state) in self.queues.iter_mut().filter(|(_, it)| it.takes_turns()) {
                    state.progress.on_fetch_error(&text);
                }
                self.retry_later();
            }
        }
    }

    fn create_fetcher(&self, fetch_size: u64) -> Result<Fetcher, Error> {
        let count = self.queues.iter().filter(|(_, state)| state.takes_turns()).count();
        log::debug!(
            "kafka group {}: {count} partitions catch up with fetches of {fetch_size} bytes",
            self.options.group
        );
        // librdkafka checks every closed partition at this interval.
        let (backoff_ms, size) = ((count / 8).clamp(2, 10).to_string(), fetch_size.to_string());
        let properties = [
            Gated::PROPERTY,
            (self.options.fetch_size.0, size.as_str()),
            ("fetch.queue.backoff.ms", backoff_ms.as_str()),
        ];
        let client = self.clients.create_logging(Some("msg"), properties)?;
        let gated = Gated::new(client, self.options.headers)?;
        Ok(Fetcher { gated, fetch_size, responses: Responses::default() })
    }

    fn start_turns(&mut self, mut fetcher: Fetcher) -> Result<Fetcher, Error> {
        let failed = |code| Error::new(format!("change its assignment: {code}"));
        let takes_turns = |queue| self.queues.get(queue).is_some_and(Queue::takes_turns);
        fetcher.gated.retain(takes_turns).map_err(failed)?;
        let mut moves = Vec::new();
        for (queue, state) in self.queues.iter().filter(|(_, state)| state.takes_turns()) {
            if let Some(SeekTo::Position(to)) = state.seek {
                moves.push((queue, to));
            }
        }
        if !moves.is_empty() {
            let offsets: Vec<_> = moves.iter().map(|(queue, to)| (*queue, to.to_i64())).collect();
            fetcher.gated.add(&offsets).map_err(failed)?;
            let results = self.seek_on(&fetcher.gated.client, &moves);
            let mut moved = Vec::new();
            for (&(queue, to), result) in moves.iter().zip(results) {
                // A fetcher that has not started yet refuses the seek.
                let Some(state) = self.queues.get_mut(queue).filter(|_| result.is_ok()) else {
                    self.retry_at.get_or_insert(Instant::now() + RETRY_AFTER);
                    continue;
                };
                (state.seek, state.started, state.moved_to) = (None, true, to);
                moved.push((queue, SeekTo::Latest));
            }
            // A seek does not wake the fetching threads, but a lookup does.
            for moved in self.leaders.group(moved, |(queue, _)| *queue) {
                fetcher.gated.client.look_up_offsets(moved, LOOK_UP_TIMEOUT, 0);
            }
        }
        let open: Vec<_> =
            self.queues.iter().filter(|(_, it)| it.has_turn()).map(|it| it.0).collect();
        open.iter().for_each(|queue| fetcher.gated.open(*queue));
        self.queues.catch_up.open = open;
        Ok(fetcher)
    }

    /// Reads the responses that have arrived, which ends their turns.
    pub(super) fn read_turns(&mut self, now: Instant) {
        let Some(mut fetcher) = self.queues.catch_up.fetcher.take() else { return };
        let (mut open, mut arrived) = (std::mem::take(&mut self.queues.catch_up.open), Vec::new());
        open.retain(|queue| {
            let has_turn = self.queues.get(*queue).is_some_and(Queue::has_turn);
            let runs = if has_turn { fetcher.gated.take_response(*queue) } else { return false };
            let is_open = runs.is_empty();
            arrived.extend((!is_open).then_some((*queue, runs)));
            is_open
        });
        self.queues.catch_up.open = open;
        // Before the messages count: the log may show that they belong to a recreated topic.
        let mut is_usable =
            self.serve_fetcher_events(&mut fetcher, now) && fetcher.gated.is_intact();
        for (queue, runs) in arrived {
            let Some(state) = self.queues.get_mut(queue).filter(|_| is_usable) else { continue };
            let (before, was_broken) = (state.weight(), state.broken);
            let tail = runs.last().and_then(|run| run.tail.as_ref());
            let is_at_end = matches!(tail, Some(Tail::End(_)));
            let has_failed = runs.iter().any(|run| matches!(run.tail, Some(Tail::Trouble(_))));
            runs.into_iter().for_each(|run| self.take_run(run));
            let Some(state) = self.queues.get_mut(queue) else { continue };
            // An error of this client does not stop the fetcher of the group's client.
            (state.route, state.broken) = (Some(Route::Waiting { since: now }), was_broken);
            state.stable_end = state.read.filter(|_| is_at_end);
            state.high =
                fetcher.gated.client.end_of(queue).and_then(Position::from_i64).or(state.high);
            let weight = state.weight().saturating_sub(before);
            if has_failed {
                // A new assignment restarts a fetcher that has stopped.
                state.seek = state.seek.or(state.position().map(SeekTo::Position));
                is_usable = fetcher.gated.retain(|other| other != queue).is_ok();
            }
            let (catch_up, wire) = (&mut self.queues.catch_up, fetcher.responses.take(queue));
            catch_up.turns.on_response(queue, weight, wire, now);
            if wire.is_some_and(|wire| wire.is_compressed) {
                catch_up.trim_if_due(now);
            }
            self.signal.activity(); // The next round plans its next turn.
        }
        if is_usable {
            self.queues.catch_up.fetcher = Some(fetcher);
        } else {
            self.queues.drop_fetcher(now);
        }
    }

    /// Returns `false` if the client has failed for good.
    fn serve_fetcher_events(&mut self, fetcher: &mut Fetcher, now: Instant) -> bool {
        let client = &fetcher.gated.client;
        while client.next_reply().is_some() {}
        while let Some(event) = client.next_event() {
            let (level, text) = match event {
                Event::Trouble { fatal: true, .. } => return false,
                Event::Trouble { text, .. } => (3, text),
                Event::Log { level, text, .. } => (level, text),
                Event::TokenWanted => {
                    client.refresh_token();
                    continue;
                }
                _ => continue,
            };
            fetcher.responses.on_log(&text);
            self.detect_recreation(&text);
            if level <= self.options.log_level {
                let text = self.options.properties.redact(&text);
                log::debug!(target: "librdkafka", "catch-up: {text}");
                if level <= 6 {
                    self.leaders.on_connection_error(&text, now);
                }
            }
        }
        true
    }
}

impl Queues {
    /// Its partitions seek again on the next client.
    fn drop_fetcher(&mut self, now: Instant) {
        self.catch_up.fetcher = None;
        for (_, state) in self.iter_mut().filter(|(_, state)| state.takes_turns()) {
            state.seek = state.seek.or(state.position().map(SeekTo::Position));
            if let Some(Route::Turn { since, .. }) = &mut state.route {
                *since = now;
            }
        }
    }
}
