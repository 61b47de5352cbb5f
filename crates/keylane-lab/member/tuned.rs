//! Runs a consumer with the options of a [`Tuning`], and reports its health.

#[path = "chat.rs"]
mod chat;

use std::thread;
use std::time::Duration;

use keylane::kafka::{KafkaDeadLetters, KafkaProducer};
use keylane::rocketmq::{Config, RocketMqSource};
use keylane::{
    BoxError, Consumer, ConsumerBuilder, Event, FailurePolicy, Mode, ProblemKind, StartFrom,
};

use crate::downstream::{Downstream, print};
use crate::protocol::{Health, Listener, Locks, Program, RESET, Seating, Start, Tuning};

const HEALTH_INTERVAL: Duration = Duration::from_millis(200);

pub(crate) fn run(downstream: &'static Downstream, tuning: &Tuning) -> Result<(), BoxError> {
    let program = downstream.program();
    if program.listener == Listener::Chat {
        return chat::run(downstream, tuning);
    }
    let builder = match program.is_kafka {
        true => on_kafka(program, tuning)?,
        false => on_rocketmq(program, tuning)?,
    };
    let builder = tune(crate::configure(builder, program), tuning).observer(|event: &Event| {
        crate::report(event);
        match event {
            Event::Revoking { .. } => downstream.wait_if_held(),
            Event::Reset { .. } => print(RESET),
            _ => {}
        }
    });
    let consumer = crate::listeners::start(builder, downstream)?;
    thread::spawn(|| downstream.follow_input());
    while !downstream.ends_within(HEALTH_INTERVAL) {
        if !consumer.health().live {
            return Err(format!("the consumer has ended: {}", consumer.wait()?).into());
        }
        print(&serde_json::to_string(&health(&consumer, downstream))?);
    }
    match consumer.stop(tuning.stop_timeout) {
        Ok(report) if report.all_committed() && report.abandoned.is_empty() => Ok(()),
        _ if tuning.may_fail_to_stop => Ok(()),
        Ok(report) => Err(report.to_string().into()),
        Err(error) => Err(error.into()),
    }
}

fn on_kafka(program: &Program, tuning: &Tuning) -> Result<ConsumerBuilder, BoxError> {
    let mut source = crate::kafka_source(program);
    let queues = (0..).zip(&program.queues);
    let own = program.seat % program.queues.len();
    let fixed = queues.filter(|(number, _)| tuning.seating == Seating::AllQueues || *number == own);
    source = match tuning.seating {
        Seating::Dynamic => source.subscribe(&program.topics),
        Seating::Static => source
            .subscribe(&program.topics)
            .set("group.instance.id", format!("instance-{}", program.seat)),
        Seating::AllQueues | Seating::OwnQueue => {
            source.assign(fixed.map(|(_, queue)| (&queue.topic, queue.index)))
        }
    };
    for (name, value) in tuning.properties.iter().chain(&tuning.consumer_properties) {
        source = source.set(name, value);
    }
    if let Some(session) = tuning.broker_session {
        source = source.broker_session_timeout(session);
    }
    if tuning.is_exactly_once {
        source = source.exactly_once();
    }
    let mut producer = KafkaProducer::builder(&program.address);
    for (name, value) in tuning.properties.iter().chain(&tuning.producer_properties) {
        producer = producer.set(name, value);
    }
    if program.listener == Listener::Letters {
        let sink = KafkaDeadLetters::new(producer.build()?, &program.output_topic);
        return Ok(Consumer::builder(source.build()?).dead_letters(sink));
    }
    if !tuning.producer_properties.is_empty() {
        source = source.output_producer(producer);
    }
    Ok(Consumer::builder(source.build()?))
}

fn on_rocketmq(program: &Program, tuning: &Tuning) -> Result<ConsumerBuilder, BoxError> {
    let limit = |config: Config| match tuning.call_timeout {
        Some(timeout) => config.call_timeout(timeout),
        None => config,
    };
    let mut config = limit(crate::rocketmq_config(program)).retries(!tuning.ignores_retry_topic);
    if let Some(lease) = tuning.lock_lease {
        config = config.lock_lease(lease);
    }
    if let Some(interval) = tuning.request_interval {
        config = config.heartbeat_every(interval).rebalance_every(interval).route_every(interval);
    }
    let mode =
        if tuning.locks == Locks::QueueLocked { Mode::QueueLocked } else { Mode::KeySharded };
    let mut builder = Consumer::in_mode(mode, RocketMqSource::new(config)?);
    if tuning.locks == Locks::Off {
        builder = builder.queue_locks(false);
    }
    if program.listener == Listener::Letters {
        let sink = limit(Config::new([&program.address], &program.group)).dead_letters()?;
        builder = builder.dead_letters(sink).failure(FailurePolicy::default().attempts_max(1));
        builder = builder.circuit_breaker(None).dead_letter_budget(None);
    }
    Ok(builder)
}

fn tune(mut builder: ConsumerBuilder, tuning: &Tuning) -> ConsumerBuilder {
    if let Some(messages) = tuning.batch_max {
        builder = builder.batch_max(messages);
    }
    if let Some(messages) = tuning.fetch_max {
        builder = builder.fetch_max(messages);
    }
    if let Some(interval) = tuning.commit_interval {
        builder = builder.commit_interval(interval);
    }
    if let Some(timeout) = tuning.revoke_timeout {
        builder = builder.revoke_timeout(timeout);
    }
    builder.start_from(match tuning.start {
        Start::Earliest => StartFrom::Earliest,
        Start::Latest => StartFrom::Latest,
        Start::TimestampMs(timestamp) => StartFrom::TimestampMs(timestamp),
    })
}

fn health(consumer: &Consumer, downstream: &Downstream) -> Health {
    let mut health = consumer.health();
    // A slow handover is an effect of a fault, and health must name the cause. The other
    // notices outlast a fault, and explain no stall.
    let ignored = [
        ProblemKind::Handover,
        ProblemKind::KeysMoved,
        ProblemKind::MissingMessages,
        ProblemKind::Throughput,
    ];
    health.problems.retain(|problem| !ignored.contains(&problem.kind));
    let problems = health.problems.into_iter();
    let queues = consumer.metrics().queues.into_iter();
    Health {
        is_ready: health.ready,
        queues: queues
            .filter_map(|it| {
                Some((downstream.number(it.queue)?, it.committed.map_or(0, |at| at.get())))
            })
            .collect(),
        problems: problems
            .map(|it| (it.queue.and_then(|queue| downstream.number(queue)), it.what))
            .collect(),
    }
}
