//! Admits a queue's fetched messages, and applies backpressure when they do not fit.
//!
//! A fetch is appended to the queue's *backlog*. Messages leave the backlog in offset order.
//! Admitting a message counts it against the budget, picks its shard, registers its offset with the
//! tracker, and hands the message to the router. Admission stops at the first message that would
//! exceed a limit:
//!
//! - The *budget* limits the messages and bytes in flight. Half of it is reserved for the
//!   individual queues and half is shared, so a stuck queue cannot starve the others.
//! - The *span* is the number of messages admitted from the oldest unfinished one onwards. Its
//!   limit, `span_max`, bounds what a restart redelivers.
//!
//! The queue is paused at the source while it has a backlog, and resumed once finished messages
//! have freed enough room to admit all of it. Backpressure never drops a message.
//!
//! Admission also skips messages that the previous owner's commit metadata lists as finished, and
//! stops at a *barrier*: a message that must run alone in its queue, or a change between two kinds
//! of lanes.
//!
//! A slow routing function makes admission continue in a later step: see [`RoutingPace`].
//!
//! *Crash isolation*, which finds a message that kills the process, can stop admission too. It
//! stores a record called the *mark*, which limits the offsets that may be admitted, and lists the
//! *suspects*: messages that were running during a crash.

use std::sync::Arc;
use std::time::Instant;
use std::vec::IntoIter;

use keylane_source::{Fetch, Message, Position, QueueId};

use super::end::QueueEnd;
use super::{Origin, Queue, Reading, State};
use crate::config::Config;
use crate::observer::Event;
use crate::pipeline::pull::backpressure::{Account, Backpressure, Limit, SweptQueue};
use crate::pipeline::pull::commit::{Inherited, Lookup, Withdrawn};
use crate::pipeline::pull::context::StepContext;
use crate::pipeline::pull::numbers::Counters;
use crate::pipeline::pull::routing_pace::RoutingPace;
use crate::pipeline::pull::tracker::Tracker;
use crate::pipeline::route::order::{Admit, RoutedAhead, States};
use crate::pipeline::route::router::Router;
use crate::pipeline::shared::chunk::Target;
use crate::pipeline::shared::epoch::Epoch;
use crate::pipeline::shared::turn::Lag;
use crate::time::Clock;

/// Whether an admission respects `span_max`, or may exceed it by one message.
#[derive(Clone, Copy)]
enum Span {
    Bounded,
    OneBeyond,
}

impl Span {
    /// Returns the first offset that may not be admitted and the span's limit, given their usual
    /// values.
    fn limits(self, backlog: &[Message], until: u64, span_max: u64) -> (u64, u64) {
        match (self, backlog.first()) {
            (Self::OneBeyond, Some(first)) => (until.min(first.offset().next().get()), u64::MAX),
            _ => (until, span_max),
        }
    }
}

impl Queue {
    /// Appends a fetch to the backlog and admits as much as fits. The rest stays in the backlog,
    /// and the queue is paused at the source until the backlog is empty.
    pub(super) fn handle_fetch(&mut self, fetch: Fetch, cx: &mut StepContext<'_>) {
        let State::Reading(reading) = &mut self.state else { return };
        self.crashes.find_suspects(&fetch.messages, &reading.epoch, cx);
        if reading.begun_in == cx.numbers.step {
            return; // This fetch predates the seek, so it is from the old position.
        }
        reading.has_fetched |= !fetch.messages.is_empty();
        let is_ending = cx.is_stopping || self.revocation.is_some();
        if is_ending || reading.restart.is_some() || reading.failure.is_some() {
            return; // The messages are never registered, so they will be redelivered.
        }
        cx.backpressure.note_fetch(&mut reading.account);
        cx.counters.pulled += fetch.messages.len() as u64;
        let first = fetch.messages.first().map_or(fetch.position, |first| first.offset().into());
        reading.tracker.get_or_insert_with(|| Tracker::new(first));
        if cx.config.decodable.is_some() {
            reading.newest.note_fetch(&fetch.messages);
        }
        if reading.backlog.len() == 0 {
            reading.oldest.note_fetch(&fetch.messages);
            reading.backlog = fetch.messages.into_iter();
        } else {
            let all: Vec<_> = reading.backlog.by_ref().chain(fetch.messages).collect();
            reading.backlog = all.into_iter();
        }
        reading.is_detached = false;
        reading.backlog_end = reading.backlog_end.max(fetch.position);
        reading.inherit_outputs();
        self.set_end(fetch.end, Origin::Fetch, cx);
        self.may_need_commit = true;
        self.admit(cx);
    }

