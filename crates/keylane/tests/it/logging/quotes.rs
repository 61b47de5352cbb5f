//! serde's errors quote the payload, which must not reach the log.

use std::ops::Bound;

use keylane::{BoxError, Event, Handled, Message, Outcome, Permanent, listen};
use serde_json::json;

use super::logging;
use crate::support::*;

const CARD: &str = "4111111111111111";

/// Fails the first attempt of one message. Returns the error's text in the event and in the log.
fn reported(name: &str, payload: String, fail: fn(&Message) -> Handled) -> String {
    let (script, builder, lines) = logging(name, &[]);
    script.produce(q(0), "K", payload);
    let events = Log::<Event>::default();
    let listener = listen::each(move |message, context| match context.attempt() {
        1 => fail(message),
        _ => Ok(Outcome::Done),
    });
    let consumer = builder.observer(events.clone()).start(listener).unwrap();
    let error = events.wait_map("the failure", |events| {
        events.iter().find_map(|event| match event {
            Event::Failed { error, .. } => Some(error.clone()),
            _ => None,
        })
    });
    lines.wait_for("the error in the log", |(_, line)| line.contains(&error));
    consumer.stop(PATIENCE).unwrap();
    assert_eq!(lines.count(|(_, line)| line.contains("4111")), 0, "{:#?}", lines.all());
    error
}

fn decode(message: &Message) -> serde_json::Result<(Bound<u8>, i64)> {
    serde_json::from_slice(message.payload().unwrap())
}

#[test]
fn a_value_in_the_wrong_field_is_not_logged_however_the_listener_fails() {
    let failures: [fn(&Message) -> Handled; 5] = [
        |message| Err(decode(message).unwrap_err().into()),
        |message| Err(Permanent::new(decode(message).unwrap_err()).into()),
        |message| Err(anyhow::Error::new(decode(message).unwrap_err()).context("decode").into()),
        |message| Ok(Outcome::Malformed(format!("bad: {}", decode(message).unwrap_err()))),
        |message| panics(format!("{:?}", decode(message).unwrap_err())),
    ];
    for (index, fail) in failures.into_iter().enumerate() {
        let payload = json!([{ "Included": 1 }, CARD]).to_string();
        let error = reported(&format!("quote{index}-"), payload, fail);
        assert!(error.contains("invalid type, expected i64"), "{error}");
    }
}

#[test]
fn every_quotation_is_removed_whatever_the_value_contains() {
    let long = format!("x, expected {}", CARD.repeat(500));
    let cases = [
        (json!([{ "Included": 4_111_111_u64 }, 1]), "invalid value, expected u8"),
        (json!([{ CARD: 1 }, 1]), "unknown variant, expected one of `Unbounded`"),
        (json!([{ "Included": 1 }, long]), "invalid type, expected i64 at line 1"),
    ];
    for (index, (payload, expected)) in cases.into_iter().enumerate() {
        let fail = |message: &Message| Err(decode(message).unwrap_err().into());
        let error = reported(&format!("value{index}-"), payload.to_string(), fail);
        assert!(error.starts_with(expected), "{error}");
    }
}

#[test]
fn other_error_texts_are_unchanged() {
    for (index, text) in ["invalid value: negative", "an unknown field `a`"].iter().enumerate() {
        let fail = |message: &Message| Err(BoxError::from(message.payload_text().unwrap()));
        assert_eq!(reported(&format!("plain{index}-"), (*text).to_owned(), fail), *text);
    }
}
