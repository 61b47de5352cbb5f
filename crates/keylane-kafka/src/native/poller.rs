//! A producer with a thread that sleeps until there is an event to serve.
//!
//! `rdkafka`'s `ThreadedProducer` wakes ten times a second, and spins through the last millisecond of
//! each poll because librdkafka's timeouts are whole milliseconds.

use std::ffi::c_void;
use std::ops::Deref;
use std::ptr::{self, NonNull};
use std::sync::Arc;
use std::thread::{Builder, JoinHandle};
use std::time::{Duration, Instant};

use rdkafka::producer::{BaseProducer, Producer, ProducerContext};
use rdkafka_sys as sys;

use super::on_activity;
use crate::signal::Signal;

/// How long dropping the producer waits for messages that are still in flight.
const LINGER: Duration = Duration::from_millis(100);
const SLEEP_MAX: Duration = Duration::from_secs(5);

pub(crate) struct PolledProducer<C: ProducerContext> {
    producer: Arc<BaseProducer<C>>,
    /// The signal that the polling thread sleeps on. Calling its `wake` method stops the thread.
    signal: Arc<Signal>,
    thread: Option<JoinHandle<()>>,
}

impl<C: ProducerContext + 'static> PolledProducer<C> {
    pub(crate) fn start(producer: BaseProducer<C>) -> std::io::Result<Self> {
        let (producer, signal) = (Arc::new(producer), Arc::new(Signal::default()));
        let shared = (Arc::clone(&producer), Arc::clone(&signal));
        let thread = Builder::new().name("kafka-producer".to_owned());
        let thread = thread.spawn(move || Events::watch(&shared.0, &shared.1).serve())?;
        Ok(Self { producer, signal, thread: Some(thread) })
    }
}

impl<C: ProducerContext> Deref for PolledProducer<C> {
    type Target = BaseProducer<C>;

    fn deref(&self) -> &BaseProducer<C> {
        &self.producer
    }
}

impl<C: ProducerContext> Drop for PolledProducer<C> {
    fn drop(&mut self) {
        self.signal.wake();
        if let Some(Err(_)) = self.thread.take().map(JoinHandle::join) {
            log::error!("kafka: the producer's thread panicked");
        }
    }
}

/// A producer's main queue, which raises the signal whenever it stops being empty.
struct Events<'a, C: ProducerContext> {
    raw: NonNull<sys::rd_kafka_queue_t>,
    producer: &'a BaseProducer<C>,
    signal: &'a Signal,
}

impl<'a, C: ProducerContext> Events<'a, C> {
    fn watch(producer: &'a BaseProducer<C>, signal: &'a Signal) -> Self {
        // SAFETY: the client is alive for `'a`.
        let raw = unsafe { sys::rd_kafka_queue_get_main(producer.client().native_ptr()) };
        let raw = NonNull::new(raw).expect("every client has a main queue");
        let opaque = ptr::from_ref(signal).cast_mut().cast::<c_void>();
        // SAFETY: the signal is alive until Drop has removed the callback, under the queue's lock.
        unsafe { sys::rd_kafka_queue_cb_event_enable(raw.as_ptr(), Some(on_activity), opaque) }
        Self { raw, producer, signal }
    }

    fn serve(&self) {
        while !self.signal.take_woken() {
            // SAFETY: the queue is alive until Drop.
            match unsafe { sys::rd_kafka_queue_length(self.raw.as_ptr()) } {
                // An event that arrives after the length check raises the signal, so the wait
                // cannot miss it.
                0 => self.signal.wait_until(Instant::now() + SLEEP_MAX),
                _ => self.producer.poll(Duration::ZERO),
            }
        }
        // Messages that are still unsent are reported as purged when the producer is dropped.
        _ = self.producer.flush(LINGER);
    }
}

impl<C: ProducerContext> Drop for Events<'_, C> {
    fn drop(&mut self) {
        // SAFETY: we own a reference to the queue until it is destroyed below.
        unsafe { sys::rd_kafka_queue_cb_event_enable(self.raw.as_ptr(), None, ptr::null_mut()) }
        // SAFETY: our reference is released once, while the client is alive.
        unsafe { sys::rd_kafka_queue_destroy(self.raw.as_ptr()) }
    }
}
