//! **What does a slow call cost the messages beside it?**
//!
//! An open loop: messages come at their own rate, whether or not the threads keep up, and what counts
//! is how long one takes from the moment at which it was due until it is called. Most calls take a
//! millisecond, one in a hundred takes a hundred (or, by `-- WORK`: `alike`, all a millisecond;
//! `lognormal`, most shorter, few much longer). Four ways, with the same messages:
//!
//! - *bare*: threads that share one channel; nothing is kept in order, tracked or committed. No way of
//!   handling the messages can be much faster;
//! - *keylane*: order per key, with every option at its default;
//! - *pinned*: the same with `pin_shards`, so that the keys of a shard wait for its slow calls;
//! - *queue-locked*: order per queue.
//!
//! Medians of the runs' percentiles, in milliseconds, the ways in turn. Every run checks that each key's
//! messages came in order and one at a time (but for *bare*), and that everything was committed.
#![expect(clippy::print_stdout, reason = "a benchmark prints its figures")]

mod runner;

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::thread;
use std::time::{Duration, Instant};

use benches::{median, pull};
use keylane::{Consumer, ConsumerBuilder, Message, Mode, Outcome, listen};
use keylane_testkit::arrivals::{Arrival, Arrivals};
use keylane_testkit::workload::mix;
use runner::{MS, finish, has_argument, is_selected, measured_or, nanos, percentiles, share};

const QUEUES: u32 = 16;
const KEYS: u64 = 100_000;

/// The ways to handle the messages.
#[derive(Clone, Copy, PartialEq)]
enum Way {
    Bare,
    Keylane,
    Pinned,
    QueueLocked,
}

const WAYS: [(&str, Way); 4] = [
    ("bare", Way::Bare),
    ("keylane", Way::Keylane),
    ("pinned", Way::Pinned),
    ("queue-locked", Way::QueueLocked),
];

/// How long calls take.
#[derive(Clone, Copy, PartialEq)]
enum Work {
    OneSlow,
    Alike,
    Lognormal,
}

fn main() {
    let work = match () {
        () if has_argument("alike") => Work::Alike,
        () if has_argument("lognormal") => Work::Lognormal,
        () => Work::OneSlow,
    };
    let (seconds, repetitions) = measured_or((2.0, 3), (0.05, 1));
    println!("threads  load       way | p50 / p90 / p99 / p99.9 ms | CPU µs per msg");
    let loads = [(16, 0.3), (16, 0.6), (16, 0.8), (64, 0.3), (64, 0.6), (64, 0.8), (256, 0.23)];
    let percent = |load: f64| format!("{:.0}%", load * 100.0);
    for (shards, load) in loads {
        let is_load = is_selected(percent(load), loads.map(|row| percent(row.1)));
        if !(is_load
            && is_selected(shards, loads.map(|row| row.0))
            && measured_or(true, load == 0.6))
        {
            continue;
        }
        let rate = load * shards as f64 / work.mean().as_secs_f64();
        let mut runs = WAYS.map(|_| Vec::new());
        for _ in 0..repetitions {
            for (runs, (_, way)) in runs.iter_mut().zip(WAYS) {
                // As parallel as there are queues.
                let most = f64::from(QUEUES) / work.mean().as_secs_f64();
                if way != Way::QueueLocked || rate < most * 0.9 {
                    runs.push(measure(way, shards, work, rate, seconds));
                }
            }
        }
        for (runs, (name, _)) in runs.iter().zip(WAYS) {
            if runs.is_empty() {
                println!("{shards:7} {:4.0} % {name:>12} | does not keep up", load * 100.0);
                continue;
            }
            let [p50, p90, p99, p999, cpu] = [0, 1, 2, 3, 4]
                .map(|at| median(&mut runs.iter().map(|run| run[at]).collect::<Vec<_>>()));
            println!(
                "{shards:7} {:4.0} % {name:>12} | {p50:.2} / {p90:.2} / {p99:.2} / {p999:.2} | {cpu:.0}",
                load * 100.0
            );
        }
    }
    println!("target at 30 and 60 %: keylane's p99 within three times that of bare, plus 1 ms");
}

impl Work {
    fn mean(self) -> Duration {
        match self {
            Self::OneSlow => 2 * MS,
            Self::Alike => MS,
            Self::Lognormal => MS,
        }
    }

