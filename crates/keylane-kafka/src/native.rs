//! The only module that calls librdkafka's C interface directly; its own interface is safe.
//!
//! It provides what the safe wrappers of `rdkafka` lack: partition queues with adjustable
//! [`routes`], the batched read ([`batch`]), lookups ([`lookup`]), commits whose results arrive on
//! a queue ([`event`]), and a client that outlives its source.
//!
//! # Invariants
//!
//! 1. **The handle outlives everything made from it.** Queues, lookups in flight and messages hold
//!    an `Arc` of [`Handle`], because `rd_kafka_destroy` blocks forever while a message is alive.
//!    Dropping the last `Arc` destroys the client on a separate thread, so neither a stop nor a
//!    shard thread waits for it.
//! 2. **Partition lists never outlive a call.** A list that was passed to pause or seek keeps
//!    hidden references to partitions, which would keep the client alive.
//! 3. **One thread reads.** librdkafka's batched read is not safe during a concurrent seek, pause
//!    or rebalance. [`Reader`](batch::Reader) and [`Client`] are used only by the thread that owns
//!    the source (`&mut`); they are `Send`, and are not shared.
//! 4. **Callbacks only raise a flag.** librdkafka calls [`on_activity`] while it holds its locks,
//!    so the callback uses only the [`Signal`] and never calls librdkafka.

use std::ffi::{CStr, CString, c_char, c_int, c_void};
use std::io;
use std::mem::ManuallyDrop;
use std::ptr::{self, NonNull};
use std::sync::Arc;
use std::thread::{Builder, JoinHandle, sleep};
use std::time::{Duration, Instant};

use keylane_source::QueueId;
use parking_lot::Mutex;
use rdkafka::types::RDKafkaRespErr;
use rdkafka::{ClientConfig, TopicPartitionList};
use rdkafka_sys as sys;

use crate::Error;
use crate::properties::config_error;
use crate::signal::Signal;
use crate::token::Tokens;

pub(crate) mod batch;
mod create;
mod destroyer;
pub(crate) mod event;
mod group;
mod group_config;
mod heap;
mod list;
mod lookup;
#[cfg(any(feature = "tls", target_os = "linux"))]
mod openssl;
mod partitioner;
mod poller;
mod produce;
mod routes;
pub(crate) mod token;
mod topics;
mod traffic;
mod version;

pub(crate) use batch::{FetchError, Reader, Run, Tail};
pub(crate) use create::create_topic;
pub(crate) use event::{Code, Event, Partition};
pub(crate) use group::{Group, commit_transaction, flush};
pub(crate) use group_config::topic_setting;
pub(crate) use heap::trim_heaps;
pub(crate) use list::{list_at, list_committing};
use list::{list_of, partition_of, set_leader_epochs};
use lookup::Lookups;
pub(crate) use lookup::{Reply, locate, watermarks};
pub(crate) use partitioner::Partitioner;
pub(crate) use poller::PolledProducer;
pub(crate) use produce::{Opaque, enqueue};
pub(crate) use routes::Routes;
pub(crate) use topics::Topic;
pub(crate) use version::{is_tested_version, version_name};

/// Matches a reply to its request. librdkafka carries it as an opaque pointer.
pub(crate) type Tag = usize;

/// A librdkafka consumer. It is destroyed on a separate thread when the last `Arc` is dropped.
struct Handle {
    raw: NonNull<sys::rd_kafka_t>,
    /// The signal that librdkafka's callbacks raise. It must live until the client is destroyed.
    signal: Arc<Signal>,
}

// SAFETY: librdkafka's handles may be used from any thread (its manual, "Threads and callbacks").
unsafe impl Send for Handle {}
// SAFETY: handles are thread-safe, and invariant 3 separates the calls that must not be concurrent.
unsafe impl Sync for Handle {}

