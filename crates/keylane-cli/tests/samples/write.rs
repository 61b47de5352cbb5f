//! Writes the log in `release-3`, which `tests/it/log.rs` reads with its journal. Copy this file to
//! `crates/keylane-cli/examples` of the release, and run in the sample's folder:
//!
//! ```text
//! cargo run -p keylane-cli --example write
//! cargo run -p keylane-cli -- dead-letters redrive --log log --topic dead --key a
//! cargo run -p keylane-cli -- dead-letters redrive --log log --topic dead --key b --to other
//! rm log/reserve
//! ```

use keylane_log::{Log, LogDeadLetters};
use keylane_source::{Ack, DeadLetter, DeadLetterReason, DeadLetterSink, Message, Offset, QueueId};

fn main() {
    let log = Log::open("log").unwrap();
    ["orders", "other", "dead"].iter().for_each(|topic| log.create_topic(topic, 1).unwrap());
    let mut sink = LogDeadLetters::new(log.producer("dead").unwrap());
    for (offset, key) in (0..).zip(["a", "b", "a", "c"]) {
        let message = Message::new(QueueId::new("orders", 0), Offset::new(offset).unwrap());
        let message = message.with_key(key).with_payload(offset.to_string());
        let letter = DeadLetter::new(message, 1, DeadLetterReason::Listener("malformed".into()));
        sink.send(letter, Ack::new(Result::unwrap));
    }
}
