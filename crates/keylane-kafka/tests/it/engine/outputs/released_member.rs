//! A group member for the upgrade test. `cargo xtask integration kafka` compiles it against the last
//! release. It stops when its standard input closes.

use std::time::Duration;

use keylane::{BoxError, Consumer, Message, Outcome, Output, listen};
use keylane_kafka::{KafkaProducer, KafkaSource};

fn main() -> Result<(), BoxError> {
    let arguments = <[String; 6]>::try_from(Vec::from_iter(std::env::args()));
    let [_, servers, topic, outputs, id, state] = arguments.map_err(|_| "expected 5 arguments")?;
    let source = KafkaSource::builder(&servers, &topic)
        .subscribe([&topic])
        .set("heartbeat.interval.ms", "200")
        .outputs(KafkaProducer::builder(&servers), format!("{outputs}-{id}"));
    let listener = listen::each(move |message: &Message, _| {
        let (key, payload) = message.key_bytes().zip(message.payload_bytes()).ok_or("empty")?;
        if state == "stuck" && key.starts_with(b"stuck") {
            return Ok(Outcome::Retry);
        }
        let output = Output::to(&*outputs).with_key(key.clone()).with_payload(payload.clone());
        Ok(Outcome::DoneWith(vec![output]))
    });
    let consumer = Consumer::builder(source.build()?).shards(2).start(listener)?;
    std::io::copy(&mut std::io::stdin(), &mut std::io::sink())?;
    consumer.stop(Duration::from_secs(20))?;
    Ok(())
}
