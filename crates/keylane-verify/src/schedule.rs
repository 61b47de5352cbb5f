//! Measures the quality of the engine's scheduling. The production state machines run in simulated
//! time, as if each thread had its own core. So the results are deterministic, and every loss is
//! due to the engine's decisions and not to the machine.
//!
//! The constants below set the cost of the engine's own steps.

use std::cmp::Reverse;
use std::collections::{BinaryHeap, HashMap};
use std::sync::Arc;
use std::time::{Duration, Instant};

use keylane_harness::arrivals::{Arrival, Arrivals};
use keylane_source::Message;

use crate::config::Config;
use crate::listener::{IntoListener, listen};
use crate::outcome::Outcome;
use crate::stepped::{Calls, Costs, Stepped};
use crate::time::Clock;

/// The time needed to settle a call and begin the next one.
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
    /// The message's arrival time, queue and key.
    pub arrival: Arrival,
    /// How long the listener takes for the message.
    pub work: Duration,
}

/// The result of a run.
#[derive(Debug)]
pub struct Ran {
    /// The time from the start of the run until the last message was handled.
    pub took: Duration,
    /// How long each message waited for its call, in order of arrival.
    pub waited: Vec<Duration>,
}

/// Handles the messages with the engine, using its defaults and `threads` shards.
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

/// Returns a lower bound on the run time of any schedule: the total work divided by the threads, or
/// the work of the busiest key if that is more.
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
    /// The call's end time and its number of messages.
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
