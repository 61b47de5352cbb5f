//! The spilled messages of one lane or backlog: a [`Stream`] of segments, each with a header.
//!
//! Only the first header is in memory, so the index does not grow with the number of segments.

use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::{Buf, BufMut, Bytes};
use keylane_source::{Headers, HeadersBuilder, Message, MessageParts, Offset, QueueId};

use super::{Resident, Size};
use crate::pipeline::in_memory;
use crate::pipeline::shard::held::Held;
use crate::pipeline::shared::chunk::{Entry, Extra, Route, Run, Tag};
use crate::pipeline::shared::epoch::Epoch;
use crate::pipeline::shared::scratch::{Scratch, Stream};
use crate::pipeline::shared::tenant::Tenant;

/// The bytes of an encoded [`Header`], with its own checksum.
const HEADER: usize = 32;

/// The messages of one lane or backlog that are on disk.
#[derive(Debug)]
pub(super) struct Segments {
    stream: Stream,
    /// The header of the first segment. `None` if there are no messages.
    next: Option<Header>,
    /// The size that all stored messages would have in memory.
    size: Size,
    epoch: Arc<Epoch>,
    /// Times are stored relative to this instant.
    base: Instant,
}

#[derive(Debug, Clone, Copy)]
struct Header {
    first: Offset,
    /// The size of the segment's messages in memory. `bytes` is their encoded size.
    memory: usize,
    bytes: usize,
    crc: u32,
}

impl Header {
    fn encode(self, mut into: &mut [u8]) {
        let mut fields = Vec::with_capacity(HEADER);
        for word in [self.first.get(), self.memory as u64, self.bytes as u64] {
            fields.put_u64_le(word);
        }
        fields.put_u32_le(self.crc);
        into.put_slice(&fields);
        into.put_u32_le(crc32fast::hash(&fields));
    }

    fn decode(bytes: &[u8]) -> io::Result<Self> {
        let (mut fields, mut crc) = bytes.split_at(HEADER - size_of::<u32>());
        verify(fields, crc.get_u32_le())?;
        let first = Offset::new(fields.get_u64_le()).expect("it was an offset");
        let (memory, bytes) = (in_memory(fields.get_u64_le()), in_memory(fields.get_u64_le()));
        Ok(Self { first, memory, bytes, crc: fields.get_u32_le() })
    }
}

fn verify(bytes: &[u8], crc: u32) -> io::Result<()> {
    (crc32fast::hash(bytes) == crc)
        .then_some(())
        .ok_or_else(|| io::Error::other("checksum mismatch"))
}

impl Segments {
    /// Creates an empty stream for the epoch of the `first` message. Returns `None` if that message
    /// cannot be stored.
    pub(super) fn starting_with(first: &Held, scratch: &Scratch) -> Option<Self> {
        let (epoch, base) = (Arc::clone(&first.epoch), first.pulled_at?);
        Some(Self { stream: scratch.stream(), next: None, size: Size::default(), epoch, base })
    }

    /// Returns whether the message may be spilled. Failure state is not encoded, so the message
    /// must never have been in a call.
    pub(super) fn can_store(held: &Held) -> bool {
        held.pulled_at.is_some() && held.tag.last_error().is_none()
    }

    /// Returns the first stored offset, and the memory that its segment needs when it is read.
    pub(super) fn next(&self) -> Option<(Offset, usize)> {
        self.next.map(|header| (header.first, header.memory))
    }

    pub(super) fn queue(&self) -> QueueId {
        self.epoch.queue
    }

    /// Returns the size of the messages while they are on disk. Each adds one byte of overhead for
    /// its share of the tracker's page.
    pub(super) fn on_disk(&self) -> Size {
        let overhead = 2 * size_of::<Self>() + self.stream.memory() + self.size.messages;
        Size { overhead: overhead.min(self.size.memory()), ..self.size }
    }

    /// Moves messages from the front of the `from` queue to the file. `most` is the approximate
    /// memory size of each segment, in bytes.
    pub(super) fn write(
        &mut self,
        from: &mut Resident,
        most: usize,
        scratch: &mut Scratch,
    ) -> io::Result<()> {
        while let Some(first) = from.messages.front().filter(|held| Self::can_store(held)) {
            let (first, mut blob, mut size) =
                (first.message.offset(), vec![0; HEADER], Size::default());
            for held in from.messages.iter().take_while(|held| Self::can_store(held)) {
                blob.put_u64_le(scratch.register_page(&held.page));
                encode(held, self.base, &mut blob);
                size += Size::of(held);
                if size.memory() >= most {
                    break;
                }
            }
            let (bytes, crc) = (blob.len() - HEADER, crc32fast::hash(&blob[HEADER..]));
            let header = Header { first, memory: size.memory(), bytes, crc };
            header.encode(&mut blob);
            scratch.append(&mut self.stream, &blob)?;
            (0..size.messages).for_each(|_| drop(from.pop_front()));
            self.next.get_or_insert(header);
            self.size += size;
        }
        Ok(())
    }

