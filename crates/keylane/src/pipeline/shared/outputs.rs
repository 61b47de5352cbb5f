//! Buffers *outputs*, the messages that listeners produce, until the source has stored them.
//!
//! Each epoch has its own buffer, so the outputs of a lost queue are dropped with it. A shard adds
//! a message's outputs before it marks the message as finished, so any commit that covers the
//! message finds them here, unless they are stored already.
//!
//! Shards only append to `incoming`. The source thread moves those outputs to its [`Buffer`], so no
//! shard waits while it sorts or copies them.

use std::sync::Arc;
use std::time::Duration;

use keylane_source::{Offset, Output, OutputCheck, Source};

pub(crate) use self::buffer::Buffer;
use self::buffer::Entry;
use crate::config::Config;
use crate::sync::{AtomicBool, Mutex, MutexGuard, Ordering};

mod buffer;

/// The outputs of one epoch that are not stored yet.
#[derive(Debug, Default)]
pub(crate) struct Outputs {
    /// `None` if the source does not support outputs.
    destination: Option<Destination>,
    /// Whether the epoch has had any output. Until then, no lock is taken. A message's completion
    /// bit publishes this flag.
    is_used: AtomicBool,
    incoming: Mutex<Incoming>,
    buffer: Mutex<Buffer>,
}

/// How a source stores outputs, and which ones it accepts.
#[derive(Debug)]
struct Destination {
    /// Whether outputs go with the commit that covers their message. Otherwise they precede it.
    is_transactional: bool,
    /// Whether outputs wait for the periodic commit, because the user has set its interval.
    is_periodic: bool,
    /// The maximum size of an output, in bytes.
    largest: usize,
    check: Option<Arc<dyn OutputCheck>>,
}

#[derive(Debug, Default)]
struct Incoming {
    entries: Vec<Entry>,
    /// The number of results with outputs so far.
    results: u64,
}

/// The message that has produced outputs.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Cause {
    pub(crate) offset: Offset,
    /// The hash that identifies the message's key in commit metadata. Only transactions need it.
    pub(crate) key: u64,
    pub(crate) size: usize,
}

/// Why outputs were not accepted.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Declined {
    Unsupported,
    /// The source does not know yet whether it can store them, and may know after this delay.
    Undecided(Duration),
    Unstorable(String),
}

impl Outputs {
    pub(crate) fn new(source: &mut dyn Source, config: &Config) -> Self {
        let destination = match source.transactions() {
            Some(transactions) => Some(Destination {
                is_transactional: true,
                is_periodic: config.transaction_interval.is_none(),
                largest: transactions.output_max(),
                check: transactions.output_check(),
            }),
            None => source.output_sink().map(|sink| Destination {
                is_transactional: false,
                is_periodic: false,
                largest: sink.output_max(),
                check: sink.output_check(),
            }),
        };
        Self { destination, ..Self::default() }
    }

    /// Returns whether outputs are stored exactly once, in the transaction of their commit.
    pub(crate) fn is_transactional(&self) -> bool {
        self.destination.as_ref().is_some_and(|destination| destination.is_transactional)
    }

    /// Returns whether finished messages may have left outputs that should not wait for the
    /// periodic commit.
    #[inline]
    pub(crate) fn needs_flush(&self) -> bool {
        self.is_used.load(Ordering::Relaxed)
            && self.destination.as_ref().is_some_and(|destination| !destination.is_periodic)
    }

    /// Buffers a message's outputs. Must be called before the message is marked as finished.
    pub(crate) fn keep(&self, cause: Cause, outputs: Vec<Output>) -> Result<(), Declined> {
        if outputs.is_empty() {
            return Ok(());
        }
        self.destination.as_ref().ok_or(Declined::Unsupported)?.accept(&outputs)?;
        if !self.is_used.load(Ordering::Relaxed) {
            self.is_used.store(true, Ordering::Relaxed);
        }
        let incoming = &mut *self.incoming.lock();
        incoming.results += 1;
        let mut shared = cause.size;
        for output in outputs {
            let pinned = std::mem::take(&mut shared);
            incoming.entries.push(Entry::new(output, cause, incoming.results, pinned));
        }
        Ok(())
    }

    /// Returns all outputs that are not stored yet, or `None` if the epoch has never had any. Only
    /// the source thread calls this.
    pub(crate) fn buffer(&self) -> Option<MutexGuard<'_, Buffer>> {
        if !self.is_used.load(Ordering::Relaxed) {
            return None;
        }
        let mut buffer = self.buffer.lock();
        buffer.append(&mut self.incoming.lock().entries);
        Some(buffer)
    }

    /// Returns the memory used by all outputs, including those in flight.
    pub(crate) fn bytes(&self) -> usize {
        self.buffer().map_or(0, |buffer| buffer.memory())
    }

    /// Returns whether any output is neither stored nor in flight.
    pub(crate) fn has_waiting(&self) -> bool {
        self.buffer().is_some_and(|buffer| buffer.waiting().next().is_some())
    }

    /// Returns whether the source now rejects any waiting output.
    pub(crate) fn has_rejected(&self) -> bool {
        let Some(Destination { check: Some(check), .. }) = &self.destination else { return false };
        let Some(buffer) = self.buffer() else { return false };
        buffer.waiting().any(|output| check.check(output).is_err())
    }

    /// Takes over the outputs of an epoch that has ended, including those in flight. This epoch
    /// must not have admitted a message yet.
    ///
    /// With transactions, it keeps only the offsets that `is_owed` accepts, because the others are
    /// redelivered. `is_owed` is called with ascending offsets.
    pub(crate) fn inherit(&self, ended: &Self, is_owed: impl FnMut(Offset) -> bool) {
        let Some(mut buffer) = ended.buffer().map(|mut buffer| std::mem::take(&mut *buffer)) else {
            return;
        };
        if self.is_transactional() {
            buffer.retain(is_owed);
        }
        let results = ended.incoming.lock().results;
        self.incoming.lock().results = results;
        *self.buffer.lock() = buffer;
        self.is_used.store(true, Ordering::Relaxed);
    }
}

impl Destination {
    fn accept(&self, outputs: &[Output]) -> Result<(), Declined> {
        let largest = self.largest;
        if let Some(output) = outputs.iter().find(|output| output.size() > largest) {
            let topic = output.topic();
            let size = output.size();
            let error = format!("an output for {topic} has {size} bytes: at most {largest} fit");
            return Err(Declined::Unstorable(error));
        }
        let Some(check) = &self.check else { return Ok(()) };
        if let Some(delay) = outputs.iter().filter_map(|output| check.retry_after(output)).max() {
            return Err(Declined::Undecided(delay));
        }
        outputs.iter().try_for_each(|output| check.check(output)).map_err(Declined::Unstorable)
    }
}