    /// Returns whether the backlog has messages that could be admitted if there were room.
    pub(in crate::pipeline) fn has_backlog(&self) -> bool {
        !self.is_held_back() && self.reading().is_some_and(|reading| reading.backlog.len() > 0)
    }

    /// Returns whether admission is suspended regardless of the budget: the application has paused
    /// the queue, stale commit metadata must be replaced first, or the queue is being levelled for
    /// its next owner.
    fn is_held_back(&self) -> bool {
        self.paused_at.is_some()
            || self.commits.is_withdrawing()
            || self.reading().is_some_and(|reading| reading.levelling.has_begun())
    }

    /// Pauses or resumes the queue at the source, depending on whether backpressure has suspended
    /// all fetching. A queue that has a backlog or is being revoked stays paused.
    pub(in crate::pipeline) fn hold_fetches(&self, cx: &mut StepContext<'_>) {
        match &self.state {
            State::Reading(reading) if !reading.paused && self.revocation.is_none() => {
                cx.pause_or_resume(self.id);
            }
            _ => {}
        }
    }

    /// Admits messages from the front of the backlog while they fit. Then pauses the queue at the
    /// source if a backlog remains, and resumes it otherwise.
    pub(in crate::pipeline) fn admit(&mut self, cx: &mut StepContext<'_>) {
        let limit = self.admit_within_span(Span::Bounded, cx);
        // Try again in two cases: a barrier message has reached the front of the backlog and may be
        // able to run at once, or a full span could be extended.
        if self.has_backlog() {
            let tries_again = match limit {
                _ if self.state.is_at_barrier() => true,
                Some(Limit::Span) => self.extend_span(cx),
                _ => false,
            };
            if tries_again {
                self.admit_within_span(Span::Bounded, cx);
            }
        }
        let id = self.id;
        let is_paused = self.is_held_back();
        if let Some(reading) = self.reading_mut() {
            reading.pause_or_resume(id, is_paused, cx);
        }
        self.state.publish_lag(&self.end, cx);
    }

    /// Like [`admit`](Self::admit), but lets one message exceed the span limit if the limit is
    /// reached and the user has not set `span_max`. This message, the *canary*, tests whether the
    /// downstream service works.
    pub(in crate::pipeline) fn admit_with_canary(&mut self, cx: &mut StepContext<'_>) {
        if let Some(Reading { tracker: Some(tracker), account, .. }) = self.reading_mut()
            && account.span.takes_canary(tracker)
        {
            self.admit_within_span(Span::OneBeyond, cx);
        }
        self.admit(cx);
    }

