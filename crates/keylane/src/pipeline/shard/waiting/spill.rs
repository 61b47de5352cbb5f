//! Moves the later messages of a lane to the spill file and back.
//!
//! A lane's messages are, in order: `front`, `reading`, `stored`, `writing`, `back`. Sweeps start the
//! transfers and collect their results; the I/O happens on the spill thread, outside of the mutex.

use std::collections::VecDeque;
use std::io;
use std::sync::Arc;

use keylane_source::{Offset, QueueId};
use parking_lot::Mutex;

use super::segment::Segment;
use super::{Resident, Size, Waiting};
use crate::pipeline::shared::scratch::{Job, Scratch};

/// The most memory that the messages of one segment take, unless it has only one.
const SEGMENT_MAX: usize = 128 << 10;

/// What one sweep may do, and what it has done.
#[derive(Default)]
pub(crate) struct SpillPlan {
    /// The memory that each lane keeps in front, and reads at a time.
    pub(crate) quota: usize,
    /// The least memory that is worth a write. `None`: nothing is written.
    pub(crate) write_min: Option<usize>,
    /// The memory that is left for prefetching.
    pub(crate) room: usize,
    pub(crate) jobs: Vec<Job>,
    pub(crate) is_spilling: bool,
    pub(crate) error: Option<String>,
    /// Queues with messages that have to be fetched from the broker again.
    pub(crate) unreadable: Vec<QueueId>,
}

#[derive(Debug, Default)]
pub(super) struct Tail {
    reading: Option<Transfer<Result<Resident, (QueueId, io::Error)>>>,
    stored: VecDeque<Segment>,
    /// The sum of `stored`.
    on_disk: Size,
    writing: Option<Transfer<Written>>,
    pub(super) back: Resident,
}

/// Messages that a job has.
#[derive(Debug)]
struct Transfer<T> {
    size: Size,
    first: Option<Offset>,
    result: Arc<Mutex<Option<T>>>,
}

#[derive(Debug)]
struct Written {
    segments: Vec<Segment>,
    unwritten: Resident,
    error: Option<io::Error>,
}

impl<T: Send + 'static> Transfer<T> {
    fn start(
        size: Size,
        first: Option<Offset>,
        plan: &mut SpillPlan,
        run: impl FnOnce(&mut Scratch) -> T + Send + 'static,
    ) -> Self {
        let result = Arc::new(Mutex::new(None));
        let wanted = Arc::downgrade(&result);
        plan.jobs.push(Box::new(move |scratch| {
            if let Some(result) = wanted.upgrade() {
                let value = run(scratch);
                *result.lock() = Some(value);
            }
        }));
        Self { size, first, result }
    }

    fn poll(&self) -> Option<T> {
        self.result.lock().take()
    }
}

impl Waiting {
    /// Collects finished transfers, and starts the next ones.
    pub(in crate::pipeline::shard) fn spill(&mut self, plan: &mut SpillPlan) {
        let excess = self.front.size.memory().saturating_sub(plan.quota);
        if self.tail.is_none() && self.len() > 1 && plan.write_min.is_some_and(|min| excess > min) {
            let mut back = std::mem::take(&mut self.front);
            while (self.front.size.memory() < plan.quota
                || !back.messages.front().is_some_and(Segment::can_store))
                && let Some(held) = back.pop_front()
            {
                self.front.push_back(held);
            }
            self.tail = Some(Box::new(Tail { back, ..Tail::default() }));
        }
        let Some(tail) = &mut self.tail else { return };
        tail.finish_write(plan);
        tail.finish_read(&mut self.front, plan);
        let is_low = self.front.size.memory() < plan.quota;
        if is_low && tail.reading.is_none() {
            tail.start_read(self.front.messages.is_empty(), plan);
        }
        if !(is_low && tail.is_resident()) {
            tail.start_write(plan);
        }
        match self.tail.take_if(|tail| tail.is_resident()) {
            Some(tail) => self.front.append(tail.back),
            None => plan.is_spilling = true,
        }
    }
}

impl Tail {
    pub(super) fn sizes(&self) -> (Size, Size) {
        let mut resident = self.back.size;
        self.reading.iter().for_each(|it| resident += it.size);
        self.writing.iter().for_each(|it| resident += it.size);
        (resident, self.on_disk)
    }

    pub(super) fn first(&self) -> Option<Offset> {
        let reading = self.reading.as_ref().and_then(|it| it.first);
        let writing = self.writing.as_ref().and_then(|it| it.first);
        reading.or(self.stored.front().map(|it| it.first)).or(writing).or(self.back.first())
    }

    fn is_resident(&self) -> bool {
        self.reading.is_none() && self.stored.is_empty() && self.writing.is_none()
    }

    fn start_write(&mut self, plan: &mut SpillPlan) {
        let is_worth_it = plan.write_min.is_some_and(|min| self.back.size.memory() > min);
        let is_plain = self.back.messages.front().is_some_and(Segment::can_store);
        if self.writing.is_some() || !is_worth_it || !is_plain {
            return;
        }
        let (unwritten, most) = (std::mem::take(&mut self.back), plan.quota.min(SEGMENT_MAX));
        self.writing =
            Some(Transfer::start(unwritten.size, unwritten.first(), plan, move |scratch| {
                let mut written = Written { segments: Vec::new(), unwritten, error: None };
                loop {
                    match Segment::write(&mut written.unwritten, most, scratch) {
                        Ok(Some(segment)) => written.segments.push(segment),
                        end => return Written { error: end.err(), ..written },
                    }
                }
            }));
    }

    fn finish_write(&mut self, plan: &mut SpillPlan) {
        let Some(written) = self.writing.as_ref().and_then(Transfer::poll) else { return };
        self.writing = None;
        written.segments.iter().for_each(|segment| self.on_disk += segment.on_disk());
        self.stored.extend(written.segments);
        let newer = std::mem::replace(&mut self.back, written.unwritten);
        self.back.append(newer);
        if let Some(error) = written.error {
            plan.error = Some(format!("cannot write to the spill file: {error}"));
        }
    }

    /// A lane that `is_starved` reads one segment even without room: it may be what frees the budget.
    fn start_read(&mut self, is_starved: bool, plan: &mut SpillPlan) {
        let (mut segments, mut size) = (Vec::new(), Size::default());
        while size.memory() < plan.quota
            && let Some(segment) = self.stored.pop_front_if(|it| {
                it.size.memory() <= plan.room || (is_starved && segments.is_empty())
            })
        {
            plan.room = plan.room.saturating_sub(segment.size.memory());
            self.on_disk -= segment.on_disk();
            size += segment.size;
            segments.push(segment);
        }
        let Some(first) = segments.first().map(|segment| segment.first) else { return };
        self.reading = Some(Transfer::start(size, Some(first), plan, move |scratch| {
            let mut read = Resident::default();
            for segment in segments {
                segment.read(scratch, &mut read).map_err(|error| (segment.queue(), error))?;
            }
            Ok(read)
        }));
    }

    fn finish_read(&mut self, front: &mut Resident, plan: &mut SpillPlan) {
        match self.reading.as_ref().and_then(Transfer::poll) {
            Some(Ok(read)) => {
                self.reading = None;
                front.append(read);
            }
            // The transfer stays, so that no later message passes the missing ones.
            Some(Err((queue, error))) => {
                plan.error =
                    Some(format!("cannot read the spill file, refetching {queue}: {error}"));
                plan.unreadable.push(queue);
            }
            None => {}
        }
    }
}
