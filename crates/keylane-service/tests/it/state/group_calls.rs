//! Members divide a limit on the group's concurrent calls.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use keylane_service::{Bytes, Route};

use super::*;

const LIMIT: usize = 6;

/// The provider that all members call.
#[derive(Default)]
struct Provider {
    running: AtomicUsize,
    most: AtomicUsize,
}

fn call(_: Bytes, provider: Call<Arc<Provider>>) -> Outcome {
    let running = provider.running.fetch_add(1, Ordering::SeqCst) + 1;
    provider.most.fetch_max(running, Ordering::SeqCst);
    std::thread::sleep(Duration::from_millis(200));
    provider.running.fetch_sub(1, Ordering::SeqCst);
    Outcome::Done
}

/// Starts a member with a backlog.
fn start(broker: &Broker, partition: u32, provider: &Arc<Provider>, setting: &str) -> Member {
    let script = Script::new();
    script.assign(queue(partition));
    for key in 0..5_000 {
        script.produce(queue(partition), key.to_string(), "");
    }
    let limit = LIMIT.to_string();
    let all = [
        ("topic", "hooks"),
        ("group", "g"),
        ("state_topic", STATE),
        ("shards", "8"),
        (setting, &limit),
    ];
    let broker = broker.clone();
    let service = Service::new(settings(&all)).source(script.source());
    let service = service.state_client(move || Ok(broker.clone()));
    Member::start(match setting.starts_with("routes") {
        true => service.route("hooks", Route::bytes(call)).run(Arc::clone(provider)),
        false => service.run_blocking(Arc::clone(provider), call),
    })
}

fn members_share(setting: &str) {
    let (broker, provider) = (&Broker::default(), Arc::<Provider>::default());
    let [first, second] = [0, 1].map(|partition| start(broker, partition, &provider, setting));
    until("both work", || [&first, &second].iter().all(|member| member.metrics().succeeded >= 20));
    first.stop();
    until("the other has all calls", || provider.running.load(Ordering::SeqCst) == LIMIT);
    second.stop();
    assert_eq!(provider.most.load(Ordering::SeqCst), LIMIT);
}

#[test]
fn members_share_the_limit_of_a_route() {
    members_share("routes.hooks.group_concurrency");
}

#[test]
fn members_share_the_limit_of_a_service() {
    members_share("group_concurrency_limit");
}