impl Drop for Handle {
    fn drop(&mut self) {
        /// Moves the client to the thread that destroys it.
        struct PendingDestroy(
            NonNull<sys::rd_kafka_t>,
            #[expect(dead_code, reason = "kept alive")] Arc<Signal>,
        );
        // SAFETY: a handle may be used from any thread, and this is its only owner.
        unsafe impl Send for PendingDestroy {}
        impl PendingDestroy {
            fn destroy(self) {
                // Do not leave the group here: `begin_close` does that, with a deadline. If it was
                // not called, the session expires as after a crash.
                let flags = sys::RD_KAFKA_DESTROY_F_NO_CONSUMER_CLOSE;
                // SAFETY: this is the last reference, because queues and messages held an `Arc` of
                // the handle.
                unsafe { sys::rd_kafka_destroy_flags(self.0.as_ptr(), flags) }
            }
        }
        let pending = PendingDestroy(self.raw, Arc::clone(&self.signal));
        let thread = Builder::new().name("kafka-destroy".to_owned());
        let mut running = DESTROYING.lock();
        running.retain(|thread| !thread.is_finished());
        match thread.spawn(move || pending.destroy()) {
            Ok(thread) => running.push(thread),
            Err(error) => {
                log::warn!("kafka client leaked, cannot start a thread to destroy it: {error}");
            }
        }
    }
}

/// The threads that destroy consumers.
static DESTROYING: Mutex<Vec<JoinHandle<()>>> = Mutex::new(Vec::new());

/// Waits until all dropped consumers are destroyed. Returns `false` if the deadline passes first.
/// Call this before the process exits, because exiting frees global library state that those
/// consumers still use.
pub fn await_destroyed(deadline: Instant) -> bool {
    loop {
        let is_done = DESTROYING.lock().iter().all(JoinHandle::is_finished);
        if is_done || Instant::now() >= deadline {
            return is_done;
        }
        sleep(Duration::from_millis(2));
    }
}

/// Raises the signal whose address was given to `rd_kafka_queue_cb_event_enable`.
extern "C" fn on_activity(_client: *mut sys::rd_kafka_t, signal: *mut c_void) {
    // SAFETY: `signal` points to a `Signal` that outlives the queue's callback.
    let signal = unsafe { &*signal.cast::<Signal>() };
    signal.activity();
}

/// Records a broker's throttle time. Runs on the thread that polls the client's events.
extern "C" fn on_throttle(
    _client: *mut sys::rd_kafka_t,
    _broker: *const c_char,
    _broker_id: i32,
    time_ms: c_int,
    signal: *mut c_void,
) {
    // SAFETY: the client's opaque pointer is the address of the Signal in the handle's Arc.
    let signal = unsafe { &*signal.cast::<Signal>() };
    if let Ok(time_ms @ 1..) = u64::try_from(time_ms) {
        signal.throttled(Duration::from_millis(time_ms));
    }
}

/// An owned reference to a librdkafka event or message queue.
pub(crate) struct Queue {
    raw: NonNull<sys::rd_kafka_queue_t>,
    client: Arc<Handle>,
}

// SAFETY: librdkafka's queues may be used from any thread.
unsafe impl Send for Queue {}
// SAFETY: queues may be used from any thread, and only one thread reads (invariant 3).
unsafe impl Sync for Queue {}

impl Queue {
    /// Raises the client's signal whenever the queue stops being empty.
    fn watched(self) -> Self {
        let signal = Arc::as_ptr(&self.client.signal).cast_mut().cast::<c_void>();
        let (queue, callback) = (self.raw.as_ptr(), Some(on_activity as _));
        // SAFETY: the queue and the signal are alive until `Drop` has removed the callback.
        unsafe { sys::rd_kafka_queue_cb_event_enable(queue, callback, signal) }
        self
    }
}

impl Drop for Queue {
    fn drop(&mut self) {
        let queue = self.raw.as_ptr();
        // SAFETY: we own a reference to the queue until it is destroyed below.
        unsafe { sys::rd_kafka_queue_cb_event_enable(queue, None, ptr::null_mut()) }
        // SAFETY: our reference is released once, and the `Arc` keeps the client alive.
        unsafe { sys::rd_kafka_queue_destroy(queue) }
    }
}

