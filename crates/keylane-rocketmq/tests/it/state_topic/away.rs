//! A group on two brokers, while the one with the state topic is away.

use super::*;

/// Two members, of which the second has both queues of the healthy broker `b`.
struct Pair {
    cluster: Cluster,
    group: Group,
    config: Config,
    first: Consumer,
    second: Consumer,
}

impl Pair {
    fn start() -> Self {
        Self::start_with(|_| {})
    }

    /// Calls `prepare` before the members start, when the queues have their first messages.
    fn start_with(prepare: impl FnOnce(&Cluster)) -> Self {
        let cluster = Cluster::start(&["a", "b"]);
        cluster.topic("a", "state", 1);
        cluster.topic("a", "t", 2);
        cluster.topic("b", "t", 2);
        let mut group = Group::new(Client::new([&cluster.name_server]).unwrap(), "t");
        prepare(&cluster);
        let config = member::config(&cluster).state_topic("state");
        let config = config.route_every(Duration::from_millis(100));
        let config = config.lock_lease(Duration::from_secs(6)).call_timeout(Duration::from_secs(2));
        let first = group.start(&config.clone().client_id("m1"));
        let second = group.start(&config.clone().client_id("m2"));
        until_so("both read", || read(&first).len() == 2 && read(&second).len() == 2);
        group.catch_up();
        group.queues.retain(|queue| queue.broker() == Some("b"));
        Self { cluster, group, config, first, second }
    }

    /// Stops broker `a`, and waits until the first member wants a queue of the second.
    fn stop_broker(&self) {
        member::on_broker(&self.cluster, |a| a.is_unregistered = true);
        self.cluster.down("a");
        until_so("a queue is reallocated", || assigned(&self.first).contains(&queue("b", 0)));
    }

    fn repeats_on_b(&self) -> usize {
        self.group.catch_up();
        let calls = self.group.calls.lock().unwrap();
        let on_b = calls.iter().filter(|((queue, _), _)| queue.broker() == Some("b"));
        on_b.map(|(_, calls)| calls - 1).sum()
    }
}

fn assigned(member: &Consumer) -> Vec<QueueId> {
    member.metrics().queues.iter().map(|it| it.queue).collect()
}

fn read(member: &Consumer) -> Vec<QueueId> {
    member.metrics().queues.iter().filter(|it| it.epoch.is_some()).map(|it| it.queue).collect()
}

#[test]
fn the_healthy_brokers_queues_stay_with_their_owner_and_repeat_nothing() {
    expect_queues_to_stay(&Pair::start());
}

/// `mqadmin wipeWritePerm` is the usual first step of a planned restart.
#[test]
fn the_queues_also_stay_if_the_broker_was_made_read_only_first() {
    expect_queues_to_stay(&Pair::start_with(make_read_only));
}

#[test]
fn a_member_that_joins_gets_its_queue_if_the_read_only_broker_never_returns() {
    let pair = Pair::start_with(make_read_only);
    pair.stop_broker();
    let third = pair.group.start(&pair.config.clone().client_id("m0"));
    until_so("it reads", || read(&third) == [queue("b", 0)]);
}

fn make_read_only(cluster: &Cluster) {
    member::on_broker(cluster, |a| a.is_read_only = true);
}

fn expect_queues_to_stay(pair: &Pair) {
    let epochs = || pair.second.metrics().queues.iter().map(|it| it.epoch).collect::<Vec<_>>();
    let before = epochs();
    pair.stop_broker();
    until("the wait is explained", || match pair.first.health().to_string() {
        health if health.contains("members keep their queues") => Ok(()),
        health => Err(health),
    });
    assert_eq!(pair.repeats_on_b(), 0);

    pair.cluster.up("a");
    member::on_broker(&pair.cluster, |a| a.is_unregistered = false);
    until_so("it is over", || read(&pair.first) == [queue("a", 0), queue("a", 1)]);
    // The restarted broker may at first have listed only the second member, which then waited for
    // the locks of that broker's queues too.
    until_so("the second has only its own queues", || assigned(&pair.second).len() == 2);
    assert_eq!((pair.repeats_on_b(), epochs()), (0, before));
}

#[test]
fn a_member_that_joins_meanwhile_gets_its_queue() {
    let pair = Pair::start();
    pair.stop_broker();
    let third = pair.group.start(&pair.config.clone().client_id("m0"));
    until_so("it reads", || read(&third) == [queue("b", 0)]);
}

#[test]
fn the_queues_of_a_member_that_leaves_meanwhile_are_taken_over() {
    let pair = Pair::start();
    pair.stop_broker();
    // It cannot store its lists, so the stop reports an error or repeats.
    _ = pair.second.stop(Duration::from_secs(15));
    until_so("they are read", || read(&pair.first) == [queue("b", 0), queue("b", 1)]);
}
