//! Measures the time from the send of a message until a reader has its output, under light load,
//! and what the broker writes besides the outputs.

use std::sync::Arc;
use std::thread;
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use super::check::Check;
use super::copier::Copier;
use super::{Bench, Case, Way};
use crate::brokers::Broker;
use crate::outcome::{Ended, Failure, say};
use crate::peers::timed::now_us;
use keylane_lab::links::{Link, Relay};

const WARM_UP: Duration = Duration::from_secs(1);
const MEASURED: Duration = Duration::from_secs(12);
const START_WITHIN: Duration = Duration::from_secs(60);

/// The distance between the copier and the broker, and the time between two messages. That time
/// shares no factor with a round commit interval, so messages arrive in every phase.
#[derive(Clone, Copy)]
struct Load {
    round_trip: Duration,
    interval: Duration,
}

const NEAR: Load = Load { round_trip: Duration::ZERO, interval: Duration::from_millis(7) };
const FAR: Load =
    Load { round_trip: Duration::from_millis(50), interval: Duration::from_millis(47) };

pub(super) fn table(bench: &Bench) -> Ended<String> {
    let (ways, loads): (&[_], &[_]) = match bench.broker {
        Broker::Kafka => (&[Way::Loop, Way::Transactions, Way::Outputs], &[NEAR, FAR]),
        Broker::Rocketmq => (&[Way::Outputs], &[NEAR]),
    };
    let mut text = "| way | round trip ms | msg/s | p50 ms | p99 ms | other records/s |\n\
        | --- | --- | --- | --- | --- | --- |\n"
        .to_owned();
    for load in loads {
        for way in ways {
            let [p50, p99, records] = measure(bench, *way, *load)?;
            let round_trip = load.round_trip.as_millis();
            let rate = 1.0 / load.interval.as_secs_f64();
            let cells = format!("{round_trip} | {rate:.0} | {p50:.1} | {p99:.1} | {records:.1}");
            text += &format!("| {} | {cells} |\n", way.name());
        }
    }
    Ok(text)
}

/// Returns the median and the 99th percentile in milliseconds, and the records per second that the
/// broker has written besides inputs and outputs.
fn measure(bench: &Bench, way: Way, Load { round_trip, interval }: Load) -> Ended<[f64; 3]> {
    say(&format!("measuring the delay of {} at {round_trip:?}", way.name()));
    let input = bench.topics.create()?;
    let start_relay =
        || Relay::start(bench.broker, &[&bench.address], &Link::unlimited(round_trip));
    let relay = (!round_trip.is_zero()).then(start_relay).transpose();
    let relay = relay.map_err(|error| Failure::other("start the relay", error))?;
    let address = relay.as_ref().map_or_else(|| bench.address.clone(), Relay::address);
    let copier = Copier::start(bench, Case { way, work: Duration::ZERO }, &address, &input)?;
    let count =
        |time: Duration| u64::try_from(time.as_millis() / interval.as_millis()).unwrap_or(0);
    let warm_up = count(WARM_UP);
    let messages = warm_up + count(if bench.quick { MEASURED / 5 } else { MEASURED });
    let check = Arc::new(Mutex::new(Check::new()));
    let topics = &*bench.topics;
    // A transaction also writes a marker to each of its output partitions.
    let other_records = || {
        let markers = topics.readable(copier.output())?.saturating_sub(check.lock().count());
        Ok::<_, Failure>(topics.internal_records()? + markers)
    };
    let send = || {
        topics.send(&input, 0, 0)?;
        let deadline = Instant::now() + START_WITHIN;
        while check.lock().count() == 0 && Instant::now() < deadline {
            thread::sleep(interval);
        }
        let before = other_records()?;
        let start = Instant::now();
        let mut due = start;
        for number in 1..messages {
            due += interval;
            thread::sleep(due.saturating_duration_since(Instant::now()));
            topics.send(&input, number, if number < warm_up { 0 } else { now_us() })?;
        }
        let seconds = start.elapsed().as_secs_f64();
        Ok::<_, Failure>(other_records()?.saturating_sub(before) as f64 / seconds)
    };
    let records = thread::scope(|scope| {
        let sending = scope.spawn(send);
        let read = topics.read(copier.output(), Some(messages), &check);
        let records = sending.join().expect("the sender does not panic")?;
        read.map(|()| records)
    })?;
    copier.kill_and_check(bench)?;
    topics.delete(&input)?;
    let mut delays_us = check.lock().delays_us().to_vec();
    delays_us.sort_unstable();
    let [p50, p99] =
        [50, 99].map(|percent| delays_us[delays_us.len() * percent / 100] as f64 / 1e3);
    Ok([p50, p99, records])
}
