//! The consumer group metadata that a transaction needs to commit offsets.

use std::ptr::NonNull;
use std::time::Duration;

use rdkafka::client::Client;
use rdkafka::{ClientContext, TopicPartitionList};
use rdkafka_sys as sys;

use super::event::{raw, text_at};
use super::{accepted, millis};
use crate::transactions::{Failure, Kind};

/// A snapshot of this member's group metadata. The broker rejects offsets from an outdated
/// generation.
pub(crate) struct Group(NonNull<sys::rd_kafka_consumer_group_metadata_t>);

// SAFETY: the metadata is not tied to a thread or a client.
unsafe impl Send for Group {}
// SAFETY: librdkafka only reads the metadata.
unsafe impl Sync for Group {}

impl Group {
    /// Returns a consumer's group metadata, or `None` if the client is not a consumer in a group.
    ///
    /// # Safety
    ///
    /// The client must be alive.
    pub(super) unsafe fn of(client: *mut sys::rd_kafka_t) -> Option<Self> {
        // SAFETY: the client is alive. The call returns a value that we own, or NULL.
        NonNull::new(unsafe { sys::rd_kafka_consumer_group_metadata(client) }).map(Self)
    }

    /// Whether the coordinator checks offsets that are sent with this metadata against the group's
    /// generation. It accepts those of a client that has left, as it does those of a non-member.
    pub(crate) fn is_member(&self) -> bool {
        self.generation() > 0 && !self.member_id().is_empty()
    }

    /// Returns the group's generation, which is not positive if this client is not a member.
    pub(super) fn generation(&self) -> i32 {
        // SAFETY: the metadata is alive.
        unsafe { sys::rd_kafka_consumer_group_metadata_generation_id(self.0.as_ptr()) }
    }

    pub(super) fn member_id(&self) -> String {
        // SAFETY: the metadata is alive.
        let id = unsafe { sys::rd_kafka_consumer_group_metadata_member_id(self.0.as_ptr()) };
        // SAFETY: the id is NULL, or zero-terminated and alive as long as the metadata.
        unsafe { text_at(id) }
    }

    /// Adds offsets of the group to the producer's transaction.
    pub(crate) fn add_offsets<C: ClientContext>(
        &self,
        producer: &Client<C>,
        offsets: &TopicPartitionList,
        timeout: Duration,
    ) -> Result<(), Failure> {
        let (rk, offsets) = (producer.native_ptr(), offsets.ptr());
        let (group, timeout) = (self.0.as_ptr(), millis(timeout));
        // SAFETY: the producer, offsets and group are alive, and we own the returned error.
        let error =
            unsafe { sys::rd_kafka_send_offsets_to_transaction(rk, offsets, group, timeout) };
        let Some(error) = NonNull::new(error) else { return Ok(()) };
        // SAFETY: `error` is a live error object that we own.
        Err(unsafe { failure(error.as_ptr()) })
    }
}

/// Waits until the producer's thread has handled every delivery report. rdkafka's wrapper would poll
/// in steps of 100 ms.
pub(crate) fn flush<C: ClientContext>(
    producer: &Client<C>,
    timeout: Duration,
) -> Result<(), Failure> {
    // SAFETY: the producer is alive.
    let code = unsafe { sys::rd_kafka_flush(producer.native_ptr(), millis(timeout)) };
    accepted(code).map_err(|code| Failure { code, text: code.to_string(), kind: Kind::Step })
}

/// Commits the transaction of a producer that another thread polls. A timeout is retriable here;
/// rdkafka's wrapper reports it as a failed flush.
pub(crate) fn commit_transaction<C: ClientContext>(
    producer: &Client<C>,
    timeout: Duration,
) -> Result<(), Failure> {
    // SAFETY: the producer is alive, and we own the returned error.
    let error = unsafe { sys::rd_kafka_commit_transaction(producer.native_ptr(), millis(timeout)) };
    let Some(error) = NonNull::new(error) else { return Ok(()) };
    // SAFETY: `error` is a live error object that we own.
    Err(unsafe { failure(error.as_ptr()) })
}

/// Converts an error object into a `Failure`, and destroys it.
///
/// # Safety
///
/// `error` must be a live error object that nobody else uses.
unsafe fn failure(error: *mut sys::rd_kafka_error_t) -> Failure {
    // SAFETY: the error is alive.
    let code = unsafe { raw::rd_kafka_error_code(error) };
    // SAFETY: the error is alive.
    let text = unsafe { sys::rd_kafka_error_string(error) };
    // SAFETY: the text lives as long as the error.
    let text = unsafe { text_at(text) };
    // SAFETY: the error is alive.
    let is_retriable = unsafe { sys::rd_kafka_error_is_retriable(error) } != 0;
    // SAFETY: the error is alive.
    let ends_transaction = unsafe { sys::rd_kafka_error_txn_requires_abort(error) } != 0;
    // SAFETY: we own this object, and destroy it once.
    unsafe { sys::rd_kafka_error_destroy(error) };
    let kind = match (is_retriable, ends_transaction) {
        (true, _) => Kind::Step,
        (false, true) => Kind::Transaction,
        (false, false) => Kind::Producer,
    };
    Failure { code, text, kind }
}

impl Drop for Group {
    fn drop(&mut self) {
        // SAFETY: we own this object, and destroy it once.
        unsafe { sys::rd_kafka_consumer_group_metadata_destroy(self.0.as_ptr()) }
    }
}