/// A safe interface to a librdkafka consumer. No method blocks, except [`seek`](Self::seek), which
/// has a timeout.
pub(crate) struct Client {
    handle: Arc<Handle>,
    /// Rebalances and errors.
    events: Queue,
    /// librdkafka's log lines. They have their own queue for two reasons: in the `events` queue
    /// they would overtake other events, and polling the `events` queue can itself log another
    /// line.
    logs: Queue,
    /// Results of commits.
    pub(crate) replies: Queue,
    /// The messages that are ready for the reader, from all partitions.
    messages: Arc<Queue>,
    lookups: Lookups,
    tokens: Option<Tokens>,
}

impl Client {
    pub(crate) fn new(
        config: &ClientConfig,
        signal: Arc<Signal>,
        tokens: Option<Tokens>,
    ) -> Result<Self, Error> {
        is_tested_version();
        let native = config.create_native_config().map_err(|e| Error::new(config_error(&e)))?;
        // Enable token events only if we supply tokens. Otherwise these events would stop
        // librdkafka from fetching tokens itself.
        let token_wanted = sys::RD_KAFKA_EVENT_OAUTHBEARER_TOKEN_REFRESH;
        let events = if tokens.is_some() { token_wanted } else { 0 }
            | sys::RD_KAFKA_EVENT_REBALANCE
            | sys::RD_KAFKA_EVENT_OFFSET_COMMIT
            | sys::RD_KAFKA_EVENT_ERROR
            | sys::RD_KAFKA_EVENT_LOG;
        // SAFETY: we own the configuration, and it is alive.
        unsafe { sys::rd_kafka_conf_set_events(native.ptr(), events) }
        // SAFETY: the configuration is alive, and the handle keeps the signal until the client is
        // destroyed.
        unsafe {
            sys::rd_kafka_conf_set_opaque(native.ptr(), Arc::as_ptr(&signal).cast_mut().cast())
        }
        // SAFETY: we own the configuration, and it is alive.
        unsafe { sys::rd_kafka_conf_set_throttle_cb(native.ptr(), Some(on_throttle)) }
        // SAFETY: the configuration is alive, and the handle keeps the signal until the client is
        // destroyed.
        unsafe { traffic::count_fetches(native.ptr(), Arc::as_ptr(&signal)) }
        let mut text = [0; 512];
        let kind = sys::rd_kafka_type_t::RD_KAFKA_CONSUMER;
        let (conf, at, size) = (native.ptr(), text.as_mut_ptr(), text.len());
        // SAFETY: on success the call takes ownership of the configuration. Otherwise it writes at
        // most `size` bytes.
        let raw = unsafe { sys::rd_kafka_new(kind, conf, at, size) };
        let Some(raw) = NonNull::new(raw) else {
            return Err(Error::new(format!("create the Kafka client: {}", text_of(&text))));
        };
        // The client owns the configuration now.
        let _ = ManuallyDrop::new(native);
        Self::with_queues(Arc::new(Handle { raw, signal }), tokens)
    }

