//! Consecutive messages of one lane, as one blob of the spill file.

use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::{Buf, BufMut, Bytes};
use keylane_source::{Message, MessageParts, Offset, QueueId};

use super::{Resident, Size};
use crate::pipeline::in_memory;
use crate::pipeline::shard::held::Held;
use crate::pipeline::shared::chunk::{Entry, Extra, Run, Tag};
use crate::pipeline::shared::page::Page;
use crate::pipeline::shared::scratch::{Extent, Scratch};

/// Memory for each page that a segment keeps alive, its entry in the tracker included.
const PAGE_OVERHEAD: usize = size_of::<Run>() + 4 * size_of::<Page>();

#[derive(Debug)]
pub(super) struct Segment {
    extent: Extent,
    runs: Box<[Run]>,
    pulled_at: Instant,
    pub(super) first: Offset,
    /// The size of its messages in memory.
    pub(super) size: Size,
}

impl Segment {
    /// Only a message that was never in a call has nothing else to remember.
    pub(super) fn can_store(held: &Held) -> bool {
        held.pulled_at.is_some() && held.tag.last_error().is_none()
    }

    /// Moves messages that take about `most` bytes of memory from the front of `from` to the file.
    pub(super) fn write(
        from: &mut Resident,
        most: usize,
        scratch: &mut Scratch,
    ) -> io::Result<Option<Self>> {
        let first = from.messages.front().filter(|held| Self::can_store(held));
        let Some((first, pulled_at)) = from.first().zip(first.and_then(|held| held.pulled_at))
        else {
            return Ok(None);
        };
        let (mut blob, mut runs, mut size) =
            (Vec::with_capacity(most.min(from.size.memory())), Vec::<Run>::new(), Size::default());
        for held in from.messages.iter().take_while(|held| Self::can_store(held)) {
            encode(held, pulled_at, &mut blob);
            match runs.last_mut().filter(|run| Arc::ptr_eq(&run.page, &held.page)) {
                Some(run) => run.len += 1,
                None => runs.push(Run {
                    epoch: Arc::clone(&held.epoch),
                    page: Arc::clone(&held.page),
                    len: 1,
                }),
            }
            size += Size::of(held);
            if size.memory() >= most {
                break;
            }
        }
        let extent = scratch.write(&blob)?;
        (0..size.messages).for_each(|_| drop(from.pop_front()));
        Ok(Some(Self { extent, runs: runs.into(), pulled_at, first, size }))
    }

    pub(super) fn read(&self, scratch: &mut Scratch, into: &mut Resident) -> io::Result<()> {
        let blob = scratch.read(&self.extent)?;
        let mut rest = &blob[..];
        for run in &self.runs {
            (0..run.len).for_each(|_| into.push_back(decode(&mut rest, run, self.pulled_at)));
        }
        Ok(())
    }

    pub(super) fn queue(&self) -> QueueId {
        self.runs[0].epoch.queue
    }

    /// Its size while it is stored. A page that few of its messages use is mostly shared with others.
    pub(super) fn on_disk(&self) -> Size {
        let page = |run: &Run| PAGE_OVERHEAD.min(size_of::<Run>() + 8 * run.len);
        let overhead = 2 * size_of::<Self>() + self.runs.iter().map(page).sum::<usize>();
        Size { overhead: overhead.min(self.size.memory()), ..self.size }
    }
}

fn encode(Held { message, tag, pulled_at, .. }: &Held, base: Instant, blob: &mut Vec<u8>) {
    let later = pulled_at.map_or(Duration::ZERO, |at| at.saturating_duration_since(base));
    blob.put_u64_le(u64::try_from(later.as_nanos()).unwrap_or(0));
    blob.put_u64_le(message.offset().get());
    blob.put_u64_le(tag.packed());
    put_field(blob, tag.extra.as_ref().and_then(|extra| extra.key.as_deref()));
    put_field(blob, message.key());
    put_field(blob, message.payload());
    blob.put_u64_le(message.headers().len() as u64);
    for (name, value) in message.headers() {
        put_field(blob, Some(name));
        put_field(blob, value);
    }
    blob.put_u8(message.timestamp_ms().is_some().into());
    message.timestamp_ms().into_iter().for_each(|timestamp| blob.put_i64_le(timestamp));
    blob.put_u32_le(message.attempts());
}

/// The blob's checksum was verified.
fn decode(blob: &mut &[u8], run: &Run, base: Instant) -> Held {
    let pulled_at = base + Duration::from_nanos(blob.get_u64_le());
    let offset = Offset::new(blob.get_u64_le()).expect("it was an offset");
    let packed = blob.get_u64_le();
    let extra = get_field(blob).map(|key| Box::new(Extra { key: Some(key), ..Extra::default() }));
    let parts = MessageParts {
        key: get_field(blob),
        payload: get_field(blob),
        headers: (0..blob.get_u64_le())
            .map(|_| (get_field(blob).unwrap_or_default(), get_field(blob)))
            .collect(),
        timestamp_ms: (blob.get_u8() == 1).then(|| blob.get_i64_le()),
        attempts: blob.get_u32_le(),
    };
    let message = Message::from_parts(run.epoch.queue, offset, parts);
    Held::restored(Entry { message, tag: Tag::from_packed(packed, extra) }, run, pulled_at)
}

fn put_field(blob: &mut Vec<u8>, field: Option<&[u8]>) {
    blob.put_u64_le(field.map_or(0, |bytes| bytes.len() as u64 + 1));
    blob.put_slice(field.unwrap_or_default());
}

fn get_field(blob: &mut &[u8]) -> Option<Bytes> {
    let length = in_memory(blob.get_u64_le().checked_sub(1)?);
    blob.split_off(..length).map(Bytes::copy_from_slice)
}
