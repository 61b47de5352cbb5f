//! Finds the bad messages of a batch that has failed as a whole.
//!
//! The messages are redelivered in smaller batches, called *parts*, which go before other work.
//! This repeats until each message has succeeded or has failed in a call of its own. Only that kind
//! of failure counts as an attempt. All messages of a call have the same [`Batching`], so new
//! messages never fail together with a part or a retry.

/// A failed batch of up to this size is retried one message at a time. The value is the default of
/// `batch_max`.
pub(crate) const ONE_BY_ONE_MAX: usize = 32;

/// The number of parts into which a batch is split after a timeout or a panic. Each further failure
/// costs another timeout or another listener instance. With this many parts, a batch of 512 fails
/// only once more before its messages are retried one at a time.
const PARTS_AFTER_COSTLY_FAILURE: usize = 16;

/// Restricts which other messages a message may share a call with.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(in crate::pipeline::shard) enum Batching {
    #[default]
    Normal,
    /// The message has failed in a call of its own, and shares calls only with other such retries.
    /// Usually only one retry is due, so a bad message runs alone again. After an outage, many
    /// retries are due, and they fill batches.
    Retry,
    /// The message's batch has failed, and its next call has at most this many messages.
    Part(u16),
}

impl Batching {
    /// Returns the maximum size of a call with this batching.
    pub(in crate::pipeline::shard) fn limit(self) -> usize {
        match self {
            Self::Part(limit) => limit.into(),
            Self::Normal | Self::Retry => usize::MAX,
        }
    }

    pub(in crate::pipeline::shard) fn is_part(self) -> bool {
        matches!(self, Self::Part(_))
    }

    fn part(limit: usize) -> Self {
        debug_assert!(limit > 0, "no call could take its messages");
        Self::Part(u16::try_from(limit).unwrap_or(u16::MAX))
    }
}

/// A call of several messages that has failed without naming the message at fault.
#[derive(Debug, Clone, Copy)]
pub(super) struct FailedBatch {
    /// The call's [number](crate::pipeline::shard::Call::number).
    pub(super) call: u64,
    pub(super) messages: usize,
    pub(super) batching: Batching,
    /// The call timed out or panicked.
    pub(super) is_costly: bool,
}

/// Chooses the size of the parts into which a shard splits failed batches.
#[derive(Debug)]
pub(in crate::pipeline::shard) struct Splitter {
    batch_max: usize,
    /// The number of calls that had started at the last success.
    succeeded_at: u64,
    /// The number of calls that had started at the last split.
    split_at: u64,
    /// The size of the last split's parts.
    limit: usize,
}

impl Splitter {
    pub(in crate::pipeline::shard) fn new(batch_max: usize) -> Self {
        Self { batch_max, succeeded_at: 0, split_at: 0, limit: 0 }
    }

    #[inline]
    pub(super) fn record_success(&mut self, calls_started: u64) {
        self.succeeded_at = calls_started;
    }

    /// Returns the batching with which the messages of a failed batch are redelivered.
    ///
    /// Concurrent batches that all fail suggest an outage. Splitting each of them would turn
    /// everything in flight into single calls within a few round trips, so only the smallest is
    /// split, and the others are retried whole. This terminates, because a batch is retried whole
    /// only if another batch was split while it ran. At the default batch size, every failed batch
    /// is retried one message at a time.
    pub(super) fn split(&mut self, failed: FailedBatch, calls_started: u64) -> Batching {
        let FailedBatch { call, messages, batching, is_costly } = failed;
        let is_small = messages <= ONE_BY_ONE_MAX;
        let may_be_outage = self.succeeded_at < call && call <= self.split_at;
        if may_be_outage && messages > self.limit && self.batch_max > ONE_BY_ONE_MAX {
            return if batching.is_part() { batching } else { Batching::part(messages) };
        }
        self.split_at = calls_started;
        self.limit = match (is_small, is_costly) {
            (true, _) => 1,
            (false, true) => messages.div_ceil(PARTS_AFTER_COSTLY_FAILURE),
            (false, false) => messages.div_ceil(2),
        };
        debug_assert!(self.limit < messages, "{failed:?} has not become smaller");
        Batching::part(self.limit)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn failed(call: u64, messages: usize) -> FailedBatch {
        FailedBatch { call, messages, batching: Batching::Normal, is_costly: false }
    }

    #[test]
    fn the_size_of_the_parts_follows_the_batch_and_the_cost_of_a_failure() {
        let limits = |is_costly| {
            [2, 32, 33, 500, 5_000, 2_000_000].map(|messages| {
                let failed = FailedBatch { is_costly, ..failed(1, messages) };
                Splitter::new(messages).split(failed, 1).limit()
            })
        };
        assert_eq!(limits(false), [1, 1, 17, 250, 2_500, 65_535]);
        assert_eq!(limits(true), [1, 1, 3, 32, 313, 65_535]);
    }

    #[test]
    fn of_concurrent_failures_only_the_smallest_is_split_until_a_call_succeeds() {
        let mut splitter = Splitter::new(500);
        let limits = [(1, 500), (2, 500), (3, 250), (4, 32), (5, 32), (6, 500)]
            .map(|(call, messages)| splitter.split(failed(call, messages), 8).limit());
        assert_eq!(limits, [250, 500, 125, 1, 32, 500]);
        splitter.record_success(8);
        assert_eq!(splitter.split(failed(7, 500), 8).limit(), 250);
        let mut splitter = Splitter::new(32);
        assert_eq!([1, 2].map(|call| splitter.split(failed(call, 32), 2).limit()), [1, 1]);
    }
}
