//! Prints `0.3.0.txt`: commit metadata with a check of the routing, or with the topic's own
//! versions, once the odd offsets are finished. Run it as `write.rs` says.

use std::time::Duration;

use keylane::{Consumer, ConsumerBuilder, Message, Offset, Outcome, QueueId, Tenants, listen};
use keylane_testkit::script::Script;

const HOUR: Duration = Duration::from_secs(3_600);

fn write(name: &str, keys: u64, options: impl FnOnce(ConsumerBuilder) -> ConsumerBuilder) {
    let (script, queue) = (Script::new(), QueueId::new("orders", 0));
    script.keep_metadata(512);
    let message =
        |at| Message::new(queue, Offset::new(at).unwrap()).with_key((at % keys).to_string());
    script.append(queue, (0..2_000).map(message));
    script.assign(queue);
    let listener = listen::each(|message, _| {
        Ok(if message.offset().get() % 2 == 0 { Outcome::Retry } else { Outcome::Done })
    });
    let builder = options(Consumer::builder(script.source()).commit_interval(HOUR));
    let consumer = builder.start(listener).unwrap();
    while consumer.metrics().succeeded < 1_000 {
        std::thread::sleep(Duration::from_millis(10));
    }
    consumer.stop(HOUR).unwrap();
    println!("{name} {}", script.look(|state| state.stored(queue)).unwrap().metadata);
}

fn routed(builder: ConsumerBuilder) -> ConsumerBuilder {
    let builder = builder.route_by(|message| Ok(message.key_bytes().cloned()));
    builder.route_version(7).metadata_by_key(true)
}

fn main() {
    write("checked-keys", 4, routed);
    write("checked-tenants", 1_000, |builder| {
        let name = |message: &Message| ["down", "up"][usize::from(message.offset().get() % 2 == 1)];
        builder.tenants(Tenants::by(move |message| Ok(Some(name(message).into()))).version(7))
    });
    write("topic-versions", 4, |builder| {
        let builder = routed(builder).order_by(9, |_, _| None);
        builder.derived_routing(vec![("orders".to_owned(), Some(3), 5)])
    });
}
