//! The handover with its threads.

use std::ops::Range;
use std::sync::atomic::{AtomicUsize, Ordering};

use keylane_source::{Fetch, Message, Position};
use keylane_testkit::wait::until;

use super::*;

/// Counts the reads of slots, and responds to none while it is locked.
#[derive(Clone, Default)]
struct Distant(Arc<(AtomicUsize, Mutex<()>)>);

fn down<T>() -> Result<T, SourceError> {
    Err(SourceError::retryable("down"))
}

impl TopicClient for Distant {
    fn queues(&mut self, _: &str) -> Result<Vec<(QueueId, Range<Position>)>, SourceError> {
        down()
    }

    fn read(&mut self, _: QueueId, _: Position) -> Result<Fetch, SourceError> {
        down()
    }

    fn publish(&mut self, _: &str, _: &[Message]) -> Result<(), SourceError> {
        down()
    }

    fn committed(&mut self, _: &str, _: &[QueueId]) -> Result<Vec<Option<Watermark>>, SourceError> {
        self.0.0.fetch_add(1, Ordering::Relaxed);
        drop(self.0.1.lock());
        down()
    }
}

#[test]
fn many_queues_do_not_wait_for_each_others_round_trips() {
    let broker = Distant::default();
    let (silence, client) = (broker.0.1.lock(), broker.clone());
    let clients: Clients = Arc::new(move || Ok(Box::new(client.clone())));
    let config = Config::new(["127.0.0.1:1"], "g").subscribe("t", "*").state_topic("state");
    let waker = SourceWaker::noop();
    let writer = Writer::start(&config, Arc::clone(&clients), down).unwrap();
    let topic = config.state_topic.as_ref().unwrap();
    let mut handover = Handover::with_writer(&config, topic, waker, clients, writer).unwrap();
    for queue in (0..256).map(|index| QueueId::on_broker("t", "a", index)) {
        let event = SourceEvent::LookedUp { queue, committed: keylane_source::Committed::None };
        handover.shared.keeper.lock().observe(event);
    }
    handover.dispatch();
    until("16 requests are in flight", || broker.0.0.load(Ordering::Relaxed) == 16);
    drop((silence, handover));
    until("the threads have ended", || Arc::strong_count(&broker.0) == 1);
}
