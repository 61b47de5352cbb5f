//! Exports a consumer's metrics to the application's recorder, through the `metrics` facade.
//!
//! The source thread takes a snapshot about once a second, and reports the changes to the recorder
//! with no lock held, so there is no cost per message. A rebalance adds series only when it assigns
//! a topic for the first time: see [`series`](super::series).

use std::collections::BTreeSet;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::time::{Duration, Instant};

use hdrhistogram::Histogram;
use metrics::Label;

use super::series::{COUNTERS, GAUGES, HISTOGRAMS, HOT_KEYS, PROBLEMS, QUEUES, TOPIC_GAUGES};
use crate::health::Health;
use crate::metrics::Metrics;
use crate::pipeline::SourceLoop;

/// How often the metrics are exported.
const INTERVAL: Duration = Duration::from_secs(1);

/// The maximum number of samples exported per histogram and interval. A recorder stores every
/// sample until it is scraped, and each sample costs a loop iteration.
const SAMPLES_MAX: u64 = 1_000;

/// A snapshot of everything that is exported.
pub(crate) struct Exported {
    pub(crate) metrics: Metrics,
    /// Only the kinds of its problems are reliable, and not their texts.
    pub(crate) health: Health,
    /// The number of iterations of the source thread's loop.
    pub(crate) polls: u64,
    pub(crate) queue_wait_us: Histogram<u64>,
    pub(crate) call_us: Histogram<u64>,
    pub(crate) commit_us: Histogram<u64>,
}

/// Exports one consumer's metrics.
pub(crate) struct Exporter {
    consumer: Label,
    next_at: Option<Instant>,
    before: Option<Exported>,
    /// The topics of all queues that were ever assigned to this consumer.
    topics: BTreeSet<&'static str>,
    /// Whether the recorder has panicked, which disables exporting.
    is_broken: bool,
}

impl Exporter {
    pub(crate) fn new(consumer: &str) -> Self {
        Self {
            consumer: Label::new("consumer", consumer.to_owned()),
            next_at: None,
            before: None,
            topics: BTreeSet::new(),
            is_broken: false,
        }
    }

    /// Takes a snapshot if the next export is due.
    pub(crate) fn sample_if_due(
        &mut self,
        source_loop: &mut SourceLoop,
        now: Instant,
    ) -> Option<Box<Exported>> {
        if self.next_at.is_some_and(|at| now < at) {
            return None;
        }
        self.sample(source_loop, now)
    }

    /// Takes a snapshot even if no export is due. Returns `None` if the recorder has panicked.
    pub(crate) fn sample(
        &mut self,
        source_loop: &mut SourceLoop,
        now: Instant,
    ) -> Option<Box<Exported>> {
        // Inspecting hundreds of shards takes a millisecond, so export less often with many shards.
        let shards = u32::try_from(source_loop.shards().len()).unwrap_or(u32::MAX);
        self.next_at = Some(now + INTERVAL * (1 + shards / 256));
        (!self.is_broken).then(|| Box::new(source_loop.exported(now)))
    }

    /// Reports a snapshot to the recorder. Must not be called with a lock held, because the
    /// recorder is application code.
    pub(crate) fn export(&mut self, numbers: Option<Box<Exported>>) {
        let Some(numbers) = numbers else { return };
        if catch_unwind(AssertUnwindSafe(|| self.tell(&numbers))).is_err() {
            self.is_broken = true;
            log::error!(target: "keylane", "the metrics recorder panicked; exporting is disabled");
        }
        self.before = Some(*numbers);
    }

    fn tell(&mut self, numbers: &Exported) {
        for (name, meaning, value) in COUNTERS {
            metrics::describe_counter!(*name, *meaning);
            let before = self.before.as_ref().map_or(0, value);
            metrics::counter!(*name, vec![self.consumer.clone()])
                .increment(value(numbers).saturating_sub(before));
        }
        for (name, meaning, value) in GAUGES {
            metrics::describe_gauge!(*name, *meaning);
            metrics::gauge!(*name, vec![self.consumer.clone()]).set(value(numbers));
        }
        for (name, meaning, distribution) in HISTOGRAMS {
            metrics::describe_histogram!(*name, *meaning);
            let histogram = metrics::histogram!(*name, vec![self.consumer.clone()]);
            let before = self.before.as_ref().map(distribution);
            samples(before, distribution(numbers), |us, count| {
                histogram.record_many(Duration::from_micros(us).as_secs_f64(), count);
            });
        }
        for (kind, label) in PROBLEMS.2 {
            let count = numbers.health.problems.iter().filter(|problem| problem.kind == *kind);
            self.gauge((PROBLEMS.0, PROBLEMS.1), &[("kind", label)], count.count() as f64);
        }
        for (place, rank) in HOT_KEYS.2.iter().enumerate() {
            let share = numbers.metrics.hot_keys.get(place).map_or(0.0, |hot| hot.share());
            self.gauge((HOT_KEYS.0, HOT_KEYS.1), &[("rank", rank)], share);
        }
        self.tell_topics(&numbers.metrics);
    }

