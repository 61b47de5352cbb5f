//! The handover with its threads.

use std::ops::Range;
use std::sync::atomic::{AtomicUsize, Ordering};

use keylane::source::Fetch;
use keylane::{Message, Position};
use keylane_testkit::script::Script;
use keylane_testkit::wait::until;

use super::*;
use crate::state::Location;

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
    let (broker, script) = (Distant::default(), Script::new());
    let (_silence, client, mut source) = (broker.0.1.lock(), broker.clone(), script.source());
    let clients: Clients = Arc::new(move || Ok(Box::new(client.clone())));
    let location = Location { topic: "state".into(), group: "g".into(), system: "rocketmq" };
    let link = Arc::new(Link::open(Arc::clone(&clients), location).unwrap());
    let mut handover = Handover::start(link, clients, &[], Duration::MAX, source.waker()).unwrap();
    for queue in (0..256).map(|index| QueueId::on_broker("t", "a", index)) {
        handover.expect_lookup(queue);
        script.inject(SourceEvent::LookedUp { queue, committed: keylane::source::Committed::None });
    }
    until("16 requests are in flight", || {
        let limits = FetchLimits { messages: 1, bytes: 1 };
        handover.poll(&mut source, limits, Duration::ZERO, &mut Vec::new()).unwrap();
        broker.0.0.load(Ordering::Relaxed) == 16
    });
}
