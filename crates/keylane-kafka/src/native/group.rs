//! What a transaction has to know of the consumer group whose offsets it stores.

use std::ptr::NonNull;
use std::time::Duration;

use rdkafka::client::Client;
use rdkafka::{ClientContext, TopicPartitionList};
use rdkafka_sys as sys;

use super::event::{raw, text_at};
use super::{accepted, millis};
use crate::transactions::{Failure, Kind};

/// The group, and this member at one moment. The broker stores no offset for a member whose group has
/// gone on since then.
pub(crate) struct Group(NonNull<sys::rd_kafka_consumer_group_metadata_t>);

// SAFETY: a value without ties to a thread or a client.
unsafe impl Send for Group {}
// SAFETY: librdkafka only reads it.
unsafe impl Sync for Group {}

impl Group {
    /// The group of a consumer. `None`: the client is none.
    ///
    /// # Safety
    ///
    /// The client is alive.
    pub(super) unsafe fn of(client: *mut sys::rd_kafka_t) -> Option<Self> {
        // SAFETY: the client is alive; gives a value of ours, or NULL.
        NonNull::new(unsafe { sys::rd_kafka_consumer_group_metadata(client) }).map(Self)
    }

    /// Counts the rebalances of the group; not positive: this client is no member.
    pub(super) fn generation(&self) -> i32 {
        // SAFETY: alive.
        unsafe { sys::rd_kafka_consumer_group_metadata_generation_id(self.0.as_ptr()) }
    }

    pub(super) fn member_id(&self) -> String {
        // SAFETY: alive.
        let id = unsafe { sys::rd_kafka_consumer_group_metadata_member_id(self.0.as_ptr()) };
        // SAFETY: NULL or zero-terminated, alive with the group.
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
        // SAFETY: producer, offsets and group are alive for the call; the error, if any, is ours.
        let error =
            unsafe { sys::rd_kafka_send_offsets_to_transaction(rk, offsets, group, timeout) };
        let Some(error) = NonNull::new(error) else { return Ok(()) };
        // SAFETY: an error object of ours.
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
    // SAFETY: the producer is alive; the error, if any, is ours.
    let error = unsafe { sys::rd_kafka_commit_transaction(producer.native_ptr(), millis(timeout)) };
    let Some(error) = NonNull::new(error) else { return Ok(()) };
    // SAFETY: an error object of ours.
    Err(unsafe { failure(error.as_ptr()) })
}

/// Takes an error object over.
///
/// # Safety
///
/// It is one, and nobody else uses it.
unsafe fn failure(error: *mut sys::rd_kafka_error_t) -> Failure {
    // SAFETY: alive.
    let code = unsafe { raw::rd_kafka_error_code(error) };
    // SAFETY: alive.
    let text = unsafe { sys::rd_kafka_error_string(error) };
    // SAFETY: alive as long as the error.
    let text = unsafe { text_at(text) };
    // SAFETY: alive.
    let is_for_now = unsafe { sys::rd_kafka_error_is_retriable(error) } != 0;
    // SAFETY: alive.
    let ends_transaction = unsafe { sys::rd_kafka_error_txn_requires_abort(error) } != 0;
    // SAFETY: ours, destroyed once.
    unsafe { sys::rd_kafka_error_destroy(error) };
    let kind = match (is_for_now, ends_transaction) {
        (true, _) => Kind::Step,
        (false, true) => Kind::Transaction,
        (false, false) => Kind::Producer,
    };
    Failure { code, text, kind }
}

impl Drop for Group {
    fn drop(&mut self) {
        // SAFETY: ours, destroyed once.
        unsafe { sys::rd_kafka_consumer_group_metadata_destroy(self.0.as_ptr()) }
    }
}