    fn with_queues(handle: Arc<Handle>, tokens: Option<Tokens>) -> Result<Self, Error> {
        let rk = handle.raw.as_ptr();
        // Redirect the main queue's events (errors) to the consumer queue, so that only one is
        // polled.
        // SAFETY: the client is a consumer with a group, and is not yet subscribed.
        unsafe { sys::rd_kafka_poll_set_consumer(rk) };
        let queue = |raw| {
            let raw =
                NonNull::new(raw).ok_or_else(|| Error::new("the Kafka client has no queue"))?;
            Ok::<_, Error>(Queue { raw, client: Arc::clone(&handle) }.watched())
        };
        // SAFETY: returns a reference to the consumer queue, or NULL.
        let events = queue(unsafe { sys::rd_kafka_queue_get_consumer(rk) })?;
        // SAFETY: the client is alive, and we own the new queue.
        let logs = queue(unsafe { sys::rd_kafka_queue_new(rk) })?;
        // SAFETY: `log.queue` is set, and librdkafka takes its own reference to the queue.
        unsafe { sys::rd_kafka_set_log_queue(rk, logs.raw.as_ptr()) };
        // SAFETY: the client is alive, and we own the new queue.
        let replies = queue(unsafe { sys::rd_kafka_queue_new(rk) })?;
        // SAFETY: the client is alive, and we own the new queue.
        let messages = Arc::new(queue(unsafe { sys::rd_kafka_queue_new(rk) })?);
        Ok(Self { handle, events, logs, replies, messages, lookups: Lookups::default(), tokens })
    }

    fn rk(&self) -> *mut sys::rd_kafka_t {
        self.handle.raw.as_ptr()
    }

    /// Returns the next log line or, if there is none, the next event. Polling for events resets
    /// librdkafka's `max.poll.interval.ms` timer.
    pub(crate) fn next_event(&self) -> Option<Event> {
        self.logs.next().or_else(|| self.events.next())
    }

    /// Creates a message reader, which copies headers if `headers` is set. Fails if the reader's
    /// helper thread cannot be started.
    pub(crate) fn reader(&self, headers: bool) -> io::Result<Reader> {
        Reader::new(Arc::clone(&self.messages), headers)
    }

    /// Adds the bootstrap servers that the client does not have yet. librdkafka removes them again
    /// at the next metadata response.
    pub(crate) fn add_servers(&self, servers: &str) {
        let Ok(servers) = CString::new(servers) else { return };
        // SAFETY: the client is alive, and copies the list.
        unsafe { sys::rd_kafka_brokers_add(self.rk(), servers.as_ptr()) };
    }

    pub(crate) fn subscribe(&self, topics: &[String]) -> Result<(), Code> {
        let mut list = TopicPartitionList::with_capacity(topics.len());
        for topic in topics {
            list.add_topic_unassigned(topic);
        }
        // SAFETY: the list is alive for the call.
        accepted(unsafe { sys::rd_kafka_subscribe(self.rk(), list.ptr()) })
    }

    /// Revokes all partitions and leaves the group. A later subscription waits until the group has
    /// been left.
    pub(crate) fn unsubscribe(&self) -> Result<(), Code> {
        // SAFETY: the client is alive for the call.
        accepted(unsafe { sys::rd_kafka_unsubscribe(self.rk()) })
    }

    /// Creates the routes from partitions to the reader. `queued_messages` must be the client's
    /// `queued.min.messages`.
    pub(crate) fn routes(&self, queued_messages: usize) -> Routes {
        Routes::new(Arc::clone(&self.messages), queued_messages)
    }

    /// Assigns these partitions at these offsets.
    pub(crate) fn assign(&self, partitions: &[(QueueId, i64)]) -> Result<(), Code> {
        let list = list_at(partitions)?;
        if self.is_incremental() {
            // SAFETY: the list is alive for the call, and we own the returned error.
            take_error(unsafe { sys::rd_kafka_incremental_assign(self.rk(), list.ptr()) })
        } else {
            // SAFETY: the list is alive for the call.
            accepted(unsafe { sys::rd_kafka_assign(self.rk(), list.ptr()) })
        }
    }

    /// Unassigns these partitions. The eager protocol always unassigns all partitions.
    pub(crate) fn unassign(&self, partitions: &[QueueId]) -> Result<(), Code> {
        if self.is_incremental() {
            let list = list_of(partitions);
            // SAFETY: the list is alive for the call, and we own the returned error.
            take_error(unsafe { sys::rd_kafka_incremental_unassign(self.rk(), list.ptr()) })
        } else {
            // SAFETY: NULL is allowed, and clears the whole assignment.
            accepted(unsafe { sys::rd_kafka_assign(self.rk(), ptr::null()) })
        }
    }

