//! The webhook service as a contestant. Only its source and its listeners' ports are set.

use std::sync::Arc;
use std::time::Duration;

use keylane_service::{BoxError, Call, Service, Settings};

use super::{MemberFlags, Tally, measured, print};
use crate::outcome::{Ended, Failure};

#[derive(serde::Deserialize)]
struct Hook {
    endpoint: String,
}

struct State {
    tally: Tally,
    work: Duration,
}

async fn deliver(hook: Hook, call: Call<Arc<State>>) -> Result<(), BoxError> {
    std::hint::black_box(hook.endpoint);
    tokio::time::sleep(call.state().work).await;
    call.state().tally.note(call.message());
    Ok(())
}

pub(super) fn run(flags: &MemberFlags) -> Ended {
    let (tally, all) = Tally::new(flags.queues, flags.messages);
    let state = Arc::new(State { tally, work: Duration::from_micros(flags.work) });
    let settings = Settings::new()
        .set_default("kafka.servers", &flags.address)
        .set_default("topic", &flags.topic)
        .set_default("group", &flags.group)
        .set_default("probes.address", "127.0.0.1:0")
        .set_default("admin.address", "127.0.0.1:0");
    let before = measured::own_cpu_seconds();
    let runtime = tokio::runtime::Runtime::new();
    let runtime = runtime.map_err(|error| Failure::other("start the runtime", error))?;
    let launch = Service::new(settings)
        .json::<Hook>()
        .key_field("/endpoint")
        .tenant_field("/customer")
        .run(Arc::clone(&state), deliver);
    let running = runtime.block_on(async { launch.start() });
    let running = running.map_err(|error| Failure::other("start the service", error))?;
    // After a timeout, the result shows the missing messages.
    let _ = all.recv_timeout(Duration::from_secs(flags.seconds));
    let cpu_s = measured::own_cpu_seconds() - before;
    let total = state.tally.total();
    runtime.block_on(running.stop()).map_err(|error| Failure::other("stop the service", error))?;
    print(total, cpu_s, Vec::new(), None)
}