    /// Exports the gauges of each topic. There are no gauges per queue, because queues move between
    /// processes and would leave stale series behind.
    fn tell_topics(&mut self, metrics: &Metrics) {
        self.topics.extend(metrics.queues.iter().map(|queue| queue.queue.topic()));
        for topic in &self.topics {
            let queues = metrics.queues.iter().filter(|queue| queue.queue.topic() == *topic);
            let queues: Vec<_> = queues.collect();
            for (name, meaning, value) in TOPIC_GAUGES {
                self.gauge((name, meaning), &[("topic", topic)], value(&queues));
            }
            for (state, is_in_state) in QUEUES.2 {
                let count = queues.iter().filter(|queue| is_in_state(queue)).count();
                let labels = [("topic", *topic), ("state", *state)];
                self.gauge((QUEUES.0, QUEUES.1), &labels, count as f64);
            }
        }
    }

    fn gauge(
        &self,
        (name, meaning): (&'static str, &'static str),
        labels: &[(&'static str, &'static str)],
        value: f64,
    ) {
        metrics::describe_gauge!(name, meaning);
        let labels = labels.iter().map(|(label, value)| Label::from_static_parts(label, value));
        let labels: Vec<_> = std::iter::once(self.consumer.clone()).chain(labels).collect();
        metrics::gauge!(name, labels).set(value);
    }
}

impl Drop for Exporter {
    /// Clears the liveness and readiness gauges when the source thread exits or panics. Alerts
    /// depend on these gauges.
    fn drop(&mut self) {
        if self.is_broken {
            return;
        }
        let _ = catch_unwind(AssertUnwindSafe(|| {
            for name in ["keylane_live", "keylane_ready"] {
                metrics::gauge!(name, vec![self.consumer.clone()]).set(0.0);
            }
        }));
    }
}

/// Calls `record` with each value measured since the `before` snapshot, and that value's count. If
/// there are more than [`SAMPLES_MAX`] samples, picks that many at evenly spaced ranks, including
/// the maximum.
fn samples(
    before: Option<&Histogram<u64>>,
    now: &Histogram<u64>,
    mut record: impl FnMut(u64, usize),
) {
    let all = now.len() - before.map_or(0, Histogram::len);
    let kept = all.min(SAMPLES_MAX);
    let mut passed = 0;
    let taken = |passed: u64| u128::from(passed) * u128::from(kept) / u128::from(all.max(1));
    for each in now.iter_recorded() {
        let value = each.value_iterated_to();
        let known = before.map_or(0, |before| before.count_at(value));
        let new = each.count_at_value() - known;
        let count = taken(passed + new) - taken(passed);
        passed += new;
        if count > 0 {
            record(value, usize::try_from(count).expect("at most SAMPLES_MAX"));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn taken(before: Option<&Histogram<u64>>, now: &Histogram<u64>) -> Vec<(u64, usize)> {
        let mut all = Vec::new();
        samples(before, now, |value, count| all.push((value, count)));
        all
    }

    #[test]
    fn each_duration_is_exported_once() {
        let mut histogram = Histogram::new(2).unwrap();
        histogram.saturating_record_n(5, 3);
        let before = histogram.clone();
        histogram.saturating_record_n(5, 2);
        histogram.saturating_record(100);
        assert_eq!(taken(None, &before), [(5, 3)]);
        assert_eq!(taken(Some(&before), &histogram), [(5, 2), (100, 1)]);
        assert_eq!(taken(Some(&histogram), &histogram), []);
    }

    #[test]
    fn of_many_durations_a_thousand_are_exported_and_the_longest_is_among_them() {
        let mut histogram = Histogram::new(2).unwrap();
        histogram.saturating_record_n(5, 900_000);
        histogram.saturating_record_n(50, 99_999);
        histogram.saturating_record(100);
        assert_eq!(taken(None, &histogram), [(5, 900), (50, 99), (100, 1)]);
    }
}