    /// Whether the group's protocol changes assignments incrementally (cooperative or KIP-848).
    pub(crate) fn is_incremental(&self) -> bool {
        // SAFETY: returns a static string, or NULL if there is no group.
        let name = unsafe { sys::rd_kafka_rebalance_protocol(self.rk()) };
        if name.is_null() {
            return false;
        }
        // SAFETY: `name` is a non-NULL, zero-terminated static string.
        let name = unsafe { CStr::from_ptr(name) };
        name == c"COOPERATIVE"
    }

    /// Whether the assignment is lost, so that no more offsets may be committed.
    pub(crate) fn assignment_lost(&self) -> bool {
        // SAFETY: the client is alive.
        unsafe { sys::rd_kafka_assignment_lost(self.rk()) != 0 }
    }

    /// Pauses or resumes these partitions. Pausing drops their prefetched messages.
    pub(crate) fn pause(&self, queues: &[QueueId], pause: bool) {
        let list = list_of(queues);
        if pause {
            // SAFETY: the list is alive for the call.
            unsafe { sys::rd_kafka_pause_partitions(self.rk(), list.ptr()) };
        } else {
            // SAFETY: the list is alive for the call.
            unsafe { sys::rd_kafka_resume_partitions(self.rk(), list.ptr()) };
        }
    }

    /// Seeks the partitions, and waits up to `timeout` for librdkafka's thread to apply that; no
    /// request is sent. Returns one result per partition, in the same order.
    pub(crate) fn seek(
        &self,
        partitions: &[(QueueId, i64)],
        leader_epochs: impl Iterator<Item = Option<i32>>,
        timeout: Duration,
    ) -> Result<Vec<Result<(), Code>>, Code> {
        let mut list = list_at(partitions)?;
        set_leader_epochs(&mut list, leader_epochs);
        // SAFETY: the list is alive for the call, and we own the returned error.
        take_error(unsafe {
            sys::rd_kafka_seek_partitions(self.rk(), list.ptr(), millis(timeout))
        })?;
        // SAFETY: the list is alive and nobody else holds it.
        let seen = unsafe { event::partitions(list.ptr()) };
        let result = |(queue, _): &(QueueId, i64)| {
            let found = seen.iter().find(|partition| partition.queue == *queue);
            found.map_or(Err(Code::UNKNOWN_PARTITION), Partition::accepted)
        };
        Ok(partitions.iter().map(result).collect())
    }

    /// Commits offsets asynchronously. The result arrives as [`Event::Stored`].
    pub(crate) fn commit(&self, offsets: &TopicPartitionList, tag: Tag) -> Result<(), Code> {
        let replies = self.replies.raw.as_ptr();
        let (rk, list, tag) = (self.rk(), offsets.ptr(), opaque(tag));
        // SAFETY: the list is copied. The tag is returned unchanged, and is never dereferenced.
        accepted(unsafe { sys::rd_kafka_commit_queue(rk, list, replies, None, tag) })
    }

    /// Handles [`Event::TokenWanted`] on a new thread, because getting a token may block.
    pub(crate) fn refresh_token(&self) {
        let Some(tokens) = self.tokens.clone() else { return };
        let client = Arc::clone(&self.handle);
        let refresh = move || {
            // SAFETY: the client is alive as long as the Arc.
            unsafe { token::refresh(client.raw.as_ptr(), &tokens) }
        };
        if let Err(error) = Builder::new().name("kafka-token".to_owned()).spawn(refresh) {
            // SAFETY: the client is alive.
            unsafe { token::fail(self.rk(), &format!("start a thread: {error}")) }
        }
    }

    /// Returns a snapshot of this member's group metadata.
    pub(crate) fn group(&self) -> Option<Group> {
        // SAFETY: the client is alive.
        unsafe { Group::of(self.rk()) }
    }

