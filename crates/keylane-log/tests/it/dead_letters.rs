//! Tests of the sink that writes dead letters to a topic.
#![expect(clippy::unwrap_used, reason = "this is part of the tests")]

use std::sync::mpsc::channel;

use keylane_log::{Log, LogDeadLetters};
use keylane_source::{
    Ack, DeadLetter, DeadLetterReason, DeadLetterSink, Headers, Message, Offset, QueueId,
    SourceError,
};

use crate::support::read_all;

fn message() -> Message {
    let headers: Headers = [("trace", Some("4f")), ("empty", None)].into_iter().collect();
    Message::new(QueueId::new("orders", 3), Offset::new(41).unwrap())
        .with_key("account-9")
        .with_headers(headers)
        .with_timestamp_ms(1_700_000_000_000)
}

/// Sends a message to the sink as a dead letter, and returns the acknowledged result.
fn send(sink: &mut LogDeadLetters, message: Message) -> Result<(), SourceError> {
    let (tell, told) = channel();
    let reason = DeadLetterReason::AttemptsExhausted("no such account".into());
    sink.send(DeadLetter::new(message, 4, reason), Ack::new(move |it| tell.send(it).unwrap()));
    told.recv().unwrap()
}

/// The only message of topic "dead", and its headers.
fn stored(log: &Log) -> (Message, Vec<String>) {
    let mut read = read_all(&mut log.source("dead", "reader").unwrap());
    let message = read.pop_first().unwrap().1.pop().unwrap();
    let text = |bytes: &[u8]| String::from_utf8(bytes.to_vec()).unwrap();
    let headers = message.headers().iter();
    let headers = headers.map(|(name, value)| format!("{}={:?}", text(name), value.map(text)));
    let headers: Vec<_> = headers.collect();
    let (times, headers): (Vec<_>, _) =
        headers.into_iter().partition(|header| header.starts_with("keylane-given-up-at="));
    assert_eq!(times.len(), 1);
    (message, headers)
}

const ORIGIN: [&str; 7] = [
    "trace=Some(\"4f\")",
    "empty=None",
    "keylane-origin-topic=Some(\"orders\")",
    "keylane-origin-partition=Some(\"3\")",
    "keylane-origin-offset=Some(\"41\")",
    "keylane-attempts=Some(\"4\")",
    "keylane-reason=Some(\"attempts exhausted, last error: no such account\")",
];

#[test]
fn a_dead_letter_is_the_message_and_where_it_came_from() {
    let folder = tempfile::tempdir().unwrap();
    let log = Log::open(folder.path()).unwrap();
    log.create_topic("dead", 1).unwrap();
    let mut sink = LogDeadLetters::new(log.producer("dead").unwrap());
    send(&mut sink, message().with_payload("withdraw 5")).unwrap();
    let (message, headers) = stored(&log);
    assert_eq!(message.key(), Some(&b"account-9"[..]));
    assert_eq!(message.payload(), Some(&b"withdraw 5"[..]));
    assert_eq!(message.timestamp_ms(), Some(1_700_000_000_000));
    assert_eq!(headers, ORIGIN);
}

#[test]
fn a_letter_that_is_too_large_goes_without_its_payload() {
    let folder = tempfile::tempdir().unwrap();
    let log = Log::open(folder.path()).unwrap();
    log.create_topic("dead", 1).unwrap();
    let mut sink = LogDeadLetters::new(log.producer("dead").unwrap());
    // The message fits the record size limit only without the dead-letter headers.
    send(&mut sink, message().with_payload(vec![7; (64 << 20) - 100])).unwrap();
    let (message, headers) = stored(&log);
    assert_eq!(message.payload(), Some(&b""[..]));
    assert_eq!(headers[..7], ORIGIN);
    assert_eq!(headers[7..], ["keylane-payload-left-out=Some(\"67108764\")"]);
    let error = send(&mut sink, message.with_key(vec![7; 64 << 20])).unwrap_err();
    assert!(error.is_fatal(), "{error}");
}

#[test]
fn a_letter_that_is_not_stored_is_kept_for_another_try() {
    let folder = tempfile::tempdir().unwrap();
    let log = Log::open(folder.path()).unwrap();
    log.create_topic("dead", 1).unwrap();
    let mut sink = LogDeadLetters::new(log.producer("dead").unwrap());
    log.delete_topic("dead").unwrap();
    let error = send(&mut sink, message()).unwrap_err();
    assert!(error.is_retryable());
    assert_eq!(
        error.to_string(),
        "store the dead letter of orders/3 at 41: topic \"dead\" was deleted"
    );
}

#[test]
fn a_letter_that_comes_straight_back_from_its_topic_is_refused() {
    let folder = tempfile::tempdir().unwrap();
    let log = Log::open(folder.path()).unwrap();
    log.create_topic("dead", 1).unwrap();
    let mut sink = LogDeadLetters::new(log.producer("dead").unwrap());
    let own = |given_up_at: u64| {
        let headers = [(DeadLetter::GIVEN_UP_AT, Some(given_up_at.to_string()))];
        Message::new(QueueId::new("dead", 0), Offset::ZERO)
            .with_headers(headers.into_iter().collect())
    };
    // A time in the future always counts as recent, however slow the test is.
    let error = send(&mut sink, own(1 << 50)).unwrap_err();
    assert!(error.is_fatal() && error.to_string().contains("dead-letter loop"), "{error}");
    assert_eq!(log.verify().unwrap(), 0);
    // An old letter is accepted, as when a retry topic is consumed with a delay.
    send(&mut sink, own(1_700_000_000_000)).unwrap();
    assert_eq!(log.verify().unwrap(), 1);
}