    /// Runs one admission pass over the backlog, and returns the limit that stopped it, if any.
    fn admit_within_span(&mut self, span: Span, cx: &mut StepContext<'_>) -> Option<Limit> {
        let Self { id, slot, .. } = *self;
        let is_paused = self.is_held_back();
        // The offset at which the stored crash mark makes admission stop.
        let marked_to = self.crashes.admission_limit(&self.commits);
        let states = states(id, &self.end, cx.config);
        let reading = self.reading_mut()?;
        let limit = cx.backpressure.check_parking(&reading.account).err();
        let may_admit = !is_paused && limit.is_none();
        let tracker = reading.tracker.as_mut()?;
        // A barrier needs the queue to be idle, which includes calls left over from earlier epochs.
        let is_free = || (0..cx.shards.len()).all(|shard| cx.shards.busy_with(shard, id).is_none());
        let is_idle = || tracker.unfinished() == 0 && is_free();
        // An orderly listener may commit its messages only in a later call of their lane.
        let is_drained = || {
            let unfinished = tracker.unfinished();
            (unfinished == 0 || unfinished == cx.shards.kept(reading.epoch.number)) && is_free()
        };
        let backlog = reading.backlog.as_slice();
        let until = reading.barriers.limit(backlog, cx.config, is_idle, is_drained);
        let (until, span_max) = span.limits(backlog, until, reading.account.span.max());
        let mut admission = Admission {
            until: until.min(marked_to),
            slice_end: u64::MAX,
            limit,
            config: cx.config,
            epoch: &reading.epoch,
            inherited: &mut reading.inherited,
            backlog: &mut reading.backlog,
            account: &mut reading.account,
            tracker,
            backpressure: cx.backpressure,
            router: cx.router,
            counters: cx.counters,
            span_max,
            now: cx.now,
            emptied: Vec::new(),
            withdrawn: None,
            skipped_bytes: 0,
        };
        // A barrier message needs no key, so leave it out of the sample that detects missing keys.
        let may_sample = !reading.barriers.may_run();
        let mut route = |admission: &mut Admission<'_>, routed: &mut RoutedAhead| {
            if may_sample && let Some(mut sampled) = cx.keys.sample(admission, cx.source) {
                cx.order.admit(slot, &mut sampled, routed, states.as_ref());
            } else {
                cx.order.admit(slot, admission, routed, states.as_ref());
            }
        };
        let routed = &mut reading.routed;
        match (&mut cx.pace, span) {
            _ if !may_admit => {}
            (Some(pace), Span::Bounded) if admission.backlog.len() > 0 => {
                // A queue that has to wait for its turn keeps the limit that last stopped it.
                let slice = pace.next_slice(slot)?;
                admission.run_in_slices((slot, slice), pace, cx.shared.clock, routed, route);
            }
            _ => route(&mut admission, routed),
        }
        let Admission { limit, withdrawn, skipped_bytes, .. } = admission;
        if admission.emptied.capacity() > 0 {
            cx.source.recycle(admission.emptied);
        }
        if reading.backlog.len() == 0 {
            tracker.skip_to(reading.backlog_end);
        }
        reading.account.set_limit(limit);
        cx.counters.in_flight(cx.backpressure.in_flight());
        cx.count_finished(skipped_bytes);
        if let Some(cause) = withdrawn {
            self.withdraw_inherited(cause, cx);
        }
        limit
    }

    fn withdraw_inherited(&mut self, cause: Withdrawn, cx: &mut StepContext<'_>) {
        if self.refuse_replay(cause, cx) {
            return;
        }
        self.commits.withdraw(cause);
        self.may_need_commit = true;
        if matches!(cause, Withdrawn::Rerouted | Withdrawn::OutOfOrder(_)) {
            cx.report(Event::RoutingChanged { queue: self.id });
        }
    }
}

impl State {
    /// Returns this queue's input for planning a sweep (an inspection of the shards under
    /// backpressure). `None` if the queue is not being consumed.
    pub(in crate::pipeline) fn as_swept(&self) -> Option<SweptQueue<'_>> {
        let Reading { epoch, account, .. } = self.reading()?;
        let has_budget = self.has_budget();
        Some(SweptQueue {
            id: epoch.queue,
            slot: epoch.slot,
            epoch: epoch.number,
            account,
            has_budget,
        })
    }

    pub(in crate::pipeline) fn lag(&self) -> Lag {
        self.reading().map_or(Lag::Far, |reading| reading.epoch.lag.get())
    }

    pub(in crate::pipeline) fn is_at_barrier(&self) -> bool {
        self.reading().is_some_and(Reading::is_at_barrier)
    }

    /// Returns how many messages must finish before the backlog can pass a barrier, if it waits at
    /// one.
    pub(in crate::pipeline) fn unfinished_before_barrier(&self) -> Option<u64> {
        let reading = self.reading().filter(|reading| reading.is_at_barrier())?;
        Some(reading.tracker.as_ref()?.unfinished())
    }

    /// Tells the shards whether the queue has caught up. A queue that is being levelled keeps the
    /// lag that the levelling has set.
    pub(super) fn publish_lag(&self, end: &QueueEnd, cx: &mut StepContext<'_>) {
        let Self::Reading(reading) = self else { return };
        if !reading.levelling.has_begun() {
            let unread = usize::try_from(end.unread(reading)).unwrap_or(usize::MAX);
            let unread = unread.max(reading.backlog.len()); // The queue's end may be unknown.
            reading.epoch.lag.set(cx.backpressure.lag(
                reading.epoch.slot,
                &reading.account,
                unread,
            ));
        }
    }
}