    /// Whether the client is a member of the group, which means that it has a generation.
    pub(crate) fn is_member(&self) -> bool {
        self.generation() > 0
    }

    /// Whether the client has a member id. A classic member forgets its id when its session ends.
    pub(crate) fn has_member_id(&self) -> bool {
        self.group().is_some_and(|group| !group.member_id().is_empty())
    }

    pub(crate) fn generation(&self) -> i32 {
        self.group().map_or(-1, |group| group.generation())
    }

    /// Returns the partition's high watermark from the last fetch.
    pub(crate) fn end_of(&self, queue: QueueId) -> Option<i64> {
        let topic = CString::new(queue.topic()).ok()?;
        let (mut begin, mut end) = (-1, -1);
        let (at, low, high) = (topic.as_ptr(), &raw mut begin, &raw mut end);
        let partition = partition_of(queue);
        // SAFETY: the call only writes the two offsets.
        let code =
            unsafe { sys::rd_kafka_get_watermark_offsets(self.rk(), at, partition, low, high) };
        (accepted(code).is_ok() && end >= 0).then_some(end)
    }

    /// Starts to leave the group. Until [`is_closed`](Self::is_closed), acknowledge each rebalance
    /// event with [`unassign_while_closing`](Self::unassign_while_closing).
    ///
    /// From then on, neither query the group nor change the assignment: a call that races with the
    /// group's termination gets no reply and blocks indefinitely.
    pub(crate) fn begin_close(&self) -> Result<(), Code> {
        let events = self.events.raw.as_ptr();
        // SAFETY: the queue is alive, and we own the returned error.
        take_error(unsafe { sys::rd_kafka_consumer_close_queue(self.rk(), events) })
    }

    /// Acknowledges a rebalance event of any kind and protocol after
    /// [`begin_close`](Self::begin_close).
    ///
    /// The group may terminate without waiting for the acknowledgement, so a detached thread makes
    /// the call. If the call blocks, that thread and the client leak, but the close completes.
    pub(crate) fn unassign_while_closing(&self) {
        let client = Arc::clone(&self.handle);
        let unassign = move || {
            // SAFETY: the `Arc` keeps the client alive. NULL clears the whole assignment.
            let code = unsafe { sys::rd_kafka_assign(client.raw.as_ptr(), ptr::null()) };
            if let Err(code) = accepted(code) {
                log::debug!("kafka: unassign during the close: {code}");
            }
        };
        if let Err(error) = Builder::new().name("kafka-unassign".to_owned()).spawn(unassign) {
            log::warn!("kafka: cannot start a thread to leave the group: {error}");
        }
    }

    pub(crate) fn is_closed(&self) -> bool {
        // SAFETY: the client is alive.
        unsafe { sys::rd_kafka_consumer_closed(self.rk()) != 0 }
    }
}

fn opaque(tag: Tag) -> *mut c_void {
    ptr::without_provenance_mut(tag)
}

fn millis(time: Duration) -> c_int {
    c_int::try_from(time.as_millis()).unwrap_or(c_int::MAX)
}

fn accepted(code: RDKafkaRespErr) -> Result<(), Code> {
    Code::from(code).accepted()
}

/// Converts a librdkafka error object into a result, and destroys it. NULL means success.
fn take_error(error: *mut sys::rd_kafka_error_t) -> Result<(), Code> {
    if error.is_null() {
        return Ok(());
    }
    // SAFETY: `error` is a live error object that we own.
    let code = unsafe { event::raw::rd_kafka_error_code(error) };
    // SAFETY: we own this object, and destroy it once.
    unsafe { sys::rd_kafka_error_destroy(error) };
    Err(code)
}

/// Converts the zero-terminated text in `buffer` to a `String`.
fn text_of(buffer: &[c_char]) -> String {
    let bytes: Vec<u8> =
        buffer.iter().take_while(|&&c| c != 0).map(|&c| c.cast_unsigned()).collect();
    String::from_utf8_lossy(&bytes).into_owned()
}
