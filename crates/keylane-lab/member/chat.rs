//! Runs the guide's program for long calls, with the lab's downstream service as its model.

use std::time::Duration;

use keylane::{BoxError, Message, Outcome};
use keylane_service::{KeyCall, Route, Service, Settings};

use super::{HEALTH_INTERVAL, health};
use crate::downstream::{Downstream, print};
use crate::protocol::{GROUP_CALLS, Program, Protocol, Tuning};

pub(super) fn run(downstream: &'static Downstream, tuning: &Tuning) -> Result<(), BoxError> {
    let program = downstream.program();
    let chat = Route::decode_message(|message| Ok::<_, BoxError>(message.clone()), answer);
    let chat = chat.restart_on_newer(3).call_timeout(Duration::from_secs(60));
    let service = Service::new(settings(program, tuning)).dead_letters(downstream);
    let routes = service.route(&program.topics[0], chat.group_concurrency(GROUP_CALLS));
    let runtime = tokio::runtime::Runtime::new()?;
    let running = runtime.block_on(async { routes.run(downstream).start() })?;
    std::thread::spawn(|| downstream.follow_input());
    while !downstream.ends_within(HEALTH_INTERVAL) {
        print(&serde_json::to_string(&health(running.consumer(), downstream))?);
    }
    runtime.block_on(running.stop_gracefully())?;
    Ok(())
}

/// The reply has a line with the report of each message.
async fn answer(
    turn: Vec<Message>,
    call: KeyCall<&'static Downstream>,
) -> Result<Outcome, BoxError> {
    call.call_interruptibly(&turn).await?;
    let reports: Vec<_> = turn.iter().map(|message| call.describe(message).to_string()).collect();
    Ok(call.reply(&call.program().output_topic, reports.join("\n")))
}

fn settings(program: &Program, tuning: &Tuning) -> Settings {
    let broker = if program.is_kafka { "kafka" } else { "rocketmq" };
    let mut settings = Settings::new()
        .set_default(&format!("{broker}.servers"), &program.address)
        .set_default("group", &program.group)
        .set_default("state_topic", program.state_topic.as_deref().unwrap_or_default())
        .set_default("start_from", "earliest")
        .set_default("admin", false)
        .set_default("probes", false);
    if let Some(time) = program.give_up_after {
        settings = settings.set_default("failure.give_up_after", format!("{}s", time.as_secs()));
    }
    let protocol = program.protocol.map(Protocol::property);
    let others = tuning.consumer_properties.iter().map(|(name, value)| (&**name, &**value));
    for (name, value) in protocol.into_iter().chain(others).filter(|_| program.is_kafka) {
        settings = settings.set_default(&format!("kafka.properties.{name}"), value);
    }
    settings
}
