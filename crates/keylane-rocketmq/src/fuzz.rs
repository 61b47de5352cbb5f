//! Entry points for fuzzers. Each takes bytes that a broker might send, and must return without
//! panicking. Not part of the public API.

use std::collections::HashSet;

use bytes::Bytes;
use keylane_source::{Position, QueueId};

use crate::key::KeyRules;
use crate::source::fetch::decode::{Decoder, Gaps, Pulled};
use crate::wire::body::{Connections, Locked, Members, RouteData, from_json};
use crate::wire::{Frame, message};
use crate::{KeyFrom, Unreadable};

/// Decodes a stream of length-prefixed frames.
pub fn frames(bytes: &[u8]) {
    let mut stream = bytes;
    while let Ok(Some(_)) = Frame::read_from(&mut stream) {}
}

/// Decodes the body of a pull response.
pub fn messages(bytes: &[u8]) {
    for keeps_unreadable in [false, true] {
        let _ = message::decode(Bytes::copy_from_slice(bytes), 1 << 20, keeps_unreadable);
    }
}

/// Decodes a pull response: one byte each for its code and its next offset, then its body.
///
/// # Panics
///
/// Panics if the result breaks the rules for a fetch: offsets must ascend from the requested
/// position, and stay below the new one.
pub fn pull(bytes: &[u8]) {
    let [code, next, body @ ..] = bytes else { return };
    let fields = [("nextBeginOffset", *next), ("minOffset", 0), ("maxOffset", 255)];
    let frame = Frame {
        transfer_time: std::time::Duration::ZERO,
        code: i32::from(*code % 32),
        version: 0,
        opaque: 1,
        flag: 1,
        remark: None,
        fields: fields
            .iter()
            .map(|(name, value)| ((*name).to_owned(), value.to_string()))
            .collect(),
        body: Bytes::copy_from_slice(body),
    };
    let mut keys = KeyRules::default();
    keys.set_default(KeyFrom::FirstKey);
    let unreadable = Unreadable::AsStored;
    let decoder = Decoder {
        keys,
        tags: HashSet::new(),
        has_sql: false,
        unreadable,
        problems: keylane_source::ProblemReporter::default(),
    };
    let queue = QueueId::on_broker("t", "a", 0);
    let asked = Position::from(keylane_source::Offset::ZERO);
    let Ok(Pulled::Found(found)) = decoder.read(&frame, queue, asked, Gaps::Accept, 1 << 20) else {
        return;
    };
    let mut expected = asked;
    for message in &found.messages {
        assert!(Position::from(message.offset()) >= expected);
        expected = message.offset().next();
    }
    assert!(expected <= found.position);
}

/// Decodes the bytes as each kind of JSON body.
pub fn json(bytes: &[u8]) {
    let _ = from_json::<RouteData>(bytes);
    let _ = from_json::<Members>(bytes);
    let _ = from_json::<Locked>(bytes);
    let _ = from_json::<Connections>(bytes);
}
