//! Topic metadata from any broker that responds. The call blocks: see [`lookup`](super::lookup).

use std::ffi::CString;
use std::ptr;
use std::time::Duration;

use keylane_source::QueueId;
use rdkafka_sys as sys;

use super::event::{code_at, raw, text_at};
use super::{Code, Handle, millis};

/// A topic's metadata: its partitions in ascending order, or the broker's error.
#[derive(Debug)]
pub(crate) struct Topic {
    pub(crate) name: String,
    pub(crate) partitions: Result<Vec<u32>, Code>,
    /// The broker id of each partition that has a leader.
    pub(crate) leaders: Vec<(QueueId, i32)>,
    /// Ids and addresses of the brokers in the same response.
    pub(crate) brokers: Vec<(i32, String)>,
}

/// An owned topic handle. It must be dropped before its client.
pub(super) struct TopicHandle(pub(super) *mut sys::rd_kafka_topic_t);

impl Drop for TopicHandle {
    fn drop(&mut self) {
        // SAFETY: we own the handle, and release it once, before the client is destroyed.
        unsafe { sys::rd_kafka_topic_destroy(self.0) }
    }
}

/// Requests the metadata of each topic. The timeout applies per topic, because each request can
/// wait behind a fetch.
pub(super) fn request(
    client: &Handle,
    names: &[String],
    timeout: Duration,
) -> Result<Vec<Topic>, Code> {
    let rk = client.raw.as_ptr();
    let mut all = Vec::with_capacity(names.len());
    for name in names {
        let Ok(name) = CString::new(&**name) else { continue };
        // SAFETY: the name is copied. NULL leaves the topic's configuration unchanged.
        let known = unsafe { sys::rd_kafka_topic_new(rk, name.as_ptr(), ptr::null_mut()) };
        if known.is_null() {
            continue;
        }
        let known = TopicHandle(known);
        let mut response = ptr::null();
        let (at, left) = (&raw mut response, millis(timeout));
        // SAFETY: the client and the topic are alive. On success, the call writes a pointer to a
        // response that we own.
        unsafe { raw::rd_kafka_metadata(rk, 0, known.0, at, left) }.accepted()?;
        // SAFETY: the call succeeded, so the response is valid until it is destroyed.
        all.extend(unsafe { topics_of(response) });
        // SAFETY: we own this object, and destroy it once.
        unsafe { sys::rd_kafka_metadata_destroy(response) }
    }
    Ok(all)
}

/// Returns the existing topics with their partition counts, either among `names` or in the whole
/// cluster.
pub(super) fn list(
    client: &Handle,
    names: Option<&[String]>,
    timeout: Duration,
) -> Result<Vec<(String, u32)>, Code> {
    if let Some(names) = names {
        let count = |topic: Topic| Some((topic.name, topic.partitions.ok()?.last()? + 1));
        return Ok(request(client, names, timeout)?.into_iter().filter_map(count).collect());
    }
    let (rk, mut response) = (client.raw.as_ptr(), ptr::null());
    // SAFETY: the client is alive. On success, the call writes a pointer to a response that we own.
    unsafe { raw::rd_kafka_metadata(rk, 1, ptr::null_mut(), &raw mut response, millis(timeout)) }
        .accepted()?;
    // SAFETY: the call succeeded, so the response is valid until it is destroyed.
    let all = unsafe { &*response };
    let count = |topic: &sys::rd_kafka_metadata_topic| {
        // SAFETY: the name is zero-terminated, and lives as long as the response.
        (unsafe { text_at(topic.topic) }, u32::try_from(topic.partition_cnt).unwrap_or(0))
    };
    // SAFETY: the array has `topic_cnt` topics, and lives as long as the response.
    let listing = unsafe { slice_of(all.topics, all.topic_cnt) }.iter().map(count).collect();
    // SAFETY: we own this object, and destroy it once.
    unsafe { sys::rd_kafka_metadata_destroy(response) }
    Ok(listing)
}

/// # Safety
///
/// The metadata response must be alive.
unsafe fn topics_of(response: *const sys::rd_kafka_metadata) -> Vec<Topic> {
    // SAFETY: the caller guarantees that the response is alive.
    let response = unsafe { &*response };
    // SAFETY: the array has `topic_cnt` topics, and lives as long as the response.
    let topics = unsafe { slice_of(response.topics, response.topic_cnt) };
    // SAFETY: the array has `broker_cnt` brokers, and lives as long as the response.
    let brokers = unsafe { slice_of(response.brokers, response.broker_cnt) };
    let broker = |broker: &sys::rd_kafka_metadata_broker| {
        // SAFETY: the host is zero-terminated, and lives as long as the response.
        let host = unsafe { text_at(broker.host) };
        (broker.id, format!("{host}:{}", broker.port))
    };
    let topic = |topic: &sys::rd_kafka_metadata_topic| {
        // SAFETY: the name is zero-terminated, and lives as long as the response.
        let name = unsafe { text_at(topic.topic) };
        // SAFETY: `err` is a field of a live topic.
        let code = unsafe { code_at(&raw const topic.err) };
        // SAFETY: the array has `partition_cnt` partitions, and lives as long as the response.
        let all = unsafe { slice_of(topic.partitions, topic.partition_cnt) };
        let leader = |one: &sys::rd_kafka_metadata_partition| {
            Some((QueueId::new(&name, u32::try_from(one.id).ok()?), one.leader))
        };
        let leaders = all.iter().filter(|one| one.leader >= 0).filter_map(leader).collect();
        let partitions = code.accepted().map(|()| {
            let ids = all.iter().filter_map(|one| u32::try_from(one.id).ok());
            let mut partitions: Vec<_> = ids.collect();
            partitions.sort_unstable();
            partitions
        });
        Topic { name, partitions, leaders, brokers: brokers.iter().map(broker).collect() }
    };
    topics.iter().map(topic).collect()
}

/// # Safety
///
/// `at` must point to `count` values that live for `'a`. If `count` is zero, it may be any address.
pub(super) unsafe fn slice_of<'a, T>(at: *const T, count: impl TryInto<usize>) -> &'a [T] {
    match count.try_into() {
        // SAFETY: the caller guarantees that `at` points to `count` live values.
        Ok(count @ 1..) => unsafe { std::slice::from_raw_parts(at, count) },
        _ => &[],
    }
}
