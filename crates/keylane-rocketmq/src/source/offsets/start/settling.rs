//! The blocking requests that resolve and store a topic's start positions.

use std::collections::HashSet;
use std::thread;

use keylane_source::{Position, QueueId, SeekTo};

use super::attempts::Overdue;
use super::{Decided, Latest, Settlement, StartRequest};
use crate::Error;
use crate::client::Client;
use crate::source::offsets::probe::{self, Bound, Probed};

/// The most requests in flight. With one request at a time, a slow broker would delay the start by
/// minutes.
const CONCURRENCY: usize = 16;
/// How far a broker's clock may be behind this member's. A wider margin can only deliver more
/// messages.
const CLOCK_MARGIN_MS: i64 = 5 * 60 * 1000;

pub(super) struct Settling<'a> {
    pub(super) client: &'a Client,
    pub(super) group: &'a str,
    pub(super) asked: &'a [StartRequest],
    pub(super) overdue: Overdue,
    /// The time at which this member started. It is set only if the name servers did not know the
    /// topic at that time.
    pub(super) unknown_at_ms: Option<i64>,
    pub(super) latest: Option<&'a Latest>,
}

/// The group's committed offsets in some queues.
struct Progress {
    /// The queues that have no offset.
    unread: Vec<QueueId>,
    /// Whether the group has read any of the queues, or a failed lookup leaves that open. Queues
    /// without an offset may then have been added later, and must skip nothing.
    was_read: bool,
}

impl Settling<'_> {
    pub(super) fn run(&self, topic: &str, decided: &mut Decided) -> Result<Settlement, Error> {
        let route = self.client.route(topic)?;
        let Some(first) = route.readable().first().copied() else { return Ok(Settlement::Settled) };
        if self.committed(first)?.is_some() {
            self.begin_own_queues(true, decided)?;
            return Ok(Settlement::Settled);
        }
        if let Some(request) = self.asked.iter().find(|request| request.queue == first) {
            self.begin_all_queues(route.readable(), request, decided)?;
            return Ok(Settlement::Settled);
        }
        if !self.overdue.owner {
            return Ok(Settlement::AwaitsOwner(first));
        }
        // If the group has read another broker, the first queue's broker may have been added since.
        let mut elsewhere = route.readable().to_vec();
        elsewhere.retain(|queue| queue.broker() != first.broker());
        let was_read = self.progress(&elsewhere, &|_| true)?.was_read;
        self.begin_own_queues(was_read, decided)?;
        Ok(Settlement::StoredAlone)
    }

    /// Stores a start position for each queue that has no committed offset. `request` is that of the
    /// first queue.
    fn begin_all_queues(
        &self,
        queues: &[QueueId],
        request: &StartRequest,
        decided: &mut Decided,
    ) -> Result<(), Error> {
        let first = request.queue;
        let may_omit = |queue: QueueId| self.overdue.brokers && queue.broker() != first.broker();
        let Progress { unread, was_read } = self.progress(queues, &may_omit)?;
        let start = if was_read { SeekTo::Earliest } else { request.start };
        // The optional queues go first, so that they start even if the first queue's broker fails.
        let (optional, required): (Vec<_>, Vec<_>) =
            unread.into_iter().partition(|queue| may_omit(*queue));
        for queues in [optional, required] {
            let resolve = |queue| match decided.get(&queue) {
                Some(at) => Ok(*at),
                None => self.resolve(queue, start),
            };
            let positions = run_on_queues(&queues, &may_omit, resolve)?;
            decided.extend(positions.iter().copied());
            // Store the first queue's offset last, because other members take it as the sign that
            // all start positions are stored.
            let (last, others): (Vec<_>, Vec<_>) =
                positions.into_iter().partition(|(queue, _)| *queue == first);
            self.store(&others, &may_omit)?;
            self.store(&last, &may_omit)?;
        }
        Ok(())
    }

    fn progress(&self, queues: &[QueueId], may_omit: MayOmit<'_>) -> Result<Progress, Error> {
        let offsets = run_on_queues(queues, may_omit, |queue| self.committed(queue))?;
        let mut progress = Progress { unread: Vec::new(), was_read: offsets.len() < queues.len() };
        for (queue, committed) in offsets {
            match committed {
                None => progress.unread.push(queue),
                Some(at) => progress.was_read |= at > Position::ZERO,
            }
        }
        Ok(progress)
    }

    /// Stores a start position for each requested queue that has no committed offset.
    fn begin_own_queues(&self, may_be_added: bool, decided: &Decided) -> Result<(), Error> {
        let resolved = run_concurrently(self.asked, |StartRequest { queue, start, .. }| {
            if self.committed(queue)?.is_some() {
                return Ok(None);
            }
            let start = match decided.get(&queue) {
                _ if may_be_added => SeekTo::Earliest,
                Some(at) => SeekTo::Position(*at),
                None => start,
            };
            Ok(Some((queue, self.resolve(queue, start)?)))
        })?;
        let positions: Vec<_> = resolved.into_iter().filter_map(|(_, start)| start).collect();
        self.store(&positions, &|_| false)
    }

    /// Commits the positions. One commit per broker is sent ahead of the others, because a broker
    /// may lose a commit if a topic's first commits arrive concurrently.
    fn store(&self, positions: &[(QueueId, Position)], may_omit: MayOmit<'_>) -> Result<(), Error> {
        let mut brokers = HashSet::new();
        let (ahead, rest): (Vec<_>, Vec<_>) =
            positions.iter().partition(|(queue, _)| brokers.insert(queue.broker()));
        let commit = |(queue, at): (_, Position)| {
            omit_failure(self.client.commit(self.group, queue, at.into()), may_omit(queue))
        };
        run_concurrently(&ahead, commit)?;
        run_concurrently(&rest, commit).map(drop)
    }

    fn committed(&self, queue: QueueId) -> Result<Option<Position>, Error> {
        Ok(self.client.committed(self.group, queue)?.map(Position::from))
    }

    fn resolve(&self, queue: QueueId, at: SeekTo) -> Result<Position, Error> {
        match at {
            SeekTo::Position(position) => Ok(position),
            SeekTo::TimestampMs(time_ms) => self.client.search_offset(queue, time_ms),
            SeekTo::Latest => self.end_at_start(queue),
            _ => bound(self.client, self.group, queue, Bound::Begin),
        }
    }

    /// Returns where the queue ended when the consumer started. If its broker did not report that
    /// in time, the store times of the messages decide.
    fn end_at_start(&self, queue: QueueId) -> Result<Position, Error> {
        if let Some(end) = self.latest.and_then(|latest| latest.end(queue)) {
            return Ok(end);
        }
        if let Some(started_ms) = self.unknown_at_ms {
            return self.start_of_late_queue(queue, started_ms);
        }
        match self.latest.map(|latest| self.client.search_offset(queue, latest.started_ms())) {
            Some(found) if !found.as_ref().is_err_and(Error::is_denied) => found,
            _ => bound(self.client, self.group, queue, Bound::End),
        }
    }

    /// Resolves `Latest` for a topic that had no route when this member started. If the topic is
    /// new, all its messages were sent since then, and must be read. But name servers also forget a
    /// topic while its brokers are down, so the age of the first message decides whether the topic
    /// is new.
    fn start_of_late_queue(&self, queue: QueueId, started_ms: i64) -> Result<Position, Error> {
        let is_new = |stored_ms| stored_ms >= started_ms - CLOCK_MARGIN_MS;
        Ok(match probe(self.client, self.group, queue)? {
            Probed::Bounds(bounds) if bounds.first_stored_ms.is_some_and(is_new) => bounds.begin,
            Probed::Bounds(bounds) => match self.client.search_offset(queue, started_ms) {
                Err(error) if error.is_denied() => bounds.end,
                found => found?,
            },
            Probed::Reset(to) => to,
        })
    }
}

