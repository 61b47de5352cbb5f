//! A group member as a process: the README's program, or a plain loop on rdkafka.
//! `GroupMember.java` does the same.
//!
//! It prints [`STARTED`] before it starts its client, [`CALLED`] when its first call begins, and a
//! [`Call`] after each call. After a line on its standard input, calls succeed at once. It stops
//! when that input ends, so that it does not outlive the run. Keylane also prints [`READY`],
//! [`NOT_READY`] and [`LOST`].

use std::io::{self, Write};
use std::sync::Once;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use clap::{Args, ValueEnum};
use keylane::{BoxError, Consumer, Event, Outcome, Tenants, listen};
use keylane_harness::workload::Prng;
use keylane_source::Source;

use super::calls::Call;
use crate::brokers::Broker;
use crate::outcome::{Ended, Failure, say};
use crate::peers::timed::now_us;

pub(super) const STARTED: &str = "started";
pub(super) const CALLED: &str = "called";
pub(super) const READY: &str = "ready";
pub(super) const NOT_READY: &str = "not ready";
/// A queue or its lock was lost.
pub(super) const LOST: &str = "lost";
/// The number of shards, as in the README's program.
pub(crate) const SHARDS: usize = 64;
const TENANTS: u64 = 100;

static IS_INSTANT: AtomicBool = AtomicBool::new(false);

/// Runs one member of a group for `peers --what handover` and `degraded`
#[derive(Debug, Args)]
pub(crate) struct GroupMemberFlags {
    broker: Broker,
    address: String,
    /// The topics, separated by commas
    topics: String,
    group: String,
    /// How long each call sleeps, in milliseconds
    call_ms: u64,
    #[command(flatten)]
    failures: Failures,
    /// Kafka's rebalance protocol
    #[arg(long, value_enum)]
    protocol: Option<Protocol>,
    /// Runs a plain loop on rdkafka instead of Keylane
    #[arg(long)]
    plain: bool,
    /// Calls `stop` at SIGTERM, instead of `stop_gracefully`
    #[arg(long)]
    plain_stop: bool,
    /// Divides the keys among tenants
    #[arg(long)]
    tenants: bool,
    /// RocketMQ's state topic
    #[arg(long)]
    state_topic: Option<String>,
    /// The client id
    #[arg(long)]
    client_id: Option<String>,
}

#[derive(Debug, Clone, Copy, Default, Args)]
pub(crate) struct Failures {
    /// The keys below this number always fail
    #[arg(default_value_t = 0)]
    pub(crate) failing_keys: u64,
    /// The percentage of other calls that fail
    #[arg(default_value_t = 0)]
    pub(crate) failing_percent: u64,
}

/// The duration and the failures of a member's calls.
#[derive(Debug, Clone, Copy)]
struct Work {
    sleep: Duration,
    failures: Failures,
}

/// Kafka's rebalance protocols.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum Protocol {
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

/// Runs the member process.
pub(crate) fn run(flags: &GroupMemberFlags) -> Ended {
    let failed = |error| Failure::other("write to standard output", error);
    writeln!(io::stdout(), "{STARTED}").map_err(failed)?;
    let work = Work { sleep: Duration::from_millis(flags.call_ms), failures: flags.failures };
    #[cfg(feature = "kafka")]
    if flags.plain {
        return plain_loop(flags, work).map_err(|error| Failure::other("the plain loop", error));
    }
    consume(flags, work).map_err(|error| Failure::other("the consumer", error))
}

/// Runs Keylane without setting any timeout or limit, because the defaults are under test.
fn consume(flags: &GroupMemberFlags, work: Work) -> Result<(), BoxError> {
    let listener = listen::each(move |message, _| {
        work.call(message.queue().index(), message.offset().get(), message.key())?;
        Ok(Outcome::Done)
    });
    let mut builder = Consumer::builder(source(flags)?).shards(SHARDS).observer(report);
    if flags.tenants {
        let tenants = Tenants::by(|it| Ok(Some((number(it.key())? % TENANTS).to_string().into())));
        builder = builder.tenants(tenants.version(1));
    }
    let consumer = builder.start(listener)?;
    let (stopper, is_plain) = (consumer.stopper(), flags.plain_stop);
    ctrlc::set_handler(move || if is_plain { stopper.stop() } else { stopper.stop_gracefully() })?;
    let stopper = consumer.stopper();
    std::thread::spawn(move || {
        until_input_ends();
        stopper.stop_gracefully();
    });
    say(&consumer.wait()?.to_string());
    Ok(())
}

