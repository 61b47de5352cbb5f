//! A key's encoding changes while its earlier messages are unfinished.

use keylane::{Consumer, Message, Outcome, listen};
use keylane_kafka::Record;

use super::{STOP, Stage};
use crate::observed::{Shared, wait_for};

const ENTITIES: u8 = 10;

/// Sends each entity with the key `old` and then with the key `new`, and last another entity. The
/// old keys fail until that entity has passed them.
fn entities_keep_their_order(old: fn(u8) -> Vec<u8>, new: fn(u8) -> Vec<u8>) {
    let stage = Stage::new("encodings", 1, &[]);
    let other = [ENTITIES + 1, 1];
    let sent = stage.broker.producer().send_all(|bulk| {
        let steps = [0, 1].into_iter().flat_map(|step| (1..=ENTITIES).map(move |id| [id, step]));
        for [id, step] in steps.chain([other]) {
            let key = if step == 0 { old(id) } else { new(id) };
            bulk.push(Record::to(&stage.broker.topic).key(&key).payload(&[id, step]))?;
        }
        Ok(())
    });
    sent.unwrap();
    let done = Shared::<[u8; 2]>::default();
    let shared = done.clone();
    let listener = listen::each(move |message: &Message, _| {
        let [id, step] = message.payload().unwrap().try_into()?;
        assert_eq!(message.key().unwrap(), if step == 0 { old(id) } else { new(id) });
        let mut done = shared.lock();
        if step == 0 && !done.contains(&other) {
            return Ok(Outcome::Retry);
        }
        done.push([id, step]);
        Ok(Outcome::Done)
    });
    let source = stage.broker.source().build().unwrap();
    let consumer = Consumer::builder(source).shards(1).start(listener).unwrap();
    wait_for("all are done", || done.lock().len() > usize::from(2 * ENTITIES));
    consumer.stop(STOP).unwrap();
    for id in 1..=ENTITIES {
        let steps: Vec<_> = done.lock().iter().filter(|one| one[0] == id).copied().collect();
        assert_eq!(steps, [[id, 0], [id, 1]]);
    }
}

#[test]
#[ignore = "needs KEYLANE_KAFKA"]
fn a_new_schema_id_keeps_the_order() {
    entities_keep_their_order(|id| vec![0, 0, 0, 0, 1, id], |id| vec![0, 0, 0, 0, 2, id]);
}

#[test]
#[ignore = "needs KEYLANE_KAFKA"]
fn other_json_spacing_keeps_the_order() {
    entities_keep_their_order(
        |id| format!(r#"{{"shop":"a","id":{id}}}"#).into(),
        |id| format!(r#"{{ "id": {id}, "shop": "a" }}"#).into(),
    );
}

#[test]
#[ignore = "needs KEYLANE_KAFKA"]
fn a_wider_key_column_keeps_the_order() {
    fn envelope(column: &str, id: u8) -> Vec<u8> {
        let field = format!(r#"{{"type":"{column}","optional":false,"field":"id"}}"#);
        let schema = format!(r#"{{"type":"struct","fields":[{field}],"optional":false}}"#);
        format!(r#"{{"schema":{schema},"payload":{{"id":{id}}}}}"#).into()
    }
    entities_keep_their_order(|id| envelope("int32", id), |id| envelope("int64", id));
}
