//! A group member for `upgrade.rs`. `cargo xtask integration kafka` compiles it against
//! release 3. It stops when its standard input closes.

use std::fs::File;
use std::io::Write;
use std::time::Duration;

use keylane::{BoxError, Consumer, Message, Outcome, listen};
use keylane_kafka::KafkaSource;

fn main() -> Result<(), BoxError> {
    let arguments = <[String; 6]>::try_from(Vec::from_iter(std::env::args()));
    let [_, servers, topic, effects, id, state] = arguments.map_err(|_| "expected 5 arguments")?;
    let source = KafkaSource::builder(&servers, &topic)
        .subscribe([&topic])
        .set("heartbeat.interval.ms", "200");
    let effects = File::options().append(true).open(effects)?;
    let listener = listen::each(move |message: &Message, _| {
        if state == "down" && message.key().is_some_and(|key| key.starts_with(b"down")) {
            return Ok(Outcome::Retry);
        }
        let line = format!("{id} {} {}\n", message.queue().index(), message.offset());
        (&effects).write_all(line.as_bytes())?;
        Ok(Outcome::Done)
    });
    let consumer = Consumer::builder(source.build()?).shards(2).start(listener)?;
    std::io::copy(&mut std::io::stdin(), &mut std::io::sink())?;
    consumer.stop(Duration::from_secs(20))?;
    Ok(())
}
