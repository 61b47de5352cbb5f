//! `Delayed` delivers messages once they are old enough.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use keylane::source::{FetchLimits, Message, Offset, QueueId, Source, SourceEvent, Watermark};
use keylane::{DeadLetter, Delayed, Outcome, listen};
use keylane_testkit::conformance::{Capabilities, Fixture, Record};
use keylane_testkit::script::{Script, ScriptedSource};
use keylane_testkit::source_conformance;

use crate::support::{Log, MS, SECOND, eventually, q};

#[expect(clippy::disallowed_methods, reason = "timestamps are by the wall clock")]
fn now_ms() -> i64 {
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap();
    i64::try_from(now.as_millis()).unwrap()
}

/// A fixture whose source delays messages by 10 ms. Every record has a timestamp.
struct Late {
    script: Script,
    queues: Vec<QueueId>,
}

impl Fixture for Late {
    type Source = Delayed<ScriptedSource>;

    fn new(queues: u32) -> Self {
        let queues: Vec<_> = (0..queues).map(q).collect();
        let script = Script::new();
        queues.iter().for_each(|queue| script.assign(*queue));
        Self { script, queues }
    }

    fn capabilities() -> Capabilities {
        Capabilities::none("what a source may lack is the source's own")
    }

    fn queues(&self) -> Vec<QueueId> {
        self.queues.clone()
    }

    fn produce(&mut self, queue: QueueId, record: Record) -> Offset {
        let at = record.timestamp_ms.unwrap_or_else(now_ms);
        self.script.produce_with(queue, |it| record.write_to(it).with_timestamp_ms(at))
    }

    fn source(&mut self) -> Self::Source {
        // Reassign the queues that the previous member gave up when it left the group.
        for queue in &self.queues {
            if !self.script.look(|state| state.is_assigned(*queue)) {
                self.script.assign(*queue);
            }
        }
        Delayed::new(self.script.source(), 10 * MS)
    }

    fn stored(&mut self, queue: QueueId) -> Option<Watermark> {
        self.script.look(|state| state.committed(queue))
    }
}

source_conformance!(Late);

#[test]
fn a_message_comes_once_it_is_old_enough() {
    const HOUR: Duration = Duration::from_secs(3_600);
    let (script, handled) = (Script::new(), Log::default());
    script.assign(q(0));
    // Three messages: one two hours old, one half a second too young, and one without a timestamp
    // that waits behind it.
    let (old, young) = (now_ms() - 7_200_000, now_ms() - 3_600_000 + 500);
    script.produce_with(q(0), |message| message.with_timestamp_ms(old));
    // An old message that was recently dead-lettered for the second time.
    let times = [old, young].map(|at| (DeadLetter::GIVEN_UP_AT, Some(at.to_string())));
    script.produce_with(q(0), |message| {
        message.with_timestamp_ms(old).with_headers(times.into_iter().collect())
    });
    script.produce_with(q(0), |message| message);
    let noted = handled.clone();
    let listener = listen::each(move |message: &Message, _| {
        noted.push((message.offset().get(), now_ms() - 3_600_000 >= young));
        Ok(Outcome::Done)
    });
    let source = Delayed::new(script.source(), HOUR);
    let consumer = keylane::Consumer::builder(source).start(listener).unwrap();
    eventually("all are handled", || consumer.metrics().succeeded == 3);
    consumer.stop(10 * SECOND).unwrap();
    assert_eq!(handled.all()[1..], [(1, true), (2, true)]);
    assert_eq!(handled.all()[0].0, 0);
}

#[test]
fn a_timestamp_in_the_future_does_not_block_the_queue() {
    let script = Script::new();
    script.assign(q(0));
    script.produce_with(q(0), |message| message.with_timestamp_ms(now_ms() + 3_600_000));
    for _ in 0..100 {
        script.produce_with(q(0), |message| message.with_timestamp_ms(now_ms()));
    }
    let source = Delayed::new(script.source(), 50 * MS);
    let listener = listen::each(|_, _| Ok(Outcome::Done));
    let consumer = keylane::Consumer::builder(source).start(listener).unwrap();
    eventually("all are handled", || consumer.metrics().succeeded == 101);
    consumer.stop(10 * SECOND).unwrap();
}

#[test]
fn the_fetches_of_many_queues_share_one_size_limit() {
    let (script, payload) = (Script::new(), keylane::Bytes::from(vec![0; 100_000]));
    let mut source = Delayed::new(script.source(), SECOND);
    let (limits, mut events) = (FetchLimits::new(512, 4 << 20), Vec::new());
    for index in 0..64 {
        script.assign(q(index));
    }
    source.poll(limits, Duration::ZERO, &mut events).unwrap();
    for _ in 0..10 {
        script.produce_with(q(0), |message| message.with_payload(payload.clone()));
    }
    source.seek(q(0), keylane::SeekTo::Earliest);
    source.poll(limits, Duration::ZERO, &mut events).unwrap();
    let first = events.iter().find_map(|event| match event {
        SourceEvent::Fetched(fetch) => Some(fetch.messages.len()),
        _ => None,
    });
    assert_eq!(first, Some(2), "a 64th of 16 MiB");
}