pub(super) fn bound(
    client: &Client,
    group: &str,
    queue: QueueId,
    bound: Bound,
) -> Result<Position, Error> {
    let found = match bound {
        Bound::Begin => client.min_offset(queue),
        Bound::End => client.max_offset(queue),
    };
    if !found.as_ref().is_err_and(Error::is_denied) {
        return found;
    }
    Ok(match probe(client, group, queue)? {
        Probed::Bounds(bounds) => bounds.get(bound),
        Probed::Reset(to) => to,
    })
}

fn probe(client: &Client, group: &str, queue: QueueId) -> Result<Probed, Error> {
    client.at_queue(queue, probe::probe(group, queue), probe::probed)
}

/// Returns whether the start may be settled without a queue whose request fails.
type MayOmit<'a> = &'a (dyn Fn(QueueId) -> bool + Sync);

fn omit_failure<T>(result: Result<T, Error>, may_omit: bool) -> Result<Option<T>, Error> {
    if may_omit { Ok(result.ok()) } else { result.map(Some) }
}

/// Runs a request for each queue, and returns the results of those that are not omitted.
fn run_on_queues<T: Send>(
    queues: &[QueueId],
    may_omit: MayOmit<'_>,
    request: impl Fn(QueueId) -> Result<T, Error> + Sync,
) -> Result<Vec<(QueueId, T)>, Error> {
    let results = run_concurrently(queues, |queue| omit_failure(request(queue), may_omit(queue)))?;
    Ok(results.into_iter().filter_map(|(queue, result)| Some((queue, result?))).collect())
}

/// Runs a request for each item, several at a time, and returns the results in order.
pub(super) fn run_concurrently<I: Copy + Send, T: Send>(
    items: &[I],
    request: impl Fn(I) -> Result<T, Error> + Sync,
) -> Result<Vec<(I, T)>, Error> {
    let (request, mut results) = (&request, Vec::with_capacity(items.len()));
    for chunk in items.chunks(CONCURRENCY) {
        thread::scope(|scope| {
            let spawn = |&item: &I| {
                let builder = thread::Builder::new().name("rocketmq-start".to_owned());
                let thread = builder.spawn_scoped(scope, move || request(item));
                thread.map_err(|error| Error::unreachable(format!("start a thread: {error}")))
            };
            let threads: Vec<_> = chunk.iter().map(spawn).collect();
            for (item, thread) in chunk.iter().zip(threads) {
                let result =
                    thread?.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic));
                results.push((*item, result?));
            }
            Ok::<(), Error>(())
        })?;
    }
    Ok(results)
}
