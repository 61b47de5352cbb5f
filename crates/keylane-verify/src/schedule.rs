//! How good is the engine's schedule? Its threads run in simulated time, as if each had a processor of
//! its own. So what is lost here is lost by the engine's decisions, not by the machine, and every run
//! gives the same figures.
//!
//! The state machines are those of production. What a step of them costs is set below.

use std::cmp::Reverse;
use std::collections::{BinaryHeap, HashMap};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use keylane_source::{Message, Source, SourceEvent, SourceWaker};
use keylane_testkit::arrivals::{Arrival, Arrivals};

use crate::config::Config;
use crate::listener::{IntoListener, listen};
use crate::outcome::Outcome;
use crate::pipeline::execute::shard_thread::ShardThread;
use crate::pipeline::execute::worker::Look;
use crate::pipeline::pull::source_loop::{SourceLoop, Step};
use crate::pipeline::threads::Parts;
use crate::time::Clock;

/// To settle a call and to begin the next one.
const LOOK: Duration = Duration::from_micros(2);
/// To wake a thread.
const WAKE: Duration = Duration::from_micros(30);
/// A turn of the source thread, and each message in it.
const TURN: Duration = Duration::from_micros(3);
const PULL: Duration = Duration::from_nanos(300);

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
    let mut run = Run::new(threads, queues, jobs, start);
    while run.handled < jobs.len() {
        run.step();
    }
    let ran = Ran { took: run.now - start, waited: run.waited };
    Clock.set_virtual(None);
    ran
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

/// The engine between two steps.
struct Run<'a> {
    jobs: &'a [Job],
    start: Instant,
    now: Instant,
    threads: Vec<ShardThread>,
    /// Those that have a call, and those that wait.
    calling: Vec<bool>,
    waiting: Vec<usize>,
    source: Arrivals,
    source_loop: SourceLoop,
    events: Vec<SourceEvent>,
    /// The source thread waits, and may be woken.
    source_waits: bool,
    woken: Arc<AtomicBool>,
    agenda: BinaryHeap<Reverse<Turn>>,
    /// The number of turns that were planned. Those of the same time come in their order.
    planned: u64,
    /// The next turn of each thread, the source's last. Others that were planned for it are over.
    next: Vec<u64>,
    handled: usize,
    waited: Vec<Duration>,
}

/// When a thread goes on.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Turn {
    at: Instant,
    number: u64,
    thread: usize,
}

impl<'a> Run<'a> {
    fn new(threads: usize, queues: u32, jobs: &'a [Job], start: Instant) -> Self {
        let hasher = ahash::RandomState::with_seeds(1, 2, 3, 4);
        let config = Config {
            shards: threads,
            hasher: Some(Arc::new(move |key| hasher.hash_one(key))),
            ..Config::default()
        };
        let listener = listen::each(|_: &Message, _| Ok(Outcome::Done));
        let factory = listener.into_factory().expect("no executor is needed");
        let woken = Arc::new(AtomicBool::new(false));
        let wakes = Arc::clone(&woken);
        let waker = SourceWaker::new(move || wakes.store(true, Ordering::Relaxed));
        let parts = Parts::new(&Arc::new(config), waker, false, &factory, None);
        let arrivals = jobs.iter().map(|job| job.arrival.clone()).collect();
        let mut run = Self {
            jobs,
            start,
            now: start,
            next: vec![0; threads + 1],
            threads: parts.shard_threads,
            calling: vec![false; threads],
            waiting: Vec::new(),
            source: Arrivals::new(queues, arrivals),
            source_loop: parts.source_loop,
            events: Vec::new(),
            source_waits: false,
            woken,
            agenda: BinaryHeap::new(),
            planned: 0,
            handled: 0,
            waited: vec![Duration::ZERO; jobs.len()],
        };
        (0..run.next.len()).for_each(|thread| run.plan(thread, start));
        run
    }

    fn plan(&mut self, thread: usize, at: Instant) {
        self.planned += 1;
        self.next[thread] = self.planned;
        self.agenda.push(Reverse(Turn { at, number: self.planned, thread }));
    }

    fn step(&mut self) {
        let Reverse(Turn { at, number, thread }) = self.agenda.pop().expect("somebody goes on");
        if self.next[thread] != number {
            return;
        }
        self.now = at;
        Clock.set_virtual(Some(at));
        if thread == self.threads.len() {
            self.step_source()
        } else {
            self.step_thread(thread)
        }
        self.wake();
    }

    fn step_source(&mut self) {
        self.poll();
        let fetched = |event: &SourceEvent| match event {
            SourceEvent::Fetched(fetch) => fetch.messages.len(),
            _ => 0,
        };
        let pulled = self.events.iter().map(fetched).sum::<usize>();
        let step = self.source_loop.step(&mut self.source, &mut self.events, Ok(()), self.now);
        let took = TURN + PULL * u32::try_from(pulled).expect("few messages");
        self.poll();
        let wait = match step {
            Step::Poll(wait) if self.events.is_empty() => {
                let next = self.source.next_at().map(|at| self.start + at);
                next.map_or(wait, |next| wait.min(next.saturating_duration_since(self.now)))
            }
            _ => Duration::ZERO,
        };
        self.source_waits = !wait.is_zero();
        self.plan(self.threads.len(), self.now + took.max(wait));
    }

    /// Takes what there is, unless something was taken already.
    fn poll(&mut self) {
        if self.events.is_empty() {
            self.source.set_time(self.now - self.start);
            let limits = self.source_loop.limits();
            let polled = self.source.poll(limits, Duration::ZERO, &mut self.events);
            polled.expect("it does not fail");
        }
    }

    fn step_thread(&mut self, index: usize) {
        let thread = &mut self.threads[index];
        if std::mem::take(&mut self.calling[index]) {
            self.handled += thread.worker.call.len();
            thread.worker.call(&thread.at);
        }
        self.waiting.retain(|waits| *waits != index);
        match thread.look() {
            Look::Call => {
                self.calling[index] = true;
                let mut begins = self.now + LOOK;
                for message in &thread.worker.call.messages {
                    let number = message.payload().and_then(|number| number.try_into().ok());
                    let number = u64::from_le_bytes(number.expect("its number"));
                    let number = usize::try_from(number).expect("few messages");
                    let Job { arrival, work } = &self.jobs[number];
                    self.waited[number] = begins - self.start - arrival.at;
                    begins += *work;
                }
                self.plan(index, begins);
            }
            Look::Wait(until) => {
                thread.begin_wait();
                self.waiting.push(index);
                let long = self.now + Duration::from_secs(3_600);
                self.plan(index, until.unwrap_or(long).max(self.now));
            }
            Look::Over => unreachable!("nobody stops it"),
        }
    }

    /// Ends the waits of those for whom there is something.
    fn wake(&mut self) {
        if self.source_waits && self.woken.swap(false, Ordering::Relaxed) {
            self.source_waits = false;
            self.plan(self.threads.len(), self.now + WAKE);
        }
        let threads = &mut self.threads;
        let woken = self.waiting.extract_if(.., |index| {
            let is_woken = threads[*index].is_woken();
            if is_woken {
                threads[*index].end_wait(0);
            }
            is_woken
        });
        for index in woken.collect::<Vec<_>>() {
            self.plan(index, self.now + WAKE);
        }
    }
}
