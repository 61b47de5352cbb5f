//! The id that a message keeps.

use std::collections::BTreeSet;

use keylane::{Message, Offset, QueueId};
use keylane_service::Call;

fn id(message: Message) -> String {
    Call::new(()).with_message(message).origin_id()
}

fn at(topic: &str, index: u32, offset: u64) -> Message {
    let message = Message::new(QueueId::new(topic, index), Offset::new(offset).unwrap());
    message.with_timestamp_ms(1_000).with_key("k").with_payload("5")
}

#[test]
fn it_never_changes_and_follows_the_first_origin() {
    let names = ["topic", "partition", "offset", "timestamp"].into_iter().cycle();
    let origins = names.zip(["t", "1", "7", "1000", "retry", "0", "3", "2000"]);
    let headers = origins.map(|(name, value)| (format!("keylane-origin-{name}"), Some(value)));
    let letter = at("dead", 0, 9).with_timestamp_ms(3_000).with_headers(headers.collect());
    assert_eq!([at("t", 1, 7), letter].map(id), ["29d175c4d2d48149fd609f7ac6dea6eb"; 2]);
}

/// A recreated topic has another timestamp at an offset, and a shifted mirror another message.
#[test]
fn it_differs_with_the_place_the_time_and_the_content() {
    let first = || at("t", 1, 7);
    let elsewhere = [first(), at("u", 1, 7), at("t", 2, 7), at("t", 1, 8)];
    let others =
        [first().with_timestamp_ms(1_001), first().with_key("l"), first().with_payload("6")];
    assert_eq!(elsewhere.into_iter().chain(others).map(id).collect::<BTreeSet<_>>().len(), 7);
}
