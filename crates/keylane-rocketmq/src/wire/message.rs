//! The format in which a broker stores and sends messages. A pull response concatenates them
//! without separators.

use bytes::{BufMut, Bytes};

use super::compression::{BODY_MAX, Compression};
use super::properties;
use super::read::{Reader, WireError};
use crate::Outgoing;

const MAGIC_V1: i32 = 0xDAA3_20A7_u32 as i32;
/// The magic number of messages whose topic length takes two bytes, for names over 127 bytes.
const MAGIC_V2: i32 = 0xDAA3_20AB_u32 as i32;

/// Bits of a message's flags.
pub(crate) const COMPRESSED: i32 = 0x1;
const BORN_ON_IPV6: i32 = 0x10;
const STORED_ON_IPV6: i32 = 0x20;
const NEED_UNWRAP: i32 = 0x40;
const INNER_BATCH: i32 = 0x80;

/// The shortest message: without body, topic and properties, with IPv4 hosts.
const LENGTH_MIN: usize = 91;
/// The shortest message of a batch: without body and properties.
const INNER_LENGTH_MIN: usize = 22;

/// A message from a pull response. Its fields are slices of the response, except for a body that
/// was decompressed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Stored {
    pub(crate) queue_id: i32,
    pub(crate) offset: i64,
    pub(crate) commit_log_offset: i64,
    pub(crate) store_host: Bytes,
    pub(crate) store_timestamp_ms: i64,
    pub(crate) reconsume_times: i32,
    /// An application-defined flag that the producer has set.
    pub(crate) flag: i32,
    pub(crate) topic: Bytes,
    pub(crate) properties: Bytes,
    pub(crate) body: Bytes,
    /// The error that kept the body from being decoded. If it is set, `body` has the stored bytes.
    pub(crate) fault: Option<WireError>,
}

/// The messages in a pull response. A stored batch is expanded into its messages.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Decoded {
    pub(crate) messages: Vec<Stored>,
    /// Why decoding stopped before the end of the response, if it did.
    pub(crate) stop: Option<Stop>,
}

#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Stop {
    /// Decompressing the next body would exceed the limit. Holds the undecoded rest of the
    /// response.
    Full(Bytes),
    /// The next body cannot be read, but the messages after it could be decoded.
    Unreadable(WireError),
    /// The next message is malformed, so its end is unknown.
    Damaged(WireError),
}

/// Decodes messages until one cannot be read, or until the decompressed bodies reach `plain_max`
/// bytes. The first message is exempt from that limit. With `keeps_unreadable`, a message whose
/// body cannot be read is returned as stored, with its `fault` set.
pub(crate) fn decode(body: Bytes, plain_max: usize, keeps_unreadable: bool) -> Decoded {
    let mut messages = Vec::with_capacity(body.len() / 256);
    let mut reader = Reader::new(body.clone());
    let mut plain_left = plain_max;
    while reader.left() > 0 {
        let (at, start) = (messages.len(), body.len() - reader.left());
        let raw = match Raw::decode(&mut reader) {
            Ok(raw) => raw,
            Err(error) => {
                let error = error.inside(format_args!("message {at} of the response"));
                return Decoded { messages, stop: Some(Stop::Damaged(error)) };
            }
        };
        let longest = if at == 0 { BODY_MAX } else { plain_left };
        let stop = match raw.open(longest, &mut messages) {
            Ok(Some(decompressed)) => {
                plain_left = plain_left.saturating_sub(decompressed);
                continue;
            }
            Ok(None) => Stop::Full(body.slice(start..)),
            Err((error, stored)) => {
                messages.truncate(at);
                if keeps_unreadable {
                    messages.push(Stored { fault: Some(error), ..*stored });
                    continue;
                }
                Stop::Unreadable(error)
            }
        };
        return Decoded { messages, stop: Some(stop) };
    }
    Decoded { messages, stop: None }
}

/// A stored message whose body is not yet verified or decompressed.
struct Raw {
    message: Stored,
    checksum: u32,
    flags: i32,
}

