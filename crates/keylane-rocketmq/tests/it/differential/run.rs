//! One client's run of a scenario, on its own topic and group.

use std::ops::Range;

use keylane_rocketmq::Outgoing;
use keylane_source::{QueueId, Watermark};
use serde_json::{Value, json};

use super::clients::{Calls, Kind, Options, Running};
use crate::broker::frame::Frame;
use crate::engine::until;
use crate::real::{self, Real};

pub(super) struct Run {
    pub(super) kind: Kind,
    pub(super) real: Real,
}

/// The results by which the clients are compared.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Observed {
    pub(super) calls: Calls,
    pub(super) offsets: Vec<u64>,
}

/// Returns the result in which two queues each deliver these numbered messages, and are committed
/// at `end`.
pub(super) fn expect(numbers: impl IntoIterator<Item = u64>, end: u64) -> Observed {
    let bodies: Vec<String> = numbers.into_iter().map(|number| number.to_string()).collect();
    Observed { calls: [(0, bodies.clone()), (1, bodies)].into(), offsets: vec![end; 2] }
}

/// A run for each client, Java first.
pub(super) struct Pair(pub(super) [Run; 2]);

impl Pair {
    /// Creates a pair on the shared broker.
    pub(super) fn shared() -> Self {
        Self::with_queues(2)
    }

    pub(super) fn with_queues(queues: u32) -> Self {
        Self::at(&keylane_harness::required("KEYLANE_ROCKETMQ"), queues)
    }

    pub(super) fn deep() -> Option<Self> {
        real::is_deep("a differential test").then(Self::shared)
    }

    pub(super) fn at(server: &str, queues: u32) -> Self {
        Self(
            [Kind::Java, Kind::Keylane]
                .map(|kind| Run { kind, real: real::real_at(server.into(), queues) }),
        )
    }

    pub(super) fn run<T: Send>(&self, scenario: impl Fn(&Run) -> T + Sync) -> [T; 2] {
        std::thread::scope(|scope| {
            let threads = self.0.each_ref().map(|run| {
                let thread = std::thread::Builder::new().name(format!("{:?}", run.kind));
                thread.spawn_scoped(scope, || scenario(run)).unwrap()
            });
            threads.map(|thread| thread.join().unwrap())
        })
    }

    /// Asserts that both clients behave the same, and returns their result.
    #[track_caller]
    pub(super) fn same(&self, scenario: impl Fn(&Run) -> Observed + Sync) -> Observed {
        let [java, keylane] = self.run(scenario);
        assert_eq!(java, keylane, "Java (left) and Keylane (right) differ");
        keylane
    }
}

impl Run {
    pub(super) fn queues(&self) -> Vec<QueueId> {
        self.real.client.route(&self.real.topic).unwrap().readable().to_vec()
    }

    /// Sends numbered messages to every queue. The tags `Aa` and `BB` have the same hash.
    ///
    /// Queue indexes repeat across brokers, so a body ends with its queue's place in the route.
    pub(super) fn put(&self, numbers: Range<u64>) {
        let message = |n: u64, place: usize| {
            let tag = ["paid", "Aa", "BB"][usize::try_from(n % 3).unwrap()];
            Outgoing::new(format!("{n}@{place}"))
                .key(format!("k{n}"))
                .tag(tag)
                .property("amount", n.to_string())
        };
        for (place, queue) in self.queues().into_iter().enumerate() {
            self.real.send(queue, &numbers.clone().map(|n| message(n, place)).collect::<Vec<_>>());
        }
    }

    pub(super) fn send(&self, messages: &[Outgoing]) {
        for queue in self.queues() {
            self.real.send(queue, messages);
        }
    }

    pub(super) fn end(&self, queue: QueueId) -> u64 {
        self.real.client.max_offset(queue).unwrap().get()
    }

    pub(super) fn admin(&self, request: Frame) {
        let request = request.with("topic", &self.real.topic).with("group", &self.real.group);
        assert_eq!(self.real.ask(&request).code, 0, "{request:?}");
    }

    pub(super) fn configure_group(&self, mut settings: Value) {
        settings["groupName"] = json!(self.real.group);
        self.admin(Frame::request(200).with_body(settings.to_string()));
    }

    pub(super) fn store_offsets(&self, offset: u64) {
        self.configure_group(json!({}));
        for queue in self.queues() {
            self.real
                .client
                .commit(&self.real.group, queue, Watermark::new(offset).unwrap())
                .unwrap();
        }
    }

    pub(super) fn start(&self, options: Options) -> Running {
        Running::start(self.kind, &self.real, options).unwrap()
    }

    fn offset(&self, queue: QueueId) -> u64 {
        self.real.client.committed(&self.real.group, queue).unwrap().map_or(0, Watermark::get)
    }

    /// Waits until each queue's end is committed, and returns those offsets.
    pub(super) fn until_caught_up(&self) -> Vec<u64> {
        let committed_end = |queue: QueueId| {
            let end = self.end(queue);
            until("the end is committed", || equal(self.offset(queue), end));
            end
        };
        self.queues().into_iter().map(committed_end).collect()
    }

    /// Catches up and stops. Keylane's offsets are read after the stop. Java's are those it
    /// reached, because they can move back: its listener thread overwrites a later offset from an
    /// empty pull, and the broker applies its one-way commits in any order.
    pub(super) fn finish(&self, running: Running) -> Observed {
        let reached = self.until_caught_up();
        match self.kind {
            Kind::Java => Observed { calls: running.stop(), offsets: reached },
            Kind::Keylane => self.stop(running),
        }
    }

    pub(super) fn stop(&self, running: Running) -> Observed {
        let calls = running.stop();
        Observed { calls, offsets: self.queues().into_iter().map(|q| self.offset(q)).collect() }
    }

    /// Starts, catches up, then consumes these new messages.
    pub(super) fn consume_then(&self, options: Options, numbers: Range<u64>) -> Observed {
        let running = self.start(options);
        self.until_caught_up();
        self.put(numbers);
        self.finish(running)
    }
}

pub(super) fn equal<T: PartialEq + std::fmt::Debug>(found: T, wanted: T) -> Result<(), String> {
    if found == wanted { Ok(()) } else { Err(format!("{found:?}, not {wanted:?}")) }
}
