//! Inspections that share one read of the topic.

use std::ops::Range;

use keylane_source::{EndOffset, Fetch, Message, Offset, SeekTo, SourceWaker};

use super::super::writer::Writer;
use super::*;

#[derive(Default)]
struct State {
    messages: Vec<Message>,
    reads: usize,
    /// Reads below this offset fail.
    fails_below: u64,
}

#[derive(Clone, Default)]
struct Broker(Arc<Mutex<State>>);

impl TopicClient for Broker {
    fn queues(&mut self, _: &str) -> Result<Vec<(QueueId, Range<Position>)>, SourceError> {
        unreachable!("the writer knows the queue")
    }

    fn locate(&mut self, _: QueueId, to: SeekTo) -> Result<Position, SourceError> {
        let end = Position::new(self.0.lock().messages.len() as u64).unwrap();
        Ok(if to == SeekTo::Latest { end } else { Position::ZERO })
    }

    fn read(&mut self, queue: QueueId, from: Position) -> Result<Fetch, SourceError> {
        let mut state = self.0.lock();
        state.reads += 1;
        if from.get() < state.fails_below {
            return Err(SourceError::retryable("no response"));
        }
        let rest = &state.messages[usize::try_from(from.get()).unwrap()..];
        let messages: Vec<_> = rest.iter().take(32).cloned().collect();
        let position = messages.last().map_or(from, |it| it.offset().next());
        Ok(Fetch { queue, messages, position, end: EndOffset::Unknown })
    }

    fn publish(&mut self, _: &str, messages: &[Message]) -> Result<(), SourceError> {
        let stored = &mut self.0.lock().messages;
        for message in messages {
            let copy = Message::new(message.queue(), Offset::new(stored.len() as u64).unwrap());
            stored.push(copy.with_payload(message.payload().unwrap().to_vec()));
        }
        Ok(())
    }

    fn members(&mut self, _: &str, _: QueueId) -> Result<Vec<String>, SourceError> {
        Ok(Vec::new())
    }
}

/// The token of the sample's record, which is of queue 2.
const TOKEN: u64 = 3_298_534_883_335;

/// A long topic that ends with that record.
fn start() -> (Broker, Worker) {
    let (mut broker, log) = (Broker::default(), QueueId::new("state", 0));
    let sample = include_str!("../../../../tests/samples/handover-0.1.8.jsonl");
    for payload in std::iter::repeat_n("other", 5_000).chain([sample]) {
        broker.publish("state", &[Message::new(log, Offset::ZERO).with_payload(payload)]).unwrap();
    }
    let client = broker.clone();
    let clients: Clients = Arc::new(move || Ok(Box::new(client.clone())));
    let config = Config::new(["127.0.0.1:1"], "hooks").state_topic("state");
    let writer = Writer::start(&config, Arc::clone(&clients), move || Ok(log)).unwrap();
    let (keeper, is_unlocked) = Default::default();
    let shared = Arc::new(Shared { keeper, waker: SourceWaker::noop(), writer, is_unlocked });
    let context = Context::new(shared, clients, &config, config.state_topic.as_ref().unwrap());
    (broker, Worker::new(Arc::new(context)))
}

fn inspect(worker: &mut Worker, index: u32, locked_at: Instant) -> Inspection<'_> {
    Inspection { worker, queue: QueueId::on_broker("hooks", "broker-a", index), locked_at }
}

#[test]
fn a_new_queue_or_a_lost_record_ends_the_search_early() {
    for (index, slot) in [(0, 0), (2, TOKEN + 1)] {
        let (broker, mut worker) = start();
        assert!(inspect(&mut worker, index, Instant::now()).records(slot.into()).1);
        assert!(broker.0.lock().reads < 40, "queue {index}");
    }
}

#[test]
fn a_failed_search_does_not_cost_other_queues_their_records() {
    let ((broker, mut worker), locked_at) = (start(), Instant::now());
    broker.0.lock().fails_below = 4_000;
    assert!(!inspect(&mut worker, 0, locked_at).records(TOKEN.into()).1);
    assert!(matches!(inspect(&mut worker, 2, locked_at).records(TOKEN.into()), (Some(_), true)));
}

#[test]
fn a_sighting_that_is_stored_after_the_topic_was_read_voids_the_records() {
    let ((_, mut worker), locked_at) = (start(), Instant::now());
    worker.context.outsiders.lock().owes_sighting = true;
    assert!(inspect(&mut worker, 2, locked_at).records(TOKEN.into()).0.is_some());
    keylane_testkit::wait::until("the sighting is stored", || {
        inspect(&mut worker, 2, Instant::now()).has_only_insiders()
    });
    assert!(inspect(&mut worker, 2, locked_at).records(TOKEN.into()).0.is_none());
}
