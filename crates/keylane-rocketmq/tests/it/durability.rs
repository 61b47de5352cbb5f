//! A message that only the master has does not count as stored.

use std::sync::mpsc;
use std::time::{Duration, Instant};

use keylane_rocketmq::{Access, Client, Config, Outgoing, RocketMqDeadLetters};
use keylane_source::{
    Ack, DeadLetter, DeadLetterReason, DeadLetterSink, Message, Offset, QueueId, SourceError,
};

use crate::apache::Apache;
use crate::broker::Cluster;
use crate::engine::until;
use crate::member::{cluster, on_broker, queue};
use crate::real::{create_topic, is_deep};

/// `FLUSH_DISK_TIMEOUT`, `SLAVE_NOT_AVAILABLE` and `FLUSH_SLAVE_TIMEOUT`.
const NOT_DURABLE: [i32; 3] = [10, 11, 12];

/// Sends ten letters at once, and returns their results.
fn store(sink: &mut RocketMqDeadLetters, origin: QueueId) -> Vec<Result<(), SourceError>> {
    let (sender, receiver) = mpsc::channel();
    for offset in 0..10 {
        let message = Message::new(origin, Offset::new(offset).unwrap()).with_payload("x");
        let letter = DeadLetter::new(message, 1, DeadLetterReason::Listener("no".into()));
        let sender = sender.clone();
        sink.send(letter, Ack::new(move |result| sender.send(result).unwrap()));
    }
    receiver.iter().take(10).collect()
}

pub(crate) fn until_stored(sink: &mut RocketMqDeadLetters, origin: QueueId) {
    until("the letters are stored", || {
        store(sink, origin).into_iter().collect::<Result<(), _>>().map_err(|e| e.to_string())
    });
}

fn assert_sends_fail(client: &Client, queue: QueueId) {
    let message = Outgoing::new("x").sharding_key("ann");
    let results = [
        client.send(queue, &message).map(drop),
        client.send_batch(queue, std::slice::from_ref(&message)).map(drop),
        client.send_sharded(queue.topic(), &message).map(drop),
    ];
    for result in results {
        let error = result.unwrap_err();
        assert!(error.is_timeout() && error.to_string().contains("not durabl"), "{error}");
    }
}

/// Retries ten letters for this long, as the engine does, and asserts that none counts as stored.
fn assert_letters_fail(sink: &mut RocketMqDeadLetters, origin: QueueId, time: Duration) {
    let start = Instant::now();
    while start.elapsed() < time {
        for result in store(sink, origin) {
            let error = result.unwrap_err();
            assert!(error.is_retryable() && error.to_string().contains("not durabl"), "{error}");
        }
        std::thread::sleep(Duration::from_millis(20));
    }
}

#[test]
fn a_send_that_is_not_durable_fails() {
    let cluster = cluster(1);
    let client = Client::new([&cluster.name_server]).unwrap();
    for code in NOT_DURABLE {
        on_broker(&cluster, |a| a.send_code = code);
        assert_sends_fail(&client, queue("a", 0));
    }
    on_broker(&cluster, |a| a.send_code = 0);
    client.send(queue("a", 0), &Outgoing::new("x")).unwrap();
}

#[test]
fn letters_that_are_not_durable_fail_without_piling_up() {
    let cluster = cluster(1);
    let mut sink = Config::new([&cluster.name_server], "g").dead_letters().unwrap();
    on_broker(&cluster, |a| a.send_code = 11);
    assert_letters_fail(&mut sink, queue("a", 0), Duration::from_millis(300));
    let copies = on_broker(&cluster, |a| a.topics["%DLQ%g"][0].end());
    assert!(copies <= 3, "{copies} copies");
    on_broker(&cluster, |a| a.send_code = 0);
    until_stored(&mut sink, queue("a", 0));
}

#[test]
fn letters_go_to_another_broker_while_their_own_is_not_durable() {
    let cluster = Cluster::start(&["a", "b"]);
    cluster.topic("a", "t", 1);
    cluster.topic("b", "t", 1);
    on_broker(&cluster, |a| a.send_code = 12);
    let mut sink = Config::new([&cluster.name_server], "g").dead_letters().unwrap();
    assert!(store(&mut sink, queue("a", 0)).iter().all(Result::is_ok));
    let on_b = cluster.state().brokers["b"].topics.get("%DLQ%g").map(|logs| logs[0].end());
    assert_eq!(on_b, Some(10));
}

#[test]
#[ignore = "needs KEYLANE_ROCKETMQ"]
fn real_broker_with_a_hung_slave_fails_sends_and_letters() {
    let name = "real_broker_with_a_hung_slave_fails_sends_and_letters";
    let Some(apache) = is_deep(name).then(|| Apache::with_slave(name)) else { return };
    let client = Client::new([apache.address()]).unwrap();
    let [input, dead] = ["t", "dead"].map(|topic| create_topic(&client, topic, 1).writable()[0]);
    let mut sink =
        RocketMqDeadLetters::to_topic([apache.address()], "dead", Access::new()).unwrap();
    until("the slave replicates", || {
        client.send(input, &Outgoing::new("x")).map(drop).map_err(|error| error.to_string())
    });
    until_stored(&mut sink, input);

    apache.signal("slave", "-STOP");
    assert_sends_fail(&client, input);
    let end = || client.max_offset(dead).unwrap().get();
    let before = end();
    assert_letters_fail(&mut sink, input, Duration::from_secs(12));
    let copies = end() - before;
    println!("{copies} copies of 10 letters in 12 s");
    assert!(copies <= 5, "{copies} copies");

    apache.signal("slave", "-CONT");
    until_stored(&mut sink, input);
    client.send(input, &Outgoing::new("x")).unwrap();
}
