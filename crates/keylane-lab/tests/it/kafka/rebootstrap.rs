//! No broker that the consumer knows can be used.

use std::collections::HashSet;
use std::sync::Arc;
use std::thread::sleep;
use std::time::Duration;

use keylane::{Consumer, Outcome, StartFrom, listen};
use keylane_kafka::KafkaSource;
use keylane_lab::brokers::Mock;
use keylane_lab::links::{Fault, Target};
use keylane_source::{Message, Offset, QueueId};
use parking_lot::Mutex;
use rdkafka::mocking::MockCoordinator;

use super::{partitions, produce, relay, retry};

const NAME: &str = "orders";

struct Reader {
    consumer: Consumer,
    partitions: u32,
    handled: Arc<Mutex<HashSet<(QueueId, Offset)>>>,
}

impl Reader {
    fn start(servers: &str, partitions: u32) -> Self {
        let source = KafkaSource::builder(servers, NAME)
            .assign((0..partitions).map(|index| (NAME, index)))
            .set("reconnect.backoff.max.ms", "2000");
        let handled = Arc::<Mutex<HashSet<_>>>::default();
        let seen = Arc::clone(&handled);
        let listener = listen::each(move |message: &Message, _| {
            seen.lock().insert((message.queue(), message.offset()));
            Ok(Outcome::Done)
        });
        let builder = Consumer::builder(source.build().unwrap()).start_from(StartFrom::Earliest);
        Self { consumer: builder.start(listener).unwrap(), partitions, handled }
    }

    /// Writes a message to each partition, and waits until all are handled.
    fn expect_progress(&self, mock: &Mock) {
        let expected = self.handled.lock().len() + self.partitions as usize;
        produce(&mock.api().bootstrap_servers(), &partitions(NAME, self.partitions), 1, "payload");
        retry("await the messages", || {
            let handled = self.handled.lock().len();
            if handled == expected { Ok(()) } else { Err(self.consumer.health()) }
        });
    }
}

/// With librdkafka's own rebootstrap, this deadlocks the client in most runs.
#[test]
fn a_consumer_goes_on_after_it_lost_its_connections_while_it_validated_new_leaders() {
    const PARTITIONS: u16 = 300;
    let mock = Mock::start(2);
    mock.api().create_topic(NAME, PARTITIONS.into(), 2).unwrap();
    let move_leaders = |node| {
        for index in 0..PARTITIONS {
            mock.api().partition_leader(NAME, index.into(), Some(node)).unwrap();
        }
    };
    move_leaders(1);
    let relay = relay(&mock.api().bootstrap_servers(), NAME);
    let reader = Reader::start(&relay.addresses()[0], PARTITIONS.into());
    reader.expect_progress(&mock);
    // The validations wait for the second broker, while the first one fails too.
    relay.inject(Target::Broker, Fault::Disconnect);
    move_leaders(2);
    for _ in 0..8 {
        sleep(Duration::from_millis(1_300));
        relay.disconnect_all();
    }
    relay.heal();
    reader.expect_progress(&mock);
}

#[test]
fn a_bootstrap_server_is_used_after_every_known_broker_is_gone() {
    let mock = Mock::start(2);
    mock.api().create_topic(NAME, 1, 1).unwrap();
    let use_only = |node, other| {
        mock.api().broker_down(other).unwrap();
        mock.api().broker_up(node).unwrap();
        mock.api().partition_leader(NAME, 0, Some(node)).unwrap();
        mock.api().coordinator(MockCoordinator::Group(NAME.to_owned()), node).unwrap();
    };
    use_only(1, 2);
    let reader = Reader::start(&mock.api().bootstrap_servers(), 1);
    reader.expect_progress(&mock);
    use_only(2, 1);
    reader.expect_progress(&mock);
}