/// Returns what marks a queue's messages for `newest_per_key`, if that option is set.
fn states<'a>(queue: QueueId, end: &QueueEnd, config: &'a Config) -> Option<States<'a>> {
    let newest_per_key = config.newest_per_key.as_ref()?;
    let end = if config.stop_at_end { end.target() } else { None };
    Some(States::new(newest_per_key, queue, end))
}

impl Reading {
    /// Pauses the queue at the source while it has a backlog, and resumes the queue once the
    /// backlog is empty.
    fn pause_or_resume(&mut self, queue: QueueId, is_paused: bool, cx: &mut StepContext<'_>) {
        let backlog = if is_paused { &[] } else { self.backlog.as_slice() };
        cx.backpressure.note_backlog(&mut self.account, backlog);
        let waits = self.backlog.len() > 0;
        if waits == self.paused {
            return;
        }
        self.paused = waits;
        if waits {
            cx.source.pause(queue);
        } else {
            cx.pause_or_resume(queue);
            // The queue advances again, so end its *standstill*: the kind of stall in which a limit
            // is reached and the first unfinished message does not change.
            self.account.stall.end_standstill();
        }
    }
}

/// The borrowed state for one admission pass over a queue's backlog.
struct Admission<'a> {
    config: &'a Config,
    epoch: &'a Arc<Epoch>,
    inherited: &'a mut Inherited,
    backlog: &'a mut IntoIter<Message>,
    account: &'a mut Account,
    tracker: &'a mut Tracker,
    backpressure: &'a mut Backpressure,
    router: &'a mut Router,
    counters: &'a mut Counters,
    span_max: u64,
    /// The first offset that may not be admitted yet, because of a barrier or crash isolation.
    until: u64,
    /// The first offset that may not be routed in the current slice.
    slice_end: u64,
    /// The limit that blocked the first message of the backlog, if any.
    limit: Option<Limit>,
    now: Instant,
    /// The backlog's allocation once it is empty, which is returned to the source for reuse.
    emptied: Vec<Message>,
    /// Set if the stored commit metadata must be replaced before admission continues.
    withdrawn: Option<Withdrawn>,
    /// The total size of the messages that were skipped as duplicates or as already finished.
    skipped_bytes: usize,
}

impl Admit for Admission<'_> {
    fn waiting(&self) -> &[Message] {
        let backlog = self.backlog.as_slice();
        if self.slice_end == u64::MAX {
            return backlog;
        }
        &backlog[..backlog.partition_point(|message| message.offset().get() < self.slice_end)]
    }

    /// Admits messages from the front of the backlog while the budget and the span allow. `target`
    /// maps each message to its shard and lane.
    fn run(&mut self, mut target: impl FnMut(&Message) -> Target) {
        loop {
            let placed = self.place(&mut target);
            self.counters.admitted += placed as u64;
            if placed == 0 {
                return;
            }
            let Self { epoch, now, .. } = *self;
            self.inherited.trace(self.backlog.as_slice(), self.router.placed(), epoch);
            let page = self.tracker.page();
            if placed < self.backlog.len() {
                self.router.collect(self.backlog.by_ref().take(placed), epoch, page, now);
            } else {
                let all = std::mem::take(self.backlog);
                self.emptied = self.router.collect(all, epoch, page, now);
            }
        }
    }
}

