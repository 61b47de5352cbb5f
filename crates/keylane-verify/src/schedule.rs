//! How good is the engine's schedule? Its threads run in simulated time, as if each had a processor of
//! its own. So what is lost here is lost by the engine's decisions, not by the machine, and every run
//! gives the same figures.
//!
//! The state machines are those of production. What a step of them costs is set below.

use std::cmp::Reverse;
use std::collections::{BinaryHeap, HashMap};
use std::sync::Arc;
use std::time::{Duration, Instant};

use keylane_source::Message;
use keylane_testkit::arrivals::{Arrival, Arrivals};

use crate::config::Config;
use crate::listener::{IntoListener, listen};
use crate::outcome::Outcome;
use crate::stepped::{Calls, Costs, Stepped};
use crate::time::Clock;

/// To settle a call and to begin the next one.
const LOOK: Duration = Duration::from_micros(2);
const COSTS: Costs = Costs {
    wake: Duration::from_micros(30),
    step: Duration::from_micros(3),
    message: Duration::from_nanos(300),
    timer: Duration::ZERO,
};

/// A message, and how long the listener takes for it.
#[derive(Debug, Clone)]
pub struct Job {
    /// When it comes, and where.
    pub arrival: Arrival,
    /// How long its call takes.
    pub work: Duration,
}

/// What became of the messages.
#[derive(Debug)]
pub struct Ran {
    /// From the first message's coming until the last one was handled.
    pub took: Duration,
    /// How long each message waited until its call began, in the order of their coming.
    pub waited: Vec<Duration>,
}

/// Handles the messages with the engine's defaults and so many threads.
pub fn run(threads: usize, queues: u32, jobs: &[Job]) -> Ran {
    let start = Clock.now();
    Clock.set_virtual(Some(start));
    let hasher = ahash::RandomState::with_seeds(1, 2, 3, 4);
    let config = Config {
        shards: threads,
        hasher: Some(Arc::new(move |key| hasher.hash_one(key))),
        ..Config::default()
    };
    let listener = listen::each(|_: &Message, _| Ok(Outcome::Done));
    let factory = listener.into_factory().expect("no executor is needed");
    let source = Arrivals::new(queues, jobs.iter().map(|job| job.arrival.clone()).collect());
    let work = Work { jobs, start, handled: 0, waited: vec![Duration::ZERO; jobs.len()] };
    let (mut consumer, mut now) = (Stepped::new(config, &factory, source, work, COSTS), start);
    while consumer.calls.handled < jobs.len() {
        if let Some(at) = consumer.source.next_at() {
            consumer.wake_source(start + at);
        }
        now = now.max(consumer.next_due());
        Clock.set_virtual(Some(now));
        consumer.source.set_time(now - start);
        while consumer.step(now) {}
    }
    Clock.set_virtual(None);
    Ran { took: now - start, waited: consumer.calls.waited }
}

/// Handles the messages with threads that share one queue and keep no order.
pub fn run_bare(threads: usize, jobs: &[Job]) -> Ran {
    let mut free: BinaryHeap<_> = (0..threads).map(|_| Reverse(Duration::ZERO)).collect();
    let (mut took, mut waited) = (Duration::ZERO, Vec::with_capacity(jobs.len()));
    for Job { arrival, work } in jobs {
        let Reverse(from) = free.pop().expect("there is a thread");
        let begins = from.max(arrival.at);
        waited.push(begins - arrival.at);
        took = took.max(begins + *work);
        free.push(Reverse(begins + *work));
    }
    Ran { took, waited }
}

/// The time below which no schedule can stay: all threads have to work for all messages, and one of them
/// at a time for those of a key.
pub fn at_least(threads: usize, jobs: &[Job]) -> Duration {
    let mut keys = HashMap::<_, Duration>::new();
    jobs.iter().for_each(|job| *keys.entry(&job.arrival.key).or_default() += job.work);
    let all = jobs.iter().map(|job| job.work).sum::<Duration>();
    let shared = all / u32::try_from(threads).expect("few threads");
    keys.into_values().fold(shared, Duration::max)
}

/// Gives each call the time that its jobs take, and records how long they waited.
struct Work<'a> {
    jobs: &'a [Job],
    start: Instant,
    handled: usize,
    waited: Vec<Duration>,
}

impl Calls for Work<'_> {
    /// Its end and its number of messages.
    type Call = (Instant, usize);

    fn start(&mut self, messages: &[Message], now: Instant) -> Self::Call {
        let mut begins = now + LOOK;
        for message in messages {
            let number = message.payload().and_then(|number| number.try_into().ok());
            let number = u64::from_le_bytes(number.expect("its number"));
            let number = usize::try_from(number).expect("few messages");
            let Job { arrival, work } = &self.jobs[number];
            self.waited[number] = begins - self.start - arrival.at;
            begins += *work;
        }
        (begins, messages.len())
    }

    fn has_ended(&mut self, (end, messages): Self::Call, now: Instant) -> bool {
        self.handled += if end <= now { messages } else { 0 };
        end <= now
    }

    fn end((end, _): Self::Call) -> Option<Instant> {
        Some(end)
    }
}
