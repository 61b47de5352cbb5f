//! A group member as a process: a short program on Keylane, or a plain loop on rdkafka.
//! `protocol.rs` describes its input and output.
//!
//! The files of this folder are also built in the workspaces of earlier releases, so they use only
//! those releases' dependencies and public API. `release.rs` has what differs.
#![forbid(unsafe_code)]

mod downstream;
mod listeners;
mod plain_loop;
#[expect(dead_code, unreachable_pub, reason = "the lab uses the rest")]
mod protocol;
mod release;

use keylane::kafka::{KafkaSource, KafkaSourceBuilder};
use keylane::rocketmq::{Config, RocketMqSource};
use keylane::source::Source;
use keylane::{BoxError, Consumer, Event, FailurePolicy, Tenants};

use downstream::{Downstream, key_number, print};
use protocol::{LOST, Listener, NOT_READY, Program, Protocol, READY, STARTED};
use release::Builder;

const TENANTS: u64 = 100;

fn main() -> Result<(), BoxError> {
    let program: Program = serde_json::from_str(&std::env::args().nth(1).unwrap_or_default())?;
    let level = if program.tuning.is_some() { "info" } else { "warn" };
    env_logger::init_from_env(env_logger::Env::new().default_filter_or(level));
    let downstream = Downstream::start(program);
    let program = downstream.program();
    print(STARTED);
    if let Some(tuning) = &program.tuning {
        return release::run_tuned(downstream, tuning);
    }
    match program.listener {
        Listener::PlainLoop => plain_loop::run(downstream),
        Listener::Routes => {
            std::thread::spawn(move || {
                downstream.follow_input();
                std::process::exit(0)
            });
            release::serve(source(program)?, downstream)
        }
        _ => consume(downstream),
    }
}

fn consume(downstream: &'static Downstream) -> Result<(), BoxError> {
    let program = downstream.program();
    let mut builder = configure(Consumer::builder(source(program)?), program).observer(report);
    if program.give_up_after.is_some() {
        builder = builder.dead_letters(downstream);
    }
    let consumer = listeners::start(builder, downstream)?;
    let stopper = consumer.stopper();
    ctrlc::set_handler(move || match program.stops_at_once {
        true => stopper.stop(),
        false => stopper.stop_gracefully(),
    })?;
    let stopper = consumer.stopper();
    std::thread::spawn(move || {
        downstream.follow_input();
        stopper.stop_gracefully();
    });
    let report = consumer.wait()?;
    log::info!("{report}");
    Ok(())
}

/// Sets no timeout or limit that the program does not name, because the defaults are under test.
fn configure(mut builder: Builder, program: &Program) -> Builder {
    if let Some(shards) = program.shards {
        builder = builder.shards(shards);
    }
    if let Some(calls) = program.concurrency_limit {
        builder = builder.concurrency_limit(calls);
    }
    if let Some(time) = program.give_up_after {
        builder = builder.failure(FailurePolicy::default().give_up_after(time));
    }
    if program.has_tenants {
        let tenants = Tenants::by(|message| {
            Ok(Some((key_number(message.key()) % TENANTS).to_string().into()))
        });
        builder = builder.tenants(tenants.version(1));
    }
    builder
}

fn report(event: &Event) {
    match event {
        Event::Ready => print(READY),
        Event::NotReady { .. } => print(NOT_READY),
        Event::LockLost { .. } | Event::Lost { .. } => print(LOST),
        _ => {}
    }
}

fn source(program: &Program) -> Result<Box<dyn Source>, BoxError> {
    if !program.is_kafka {
        return Ok(Box::new(RocketMqSource::new(rocketmq_config(program))?));
    }
    let mut source = kafka_source(program).subscribe(&program.topics);
    if program.listener == Listener::Outputs {
        source = release::with_outputs(source);
    }
    Ok(Box::new(source.build()?))
}

fn kafka_source(program: &Program) -> KafkaSourceBuilder {
    let mut source = KafkaSource::builder(&program.address, &program.group);
    if let Some(id) = &program.client_id {
        source = source.set("client.id", id);
    }
    if let Some((name, value)) = program.protocol.map(Protocol::property) {
        source = source.set(name, value);
    }
    source
}

fn rocketmq_config(program: &Program) -> Config {
    let mut config = Config::new([&program.address], &program.group);
    for topic in &program.topics {
        config = config.subscribe(topic, "*");
    }
    if let Some(id) = &program.client_id {
        config = config.client_id(id);
    }
    if let Some(name) = &program.state_topic {
        config = config.state_topic(name);
    }
    config
}