impl Admission<'_> {
    /// Calls `route` for one slice of the backlog after another, until a limit stops it or the
    /// queue in `slot` has no time left in this step. `slice` is the size of the first one.
    fn run_in_slices(
        &mut self,
        (slot, mut slice): (usize, usize),
        pace: &mut RoutingPace,
        clock: Clock,
        routed: &mut RoutedAhead,
        mut route: impl FnMut(&mut Self, &mut RoutedAhead),
    ) {
        loop {
            // The routing pool gets new messages only once its earlier results are used up.
            let wanted = if routed.is_empty() { slice } else { routed.len() };
            let backlog = self.backlog.as_slice();
            let messages = wanted.min(backlog.len());
            let end = backlog.get(wanted).map_or(u64::MAX, |next| next.offset().get());
            // A source can repeat offsets, so make sure that the slice has the first message.
            self.slice_end = end.max(backlog[0].offset().next().get());
            let began = clock.now();
            route(self, routed);
            let next = self.backlog.as_slice().first().map(|next| next.offset().get());
            let is_whole = next.is_none_or(|next| next >= self.slice_end);
            pace.record(slot, messages, clock.now().saturating_duration_since(began), is_whole);
            let is_stopped = !is_whole || self.limit.is_some() || self.withdrawn.is_some();
            if is_stopped || next.is_none_or(|next| next >= self.until) {
                return;
            }
            let Some(next_slice) = pace.next_slice(slot) else { return };
            slice = next_slice;
        }
    }

    /// Skips duplicate and already finished messages at the front of the backlog. Then counts the
    /// following messages against the budget, registers them with the tracker, and records their
    /// shards in the router, up to the end of one tracker page. Returns how many it registered.
    ///
    /// The caller moves those messages afterwards, all at once, because two separate loops are
    /// faster than one that does both.
    fn place(&mut self, target: &mut impl FnMut(&Message) -> Target) -> usize {
        self.limit = None;
        let mut finished_from = u64::MAX;
        // The inherited commit metadata lists finished messages in two ways: as ranges of offsets
        // (`has_run_with`), and by key for the offsets below its *frontier* (`look_up`).
        // Ranges that are checked against the routing need each message's key too.
        while let Some(message) = self.backlog.as_slice().first() {
            let is_checked = self.inherited.is_checked(message.offset());
            if is_behind(self.tracker, message) {
                self.counters.repeated += 1;
            } else if !is_checked && self.inherited.has_run_with(message.offset()) {
                self.counters.finished_before += 1;
            } else if is_checked || message.offset().get() < self.inherited.list().frontier() {
                if message.offset().get() >= self.slice_end {
                    return 0;
                }
                match self.inherited.look_up(message, target(message), self.epoch, self.config) {
                    Lookup::Finished => self.counters.finished_before += 1,
                    Lookup::Unfinished => {
                        finished_from = message.offset().get() + 1;
                        break;
                    }
                    Lookup::Withdrawn(cause) => {
                        self.withdrawn = Some(cause);
                        return 0;
                    }
                }
            } else {
                break;
            }
            self.skipped_bytes += self.backlog.next().map_or(0, |message| message.size());
        }
        let until = self.until.min(self.slice_end);
        let finished_from = finished_from.min(self.inherited.list().next()).min(until);
        let mut granting = self.backpressure.grant(self.account);
        let mut placed = 0;
        for message in self.backlog.as_slice().iter().take(self.tracker.left_in_page()) {
            if is_behind(self.tracker, message) || message.offset().get() >= finished_from {
                break;
            }
            if !self.tracker.has_room(self.span_max) {
                self.limit = Some(Limit::Span);
                break;
            }
            if let Err(limit) = granting.admit(message.size()) {
                self.limit = Some(limit);
                break;
            }
            let target = target(message);
            let bit = self.tracker.register(message.offset(), target.outbox, self.now);
            self.router.place(target, bit);
            placed += 1;
        }
        placed
    }
}

/// Returns whether the message is below the tracker's position, so that it was already registered
/// or skipped.
fn is_behind(tracker: &Tracker, message: &Message) -> bool {
    Position::from(message.offset()) < tracker.position()
}