impl Raw {
    fn decode(reader: &mut Reader) -> Result<Self, WireError> {
        let total = reader.i32("message length")?;
        let length = usize::try_from(total).unwrap_or(0);
        if length < LENGTH_MIN {
            return Err(WireError::new(format!("a message of {total} bytes")));
        }
        let mut reader = Reader::new(reader.slice(length - 4, "message")?);
        let magic = reader.i32("magic")?;
        if magic != MAGIC_V1 && magic != MAGIC_V2 {
            return Err(WireError::new(format!("begins with {magic:#010x}")));
        }
        let checksum = reader.u32("checksum")?;
        let queue_id = reader.i32("queue")?;
        let flag = reader.i32("flag")?;
        let offset = reader.i64("offset")?;
        let commit_log_offset = reader.i64("commit log offset")?;
        let flags = reader.i32("flags")?;
        let _born_timestamp_ms = reader.i64("born timestamp")?;
        reader.skip(host_length(flags & BORN_ON_IPV6 != 0), "born host")?;
        let store_timestamp_ms = reader.i64("store timestamp")?;
        let store_host = reader.slice(host_length(flags & STORED_ON_IPV6 != 0), "store host")?;
        let reconsume_times = reader.i32("reconsume times")?;
        let _prepared_transaction = reader.i64("prepared transaction")?;
        let body_length = reader.length("body length")?;
        let body = reader.slice(body_length, "body")?;
        let topic_length = match magic {
            MAGIC_V1 => usize::from(reader.u8("topic length")?),
            _ => usize::from(reader.u16("topic length")?),
        };
        let topic = reader.slice(topic_length, "topic")?;
        let properties_length = usize::from(reader.u16("properties length")?);
        let properties = reader.slice(properties_length, "properties")?;
        reader.finish("message")?;
        let message = Stored {
            queue_id,
            offset,
            commit_log_offset,
            store_host,
            store_timestamp_ms,
            reconsume_times,
            flag,
            topic,
            properties,
            body,
            fault: None,
        };
        Ok(Self { message, checksum, flags })
    }

    /// Appends the message to `messages`. A batch is expanded into its inner messages. Returns the
    /// number of decompressed bytes, or `None` if that number would exceed the limit `longest`. An
    /// error comes with the message as it is stored.
    fn open(
        self,
        longest: usize,
        messages: &mut Vec<Stored>,
    ) -> Result<Option<usize>, (WireError, Box<Stored>)> {
        let offset = self.message.offset;
        let plain = match self.plain_body(longest) {
            Ok(Body::AsStored) => None,
            Ok(Body::Decompressed(plain)) => Some(plain),
            Ok(Body::TooLong) => return Ok(None),
            Err(error) => {
                return Err((error.inside(format_args!("offset {offset}")), self.message.into()));
            }
        };
        let decompressed = plain.as_ref().map_or(0, Bytes::len);
        let mut message = self.message;
        if self.flags & INNER_BATCH != 0 && self.flags & NEED_UNWRAP != 0 {
            let body = plain.unwrap_or_else(|| message.body.clone());
            unwrap(&message, body, messages).map_err(|error| (error, message.into()))?;
        } else {
            message.body = plain.unwrap_or(message.body);
            messages.push(message);
        }
        Ok(Some(decompressed))
    }

    /// Verifies the body, and decompresses it up to the limit `longest`.
    fn plain_body(&self, longest: usize) -> Result<Body, WireError> {
        let Self { message: Stored { body, .. }, checksum, flags } = self;
        // Brokers store 31 bits of the CRC, or zero in some configurations.
        let found = crc32fast::hash(body) & 0x7fff_ffff;
        if *checksum != 0 && *checksum != found {
            let error = format!("the body's checksum is {found:#x}, {checksum:#x} was announced");
            return Err(WireError::new(error));
        }
        if flags & COMPRESSED == 0 || body.is_empty() {
            return Ok(Body::AsStored);
        }
        match Compression::from_flags(*flags)?.decompress(body, longest)? {
            None if longest >= BODY_MAX => {
                Err(WireError::new(format!("more than {BODY_MAX} bytes decompressed")))
            }
            None => Ok(Body::TooLong),
            Some(plain) => Ok(Body::Decompressed(plain)),
        }
    }
}

