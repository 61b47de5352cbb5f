//! Looks up the group's committed offsets. The first lookup of a partition opens it.

use std::time::Instant;

use keylane_source::{Committed, QueueId, SourceError, SourceEvent, Watermark};

use super::Offsets;
use super::history::History;
use crate::acl;
use crate::native::{Code, Partition};
use crate::source::cluster::{Cluster, Leaders, Stamp, without_stamp};
use crate::source::context::Context;
use crate::source::queues::{Epoch, Phase, Queues};
use crate::source::requests::Request;

/// What the source has to do after a partition's committed offset was looked up.
#[derive(Debug)]
pub(crate) struct Found {
    /// Whether the offset belongs to a deleted topic, so that the partition must be reset.
    pub(crate) is_recreated: bool,
}

impl Offsets {
    /// Adds newly assigned partitions, which wait for their first lookup.
    pub(crate) fn add_unopened(&mut self, queues: &mut Queues, assigned: Vec<QueueId>) {
        self.unopened.extend(assigned.into_iter().map(|queue| (queue, queues.insert(queue))));
    }

    pub(crate) fn has_unopened(&self) -> bool {
        !self.unopened.is_empty()
    }

    pub(crate) fn enqueue_lookup(&mut self, queues: &Queues, queue: QueueId) {
        if let Some(state) = queues.get(queue) {
            self.committed_lookups.insert(queue, state.epoch);
        }
    }

    /// Looks up the committed offsets of new partitions, which opens them.
    pub(crate) fn send_first_lookups(&mut self, cx: &mut Context<'_>, awaits_session: bool) {
        if self.unopened.is_empty() || awaits_session {
            return;
        }
        let requested = std::mem::take(&mut self.unopened);
        if cx.options.uses_group {
            return request_committed(cx, requested, true);
        }
        for (queue, epoch) in requested {
            if let Some(state) = cx.queues.get_mut(queue).filter(|state| state.epoch == epoch) {
                state.phase = Phase::Open;
                cx.outbox.push(SourceEvent::assigned(queue, Committed::None));
            }
        }
    }

    /// Sends the committed offset lookups that the engine has requested. Only one batch is in
    /// flight at a time, because each lookup occupies a thread.
    pub(crate) fn send_committed_lookups(&mut self, cx: &mut Context<'_>) {
        let is_retry =
            |request: &Request| matches!(request, Request::Committed { first: false, .. });
        if !self.committed_lookups.is_empty() && !cx.requests.values().any(is_retry) {
            let requested = self.committed_lookups.drain().collect();
            request_committed(cx, requested, false);
        }
    }

    /// Handles one partition's result of a lookup. `first` means that the partition is not yet
    /// reported to the engine. Returns `None` if the lookup was for an earlier assignment.
    pub(crate) fn on_committed(
        &mut self,
        cx: &mut Context<'_>,
        cluster: &mut Cluster,
        (queue, epoch): (QueueId, Epoch),
        first: bool,
        result: &Result<Vec<Partition>, String>,
        now: Instant,
    ) -> Option<Found> {
        let state = cx.queues.get_mut(queue).filter(|state| state.epoch == epoch)?;
        if result.is_ok() {
            self.first_lookups.on_success();
        }
        let mut committed = committed_of(queue, &cx.options.group, result);
        // If the source has moved to another cluster and the group has no commit there, that
        // cluster is not a mirror. Treat the topic as recreated.
        let mut is_stale = !matches!(committed, Committed::Failed(_))
            && cluster.take_moved(queue)
            && !matches!(committed, Committed::At { .. });
        if let Committed::At { watermark, ref mut metadata } = committed {
            self.latest.forget(queue.topic());
            let found = result.iter().flatten().find(|one| one.queue == queue);
            let stamp = found.and_then(|one| Stamp::of(&one.metadata, watermark));
            // A mirror has its own offsets, so another cluster's list may name other messages.
            if stamp.as_ref().is_some_and(|stamp| cluster.recreations().is_foreign(&stamp.topic_id))
            {
                metadata.clear();
            }
            state.history.on_committed(watermark, metadata);
            state.leader_epochs.record(watermark.into(), found.and_then(|one| one.leader_epoch));
            match stamp {
                Some(stamp) => cluster.on_stamp(state, stamp),
                None => is_stale = cluster.recreations().is_stale(queue, watermark, now),
            }
        } else if matches!(committed, Committed::None) {
            state.history = History::default();
        }
        if first {
            state.phase = Phase::Open;
            cx.outbox.push(SourceEvent::assigned(queue, committed));
        } else if state.phase == Phase::Open {
            cx.outbox.push(SourceEvent::looked_up(queue, committed));
        }
        let is_recreated =
            state.is_open() && (cluster.has_other_topic_id(cx.queues, queue) || is_stale);
        Some(Found { is_recreated })
    }

    pub(crate) fn tick_first_lookups(&mut self, queues: &Queues) {
        self.first_lookups.tick(queues.iter().any(|(_, state)| state.phase == Phase::LookingUp));
    }

    /// Describes why this member has no partition to read, if the cause is that the committed
    /// offset lookups for new partitions do not complete.
    pub(crate) fn describe_first_lookups(
        &self,
        queues: &Queues,
        leaders: &Leaders,
        now: Instant,
    ) -> Option<String> {
        let has_none = || queues.iter().all(|(_, state)| state.phase == Phase::LookingUp);
        (self.first_lookups.are_failing() && has_none()).then(|| {
            let cause = leaders.describe_coordinator(Code::TIMED_OUT, now);
            format!("look up the committed offsets of assigned partitions: {cause}")
        })
    }
}

fn request_committed(cx: &mut Context<'_>, requested: Vec<(QueueId, Epoch)>, first: bool) {
    let queues: Vec<_> = requested.iter().map(|(queue, _)| *queue).collect();
    let tag = cx.requests.register(Request::Committed { requested, first });
    cx.look_up(&queues, tag);
}

pub(crate) fn committed_of(
    queue: QueueId,
    group: &str,
    result: &Result<Vec<Partition>, String>,
) -> Committed {
    let failed = |text: &dyn std::fmt::Display| {
        let text = format!("look up group {group}'s committed offset of {queue}: {text}");
        Committed::Failed(SourceError::retryable(text))
    };
    let partitions = match result {
        Ok(partitions) => partitions,
        Err(text) => return failed(text),
    };
    let Some(one) = partitions.iter().find(|partition| partition.queue == queue) else {
        return failed(&"the response omits the partition");
    };
    match (one.accepted(), Watermark::from_i64(one.offset)) {
        (Err(code), _) => failed(&format!("{code}{}", acl::to_consume(code, group, queue.topic()))),
        (Ok(()), None) => Committed::None,
        (Ok(()), Some(watermark)) => {
            Committed::At { watermark, metadata: without_stamp(&one.metadata).to_owned() }
        }
    }
}