    fn of(self, nth: u64) -> Duration {
        match self {
            Self::OneSlow if mix(&[nth]).is_multiple_of(100) => 100 * MS,
            Self::OneSlow | Self::Alike => MS,
            Self::Lognormal => {
                // A sum of twelve even numbers is nearly a normal one.
                let even =
                    |part: u64| (mix(&[nth ^ part << 40]) >> 11) as f64 / (1_u64 << 53) as f64;
                let normal: f64 = (1..=12).map(even).sum::<f64>() - 6.0;
                let sigma = 1.5_f64;
                MS.mul_f64((sigma * normal - sigma * sigma / 2.0).exp())
            }
        }
    }
}

/// p50, p90, p99 and p99.9 in milliseconds, and the CPU time of a message in microseconds.
fn measure(way: Way, shards: usize, work: Work, rate: f64, seconds: f64) -> [f64; 5] {
    #[expect(clippy::cast_possible_truncation, clippy::cast_sign_loss, reason = "few messages")]
    let messages = (rate * seconds) as u64;
    let seen = Arc::new(Seen::new(messages, work, rate));
    let source = Arrivals::new(QUEUES, (0..messages).map(|nth| arrival(nth, rate)).collect());
    let (began, committed) = (source.began(), source.committed());
    let [_, cpu] = benches::measure(messages, || {
        let consumer = match way {
            Way::Bare => {
                let handle = |message| seen.handle(&message, &began, false);
                return share(shards, crossbeam_channel::unbounded(), handle, |send| {
                    pull(source, messages, 512, |fetched| fetched.into_iter().for_each(send));
                });
            }
            Way::QueueLocked => {
                start(Consumer::in_mode(Mode::QueueLocked, source), shards, &seen, &began)
            }
            _ => {
                let builder = Consumer::builder(source).pin_shards(way == Way::Pinned);
                start(builder, shards, &seen, &began)
            }
        };
        while committed.load(Ordering::Acquire) < messages {
            thread::sleep(5 * MS);
        }
        finish(&consumer);
    });
    let took = seen.took.iter().map(|took| took.load(Ordering::Relaxed)).collect();
    let [p50, p90, p99, p999] = percentiles(took, [500, 900, 990, 999], 1e6);
    [p50, p90, p99, p999, cpu]
}

fn start<M>(
    builder: ConsumerBuilder<Arrivals, M>,
    shards: usize,
    seen: &Arc<Seen>,
    began: &Arc<OnceLock<Instant>>,
) -> Consumer {
    let (seen, began) = (Arc::clone(seen), Arc::clone(began));
    builder
        .shards(shards)
        .commit_interval(100 * MS)
        .start(listen::each(move |message, _| {
            seen.handle(message, &began, true);
            Ok(Outcome::Done)
        }))
        .expect("the options are right")
}

/// When a message comes, counted from the first poll.
fn due(nth: u64, rate: f64) -> Duration {
    Duration::from_secs_f64(nth as f64 / rate)
}

fn arrival(nth: u64, rate: f64) -> Arrival {
    let key = mix(&[nth]) % KEYS;
    let queue = u32::try_from(key % u64::from(QUEUES)).expect("few queues");
    Arrival { at: due(nth, rate), queue, key: key.to_le_bytes().to_vec().into() }
}

/// What the listener notes.
struct Seen {
    work: Work,
    rate: f64,
    /// By message, in nanoseconds from when it was due.
    took: Vec<AtomicU64>,
    /// By key: twice the number behind the last message, odd while one is in a call.
    keys: Vec<AtomicU64>,
}

impl Seen {
    fn new(messages: u64, work: Work, rate: f64) -> Self {
        let zeros = |count: u64| (0..count).map(|_| AtomicU64::new(0)).collect();
        Self { work, rate, took: zeros(messages), keys: zeros(KEYS) }
    }

    fn handle(&self, message: &Message, began: &OnceLock<Instant>, is_ordered: bool) {
        let nth = number(message);
        let due = nanos(due(nth, self.rate));
        let now = began.get().map_or(0, |began| nanos(began.elapsed()));
        let place = usize::try_from(nth).expect("few messages");
        self.took[place].store(now.saturating_sub(due), Ordering::Relaxed);
        let key = &self.keys[usize::try_from(mix(&[nth]) % KEYS).expect("few keys")];
        if is_ordered {
            let before = key.swap(2 * nth + 1, Ordering::AcqRel);
            assert!(before.is_multiple_of(2), "message {nth} is called beside another of its key");
            assert!(before <= 2 * nth, "message {nth} comes after {}", before / 2 - 1);
        }
        thread::sleep(self.work.of(nth));
        key.store(2 * nth + 2, Ordering::Release);
    }
}

fn number(message: &Message) -> u64 {
    let payload = message.payload().and_then(|payload| payload.try_into().ok());
    u64::from_le_bytes(payload.expect("its number"))
}
