//! The builder's tuning options, whose defaults suit most programs.

use std::sync::Arc;
use std::time::Duration;

use keylane_source::Message;

use super::ConsumerBuilder;
#[cfg(doc)]
use crate::Consumer;
use crate::config::OutOfRange;
use crate::config::Setting;

/// # Commits and rebalances
impl ConsumerBuilder {
    /// Sets how often changed offsets are committed. Default: 1 s; 1 ms to 1 h.
    ///
    /// With exactly-once outputs, each commit is a transaction that makes them readable. The default
    /// is then 80 ms while outputs wait.
    pub fn commit_interval(mut self, interval: Duration) -> Self {
        self.config.commit_interval = interval;
        self.config.transaction_interval = None;
        self
    }

    /// Commits a queue as soon as this many of its messages have been finished since the last
    /// commit. Default: off; at least 1.
    pub fn commit_count(mut self, messages: u64) -> Self {
        self.config.commit_count = Some(messages);
        self
    }

    /// Limits how long a rebalance waits for a revoked queue's levelling, running calls and
    /// [`on_revoked`](crate::Listener::on_revoked) hooks; 1 ms to 1 h.
    ///
    /// By default it waits as long as the group allows, or about 70 s if the group has no limit.
    /// With that default, running calls are awaited for at most
    /// [`call_timeout`](Self::call_timeout), if you have set it.
    ///
    /// This timeout is also the grace period of calls when their queue is paused, repositioned or
    /// lost. In those cases, the default is 10 s.
    #[doc(alias("rebalance"))]
    pub fn revoke_timeout(mut self, timeout: Duration) -> Self {
        self.config.revoke_timeout = Setting::Chosen(timeout);
        self
    }

    /// Sets whether to use the source's queue locks, if it has them (RocketMQ). Default: `true`.
    ///
    /// Without locks, two members may both deliver a queue's messages while its owner changes.
    pub fn queue_locks(mut self, use_them: bool) -> Self {
        self.config.queue_locks = use_them;
        self
    }

    /// Sets where to continue if the broker no longer has the next message. Default:
    /// [`OutOfRange::Earliest`]. If this is not set and an offset lies beyond the end of its queue,
    /// RocketMQ may resume at the end.
    pub fn out_of_range(mut self, policy: OutOfRange) -> Self {
        self.config.out_of_range = Some(policy);
        self
    }

    /// Marks the messages that concern every key of their queue, such as a `TRUNCATE` in a change
    /// stream. A barrier starts after all earlier messages of its queue are finished, and no later
    /// message starts until the barrier is finished. Other queues continue. Default: none.
    ///
    /// The function runs on the thread that polls the source, so it must not block or use the
    /// [`Consumer`]. If it panics, the message counts as a barrier. Each call of this method adds a
    /// function, and a message is a barrier if any of them returns true.
    ///
    /// Do not use it with an orderly listener without auto-commit: a barrier waits indefinitely for
    /// messages that are not committed.
    pub fn barrier(
        mut self,
        is_barrier: impl Fn(&Message) -> bool + Send + Sync + 'static,
    ) -> Self {
        self.config.barrier = Some(match self.config.barrier.take() {
            Some(earlier) => Arc::new(move |message| earlier(message) || is_barrier(message)),
            None => Arc::new(is_barrier),
        });
        self
    }
}

/// # Memory and backpressure
impl ConsumerBuilder {
    /// Sets how many bytes of key, payload and headers may be in flight in all queues together.
    /// Default: 64 MiB; 1 byte to 1 TiB. Choose it larger than any message.
    ///
    /// The limit is divided among the queues like [`in_flight_max`](Self::in_flight_max). A message
    /// larger than its queue's share is admitted once no other message of that queue is in flight.
    /// A message larger than the whole budget is admitted alone. If such a message has waited two
    /// seconds for other messages to finish, it is admitted anyway and exceeds the budget. The
    /// event [`Held`](crate::Event::Held) identifies a message that still waits.
    pub fn in_flight_bytes_max(mut self, bytes: usize) -> Self {
        self.config.in_flight_bytes_max = bytes;
        self
    }

    /// Sets how many fetched messages may be unfinished before backpressure pauses queues; 1 to 100
    /// million.
    ///
    /// The default adapts to the throughput: about two seconds of work, and more if workers would
    /// be idle, up to a maximum. That maximum is the largest of three numbers: 10,000 messages, 64
    /// messages per shard, and two batches per shard. The third number is capped at one message per
    /// 512 bytes of [`in_flight_bytes_max`](Self::in_flight_bytes_max). With tenants, with
    /// `newest_per_key` and in the other modes, the default is always the maximum.
    ///
    /// Half of the limit is reserved for the assigned queues in equal parts, at least one message
    /// each, and the other half is shared. Stuck queues therefore cannot starve the others.
    ///
    /// Messages that are parked behind their own key do not count, so one stuck key cannot use the
    /// limit up. `in_flight_bytes_max` bounds those.
    #[doc(alias("backpressure"))]
    pub fn in_flight_max(mut self, messages: usize) -> Self {
        self.config.in_flight_max = Setting::Chosen(messages);
        self
    }

    /// Sets how many messages of one queue may be in flight. Default: no per-queue limit; 1 to
    /// [`in_flight_max`](Self::in_flight_max).
    pub fn queue_in_flight_max(mut self, messages: usize) -> Self {
        self.config.queue_in_flight_max = Some(messages);
        self
    }

    /// Sets how many messages of a queue may be fetched beyond its first unfinished message,
    /// whether they are finished or not. Default: 100,000; 1 to 2^32.
    ///
    /// A restart redelivers at most this many finished messages of a queue. Messages that commit
    /// metadata covers do not count, up to 10 million of them.
    pub fn span_max(mut self, messages: u64) -> Self {
        self.config.span_max = messages;
        self
    }

    /// Sets the maximum number of messages per fetch of a queue; 1 to 1,048,576.
    ///
    /// The default is 512. With more than 32 threads or futures on few queues, it grows with the
    /// throughput, up to 4,096, so that one queue of a distant broker can keep them busy.
    pub fn fetch_max(mut self, messages: usize) -> Self {
        self.config.fetch_max = messages;
        self.config.grown_fetch_max = Some(messages);
        self
    }

    /// Sets the maximum number of bytes per fetch of a queue. Default: 4 MiB; 1 byte to 1 TiB.
    pub fn fetch_bytes_max(mut self, bytes: usize) -> Self {
        self.config.fetch_bytes_max = bytes;
        self
    }

    /// Sets how many messages may wait in the channel of one shard. Default: 1,024, or two batches
    /// as for [`in_flight_max`](Self::in_flight_max); 1 to 1,048,576.
    ///
    /// Messages that do not fit wait outside the channel, so this does not bound memory. It has no
    /// effect in queue-locked mode, which has no channels.
    pub fn channel_capacity(mut self, messages: usize) -> Self {
        self.sizes.channel_capacity = Some(messages);
        self
    }
}

/// # Threads
impl ConsumerBuilder {
    /// Sets the prefix of the threads' names. Default: `"keylane"`, as in `keylane-source` and
    /// `keylane-shard-3`.
    pub fn thread_name(mut self, name: impl Into<String>) -> Self {
        self.config.thread_name = name.into();
        self
    }

    /// Sets the stack size of each thread that calls the listener, in bytes. Default: 2 MiB; 16 KiB
    /// to 1 GiB.
    pub fn stack_size(mut self, bytes: usize) -> Self {
        self.config.stack_size = bytes;
        self
    }
}
