//! A group member as a process: Keylane, or a plain loop on rdkafka. `GroupMember.java` does the same.
//!
//! It prints [`STARTED`] before it starts its client, [`CALLED`] when its first call begins, and a
//! [`Call`] after each call. It stops cleanly when its standard input ends.

use std::io::{self, Write};
use std::sync::Once;
use std::time::Duration;

use clap::{Args, ValueEnum};
use keylane::{Consumer, Outcome, listen};
use keylane_source::Source;

use super::calls::Call;
use crate::brokers::Broker;
use crate::outcome::{Ended, Failure};
use crate::peers::timed::now_us;

pub(super) const STARTED: &str = "started";
pub(super) const CALLED: &str = "called";

/// As in Java's client.
const THREADS: usize = 20;
const STOP_WITHIN: Duration = Duration::from_secs(60);

/// One member of a group, as `peers --what handover` runs it
#[derive(Debug, Args)]
pub(crate) struct GroupMemberFlags {
    broker: Broker,
    address: String,
    topic: String,
    group: String,
    /// How long each call sleeps
    call_ms: u64,
    /// Kafka's rebalance protocol
    #[arg(long, value_enum, default_value_t = Protocol::Eager)]
    protocol: Protocol,
    /// Runs a plain loop on rdkafka instead of Keylane
    #[arg(long)]
    plain: bool,
}

/// Kafka's rebalance protocols.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(super) enum Protocol {
    Eager,
    Cooperative,
    #[value(name = "KIP-848")]
    Kip848,
}

impl Protocol {
    pub(super) const ALL: [Self; 3] = [Self::Eager, Self::Cooperative, Self::Kip848];

    pub(super) fn name(self) -> String {
        self.to_possible_value().map_or_else(String::new, |value| value.get_name().to_owned())
    }

    #[cfg(feature = "kafka")]
    fn property(self) -> (&'static str, &'static str) {
        match self {
            Self::Eager => ("partition.assignment.strategy", "range,roundrobin"),
            Self::Cooperative => ("partition.assignment.strategy", "cooperative-sticky"),
            Self::Kip848 => ("group.protocol", "consumer"),
        }
    }
}

/// The task.
pub(crate) fn run(flags: &GroupMemberFlags) -> Ended {
    let failed = |error| Failure::other("write to standard output", error);
    writeln!(io::stdout(), "{STARTED}").map_err(failed)?;
    let call = Duration::from_millis(flags.call_ms);
    #[cfg(feature = "kafka")]
    if flags.plain {
        return plain_loop(flags, call).map_err(|error| Failure::other("the plain loop", error));
    }
    let listener = listen::each(move |message, _| {
        handle(message.queue().index(), message.offset().get(), message.key(), call)?;
        Ok(Outcome::Done)
    });
    let consumer = Consumer::builder(source(flags)?).shards(THREADS).start(listener);
    let consumer = consumer.map_err(|error| Failure::other("start the consumer", error))?;
    until_input_ends();
    consumer.stop_gracefully(STOP_WITHIN).map(drop).map_err(|error| Failure::other("stop", error))
}

fn handle(queue: u32, offset: u64, key: Option<&[u8]>, call: Duration) -> io::Result<()> {
    static FIRST: Once = Once::new();
    // The call's own line reports a closed output.
    FIRST.call_once(|| _ = writeln!(io::stdout(), "{CALLED}"));
    let start_us = now_us();
    std::thread::sleep(call);
    let key = String::from_utf8_lossy(key.unwrap_or_default()).into_owned();
    writeln!(io::stdout(), "{}", Call { queue, offset, start_us, end_us: now_us(), key })
}

fn until_input_ends() {
    _ = io::copy(&mut io::stdin(), &mut io::sink());
}

fn source(flags: &GroupMemberFlags) -> Ended<Box<dyn Source>> {
    let GroupMemberFlags { address, topic, group, .. } = flags;
    match flags.broker {
        #[cfg(feature = "rocketmq")]
        Broker::Rocketmq => crate::peers::rocketmq::source(address, topic, group),
        #[cfg(feature = "kafka")]
        Broker::Kafka => {
            let (name, value) = flags.protocol.property();
            let source = keylane_kafka::KafkaSource::builder(address, group).subscribe([topic]);
            let source = source.set(name, value).build();
            Ok(Box::new(source.map_err(|error| Failure::other("join the group", error))?))
        }
        #[cfg(not(all(feature = "kafka", feature = "rocketmq")))]
        missing => Err(crate::again::with(missing.name())),
    }
}

/// librdkafka's at-least-once pattern: an offset is stored after its call, and committed periodically,
/// before a revocation and at the close.
#[cfg(feature = "kafka")]
fn plain_loop(flags: &GroupMemberFlags, call: Duration) -> Result<(), keylane::BoxError> {
    use rdkafka::Message;
    use rdkafka::consumer::{BaseConsumer, Consumer};

    let (name, value) = flags.protocol.property();
    let consumer: BaseConsumer = rdkafka::ClientConfig::new()
        .set("bootstrap.servers", &flags.address)
        .set("group.id", &flags.group)
        .set("auto.offset.reset", "earliest")
        .set("enable.auto.offset.store", "false")
        .set(name, value)
        .create()?;
    consumer.subscribe(&[&flags.topic])?;
    let input = std::thread::spawn(until_input_ends);
    while !input.is_finished() {
        let Some(message) = consumer.poll(Duration::from_millis(100)).transpose()? else {
            continue;
        };
        handle(message.partition().try_into()?, message.offset().try_into()?, message.key(), call)?;
        consumer.store_offset_from_message(&message)?;
    }
    Ok(())
}