/// The plain form of a verified body.
enum Body {
    AsStored,
    Decompressed(Bytes),
    /// Decompressing it would exceed the caller's limit.
    TooLong,
}

fn host_length(ipv6: bool) -> usize {
    if ipv6 { 16 + 4 } else { 4 + 4 }
}

/// Expands a stored batch. Its messages get consecutive offsets from the batch's offset, and
/// inherit all fields but the flag, body and properties.
fn unwrap(batch: &Stored, plain: Bytes, messages: &mut Vec<Stored>) -> Result<(), WireError> {
    let mut reader = Reader::new(plain);
    let mut offset = batch.offset;
    while reader.left() > 0 {
        let inner = decode_inner(&mut reader)
            .map_err(|error| error.inside(format_args!("batch at offset {}", batch.offset)))?;
        let Inner { flag, body, properties } = inner;
        messages.push(Stored { offset, flag, body, properties, ..batch.clone() });
        offset = offset
            .checked_add(1)
            .ok_or_else(|| WireError::new(format!("a batch that ends behind {offset}")))?;
    }
    let announced = properties::decode(&batch.properties)
        .find(|(name, _)| *name == properties::INNER_COUNT.as_bytes())
        .and_then(|(_, count)| std::str::from_utf8(count).ok()?.parse::<i64>().ok());
    match announced {
        Some(count) if count != offset - batch.offset => Err(WireError::new(format!(
            "batch at offset {}: {count} messages announced, {} there",
            batch.offset,
            offset - batch.offset
        ))),
        _ => Ok(()),
    }
}

struct Inner {
    flag: i32,
    body: Bytes,
    properties: Bytes,
}

fn decode_inner(reader: &mut Reader) -> Result<Inner, WireError> {
    let total = reader.i32("message length")?;
    let length = usize::try_from(total).unwrap_or(0);
    if length < INNER_LENGTH_MIN {
        return Err(WireError::new(format!("a message of {total} bytes")));
    }
    let mut reader = Reader::new(reader.slice(length - 4, "message")?);
    let _magic = reader.i32("magic")?;
    let _checksum = reader.i32("checksum")?;
    let flag = reader.i32("flag")?;
    let body_length = reader.length("body length")?;
    let body = reader.slice(body_length, "body")?;
    let properties_length = usize::from(reader.u16("properties length")?);
    let properties = reader.slice(properties_length, "properties")?;
    reader.finish("message")?;
    Ok(Inner { flag, body, properties })
}

/// Encodes messages as the body of a batch send.
pub(crate) fn encode_batch(messages: &[Outgoing]) -> Result<Bytes, WireError> {
    let mut batch = Vec::new();
    for message in messages {
        let properties = properties::encode(&message.properties);
        put_inner(&mut batch, message.flag, &message.body, properties.as_bytes())?;
    }
    Ok(batch.into())
}

/// Appends one message to the body of a batch.
pub(crate) fn put_inner(
    batch: &mut Vec<u8>,
    flag: i32,
    body: &[u8],
    properties: &[u8],
) -> Result<(), WireError> {
    let length = INNER_LENGTH_MIN + body.len() + properties.len();
    let (Ok(total), Ok(body_length), Ok(properties_length)) =
        (i32::try_from(length), i32::try_from(body.len()), i16::try_from(properties.len()))
    else {
        let error = format!(
            "a message with {} bytes of body and {} of properties",
            body.len(),
            properties.len()
        );
        return Err(WireError::new(error));
    };
    batch.put_i32(total);
    batch.put_i32(0); // magic
    batch.put_i32(0); // checksum
    batch.put_i32(flag);
    batch.put_i32(body_length);
    batch.put_slice(body);
    batch.put_i16(properties_length);
    batch.put_slice(properties);
    Ok(())
}

#[cfg(test)]
mod tests;
#[cfg(test)]
pub(crate) mod written;