    /// Takes the first segments, as many as fit into memory of size `most`, in bytes.
    pub(super) fn read(&mut self, most: usize, scratch: &mut Scratch) -> io::Result<Resident> {
        let mut read = Resident::default();
        while let Some(header) = self.next.filter(|it| read.size.memory() + it.memory <= most) {
            let length = HEADER + header.bytes;
            let blob = scratch.peek(&self.stream, length + HEADER)?;
            let (mut rest, next) = blob[HEADER..].split_at(header.bytes);
            verify(rest, header.crc)?;
            self.next = (!next.is_empty()).then(|| Header::decode(next)).transpose()?;
            self.stream.consume(length);
            let mut tenant = None;
            while !rest.is_empty() {
                let page = scratch.page(rest.get_u64_le());
                let run = Run { epoch: Arc::clone(&self.epoch), page, len: 1 };
                read.push_back(decode(&mut rest, &run, self.base, &mut tenant));
            }
        }
        self.size -= read.size;
        Ok(read)
    }
}

fn encode(Held { message, tag, pulled_at, .. }: &Held, base: Instant, blob: &mut Vec<u8>) {
    let later = pulled_at.map_or(Duration::ZERO, |at| at.saturating_duration_since(base));
    blob.put_u64_le(u64::try_from(later.as_nanos()).unwrap_or(0));
    blob.put_u64_le(message.offset().get());
    blob.put_u64_le(tag.packed());
    put_field(blob, tag.extra.as_ref().and_then(|extra| extra.key.as_deref()));
    if tag.route() == Route::Merged {
        put_field(blob, tag.allocated_lane());
    }
    blob.put_u8(tag.tenant().is_some().into());
    if let Some(tenant) = tag.tenant() {
        blob.put_u64_le(tenant.id());
        put_field(blob, tenant.known_name());
    }
    put_field(blob, message.key());
    put_field(blob, message.payload());
    blob.put_u64_le(message.headers().len() as u64);
    for (name, value) in message.headers() {
        put_field(blob, Some(name));
        put_field(blob, value);
    }
    blob.put_u8(message.timestamp_ms().is_some().into());
    message.timestamp_ms().into_iter().for_each(|timestamp| blob.put_i64_le(timestamp));
    blob.put_u32_le(message.broker_redeliveries());
}

/// Decodes one message from a blob whose checksum was verified. `last` is the previous message's
/// tenant, which is reused if it is the same.
fn decode(blob: &mut &[u8], run: &Run, base: Instant, last: &mut Option<Tenant>) -> Held {
    let pulled_at = base + Duration::from_nanos(blob.get_u64_le());
    let offset = Offset::new(blob.get_u64_le()).expect("it was an offset");
    let (packed, key) = (blob.get_u64_le(), get_field(blob));
    let is_merged = Tag::from_packed(packed, None).route() == Route::Merged;
    let lane = is_merged.then(|| get_field(blob).as_deref().map(Box::from)).flatten();
    let tenant = (blob.get_u8() == 1).then(|| {
        let (id, name) = (blob.get_u64_le(), get_field(blob));
        last.take_if(|last| last.known_name() != name.as_deref());
        last.get_or_insert_with(|| Tenant::new(name.as_deref(), id)).clone()
    });
    let extra = (key.is_some() || lane.is_some() || tenant.is_some())
        .then(|| Arc::new(Extra { key, lane, tenant, ..Extra::default() }));
    let key = get_field(blob);
    let payload = get_field(blob);
    let headers = get_headers(blob);
    let timestamp_ms = (blob.get_u8() == 1).then(|| blob.get_i64_le());
    let mut parts = MessageParts::new(key, payload, headers, timestamp_ms);
    parts.broker_redeliveries = blob.get_u32_le();
    let message = Message::from_parts(run.epoch.queue, offset, parts);
    Held::restored(Entry { message, tag: Tag::from_packed(packed, extra) }, run, pulled_at)
}

fn put_field(blob: &mut Vec<u8>, field: Option<&[u8]>) {
    blob.put_u64_le(field.map_or(0, |bytes| bytes.len() as u64 + 1));
    blob.put_slice(field.unwrap_or_default());
}

fn get_headers(blob: &mut &[u8]) -> Headers {
    let mut headers = HeadersBuilder::default();
    for _ in 0..blob.get_u64_le() {
        let name = get_slice(blob).unwrap_or_default();
        headers.push(name, get_slice(blob));
    }
    headers.finish()
}

fn get_field(blob: &mut &[u8]) -> Option<Bytes> {
    get_slice(blob).map(Bytes::copy_from_slice)
}

fn get_slice<'a>(blob: &mut &'a [u8]) -> Option<&'a [u8]> {
    let length = in_memory(blob.get_u64_le().checked_sub(1)?);
    blob.split_off(..length)
}