fn report(event: &Event) {
    let line = match event {
        Event::Ready => READY,
        Event::NotReady { .. } => NOT_READY,
        Event::LockLost { .. } | Event::Lost { .. } => LOST,
        _ => return,
    };
    // Ignore an error here: the write after the next call reports the same error.
    _ = io::stdout().write_all(format!("{line}\n").as_bytes());
}

impl Work {
    fn call(self, queue: u32, offset: u64, key: Option<&[u8]>) -> Result<(), BoxError> {
        static FIRST: Once = Once::new();
        // Ignore an error here: the write after the call reports the same error.
        FIRST.call_once(|| _ = writeln!(io::stdout(), "{CALLED}"));
        let (key, start_us, mut has_failed) = (number(key)?, now_us(), false);
        if !IS_INSTANT.load(Ordering::Relaxed) {
            std::thread::sleep(self.sleep);
            let Failures { failing_keys, failing_percent } = self.failures;
            has_failed = key < failing_keys || Prng::new(start_us).below(100) < failing_percent;
        }
        let call = Call { queue, offset, start_us, end_us: now_us(), key, has_failed };
        // One write, so that a kill cannot leave half a line.
        io::stdout().write_all(format!("{call}\n").as_bytes())?;
        if has_failed { Err("the case makes this call fail".into()) } else { Ok(()) }
    }
}

fn number(key: Option<&[u8]>) -> Result<u64, BoxError> {
    Ok(str::from_utf8(key.unwrap_or_default())?.parse()?)
}

fn until_input_ends() {
    for _ in io::stdin().lines().map_while(Result::ok) {
        IS_INSTANT.store(true, Ordering::Relaxed);
    }
}

fn source(flags: &GroupMemberFlags) -> Result<Box<dyn Source>, BoxError> {
    let GroupMemberFlags { address, topics, group, client_id, .. } = flags;
    match flags.broker {
        #[cfg(feature = "rocketmq")]
        Broker::Rocketmq => {
            let mut config = keylane_rocketmq::Config::new([address], group)
                .key(keylane_rocketmq::KeyFrom::ShardingKeyOrKeys);
            for topic in topics.split(',') {
                config = config.subscribe(topic, "*");
            }
            if let Some(id) = client_id {
                config = config.client_id(id);
            }
            if let Some(name) = &flags.state_topic {
                config = config.state_topic(name);
            }
            Ok(Box::new(keylane_rocketmq::RocketMqSource::new(config)?))
        }
        #[cfg(feature = "kafka")]
        Broker::Kafka => {
            let mut source =
                keylane_kafka::KafkaSource::builder(address, group).subscribe(topics.split(','));
            if let Some(id) = client_id {
                source = source.set("client.id", id);
            }
            if let Some((name, value)) = flags.protocol.map(Protocol::property) {
                source = source.set(name, value);
            }
            Ok(Box::new(source.build()?))
        }
        #[cfg(not(all(feature = "kafka", feature = "rocketmq")))]
        missing => Err(crate::again::with(missing.name()).into()),
    }
}

/// librdkafka's at-least-once pattern: an offset is stored after its call, and committed
/// periodically, before a revocation and at the close. librdkafka recovers from all errors but fatal
/// ones, so the loop only logs them.
#[cfg(feature = "kafka")]
fn plain_loop(flags: &GroupMemberFlags, work: Work) -> Result<(), BoxError> {
    use rdkafka::Message;
    use rdkafka::consumer::{BaseConsumer, Consumer};
    use rdkafka::error::KafkaError;

    let (name, value) = flags.protocol.unwrap_or(Protocol::Eager).property();
    let consumer: BaseConsumer = rdkafka::ClientConfig::new()
        .set("bootstrap.servers", &flags.address)
        .set("group.id", &flags.group)
        .set("auto.offset.reset", "earliest")
        .set("enable.auto.offset.store", "false")
        .set("client.id", flags.client_id.as_deref().unwrap_or("rdkafka"))
        .set(name, value)
        .create()?;
    consumer.subscribe(&flags.topics.split(',').collect::<Vec<_>>())?;
    let input = std::thread::spawn(until_input_ends);
    while !input.is_finished() {
        let message = match consumer.poll(Duration::from_millis(100)) {
            None => continue,
            Some(Ok(message)) => message,
            Some(Err(error @ KafkaError::MessageConsumptionFatal(_))) => return Err(error.into()),
            Some(Err(error)) => {
                log::warn!("{error}");
                continue;
            }
        };
        work.call(message.partition().try_into()?, message.offset().try_into()?, message.key())?;
        consumer.store_offset_from_message(&message)?;
    }
    Ok(())
}
