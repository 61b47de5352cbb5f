//! A group member as a process: a short program on Keylane, or a plain loop on rdkafka.
//! `protocol.rs` describes its input and output.
#![forbid(unsafe_code)]

mod downstream;
mod listeners;
mod plain_loop;
mod release;

use keylane::kafka::KafkaSource;
use keylane::rocketmq::{Config, RocketMqSource};
use keylane::source::Source;
use keylane::{BoxError, Consumer, Event, FailurePolicy, Tenants};
use keylane_lab_member::{LOST, Listener, NOT_READY, Program, Protocol, READY, STARTED};

use downstream::{Downstream, key_number, print};
use release::Builder;

const TENANTS: u64 = 100;

fn main() -> Result<(), BoxError> {
    env_logger::init_from_env(env_logger::Env::new().default_filter_or("warn"));
    let program = serde_json::from_str(&std::env::args().nth(1).unwrap_or_default())?;
    let downstream = Downstream::start(program);
    let program = downstream.program();
    print(STARTED);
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
    let Program { address, topics, group, client_id, .. } = program;
    if program.is_kafka {
        let mut source = KafkaSource::builder(address, group).subscribe(topics);
        if let Some(id) = client_id {
            source = source.set("client.id", id);
        }
        if let Some((name, value)) = program.protocol.map(Protocol::property) {
            source = source.set(name, value);
        }
        if program.listener == Listener::Outputs {
            source = release::with_outputs(source);
        }
        return Ok(Box::new(source.build()?));
    }
    let mut config = Config::new([address], group);
    for topic in topics {
        config = config.subscribe(topic, "*");
    }
    if let Some(id) = client_id {
        config = config.client_id(id);
    }
    if let Some(name) = &program.state_topic {
        config = config.state_topic(name);
    }
    Ok(Box::new(RocketMqSource::new(config)?))
}
