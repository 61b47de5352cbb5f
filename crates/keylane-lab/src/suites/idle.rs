//! `cargo xtask lab idle`: counts the requests of a member whose queues get no message, and compares
//! them with those of the broker's usual client.

use std::thread::sleep;
use std::time::{Duration, Instant};

use xtask::brokers::{Broker, Place};
use xtask::lab_flags::LabRun;
use xtask::outcome::{Ended, Failure, print, say};

use crate::brokers::{self, Brokers, Placement, Record, Route, Size, Topics};
use crate::judge::Expect;
use crate::links::{Link, Relay};
use crate::members::{Client, Group, Launcher, Seat, Setup};
use crate::protocol::Program;

const QUEUES: u32 = 50;
/// From the last call to the start of the count. The commits are stored meanwhile.
const SETTLING: Duration = Duration::from_secs(10);
/// A multiple of the intervals of the clients' periodic requests.
const PERIOD: Duration = Duration::from_secs(60);

pub(super) fn run(broker: Broker, run: &LabRun) -> Ended {
    let clients = match broker {
        Broker::Kafka => [Client::Loop, Client::Kafka],
        Broker::Rocketmq => {
            Launcher::build_java(broker).map_err(|error| Failure::other("prepare Java", error))?;
            [Client::Java, Client::Level]
        }
    };
    let launcher = Launcher::new("idle", &run.member)?;
    let brokers = brokers::start(Place::usual(broker), Size::OneBroker)?;
    let topics = Topics::create(&*brokers, &[(QUEUES, Placement::FirstBroker)])?;
    topics.append((0..QUEUES).map(|queue| {
        let key = Some(queue.to_string());
        (queue, Record { key, payload: Some(" ".into()), timestamp_ms: None }, Expect::Required)
    }))?;
    let start = |client| caught_up(&launcher, &*brokers, &topics, client);
    let members = [start(clients[0])?, start(clients[1])?];
    sleep(SETTLING);

    for (_, relay) in &members {
        relay.take_requests();
    }
    let since = Instant::now();
    sleep(PERIOD);
    let mut rates = Vec::new();
    for (client, (mut group, relay)) in clients.into_iter().zip(members) {
        let requests = relay.take_requests();
        group.require_running()?;
        say(&format!("{client:?}: {requests:?}"));
        rates.push(requests.values().sum::<usize>() as f64 / since.elapsed().as_secs_f64());
    }
    print(&format!(
        "queues | requests/s: usual Keylane\n{QUEUES} | {:.2} {:.2}\n",
        rates[0], rates[1]
    ))
}

/// Starts a member behind a relay of its own, and waits until it has handled every message.
fn caught_up<'a>(
    launcher: &'a Launcher,
    brokers: &dyn Brokers,
    topics: &Topics<'_>,
    client: Client,
) -> Ended<(Group<'a>, Relay)> {
    let link = Link::unlimited(Duration::ZERO);
    let relay = Relay::start(brokers.kind(), &brokers.servers(Route::Direct), &link);
    let relay = relay.map_err(|error| Failure::other("start a relay", error))?;
    let name = format!("idle-{client:?}").to_lowercase();
    let setup = Setup::new(name, client, topics.subscribe(Program::default()));
    let mut group = Group::new(launcher, brokers, setup)?;
    group.start_in(&Seat { address: relay.address(), ..group.next_seat() })?;
    group.until("a call for each queue", |group| group.calls() >= QUEUES as usize)?;
    Ok((group, relay))
}
