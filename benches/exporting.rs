//! **What do metrics cost, beside messages for which the listener does nothing?**
//!
//! Messages pay nothing for them: once a second the source thread looks at its state and tells the
//! application's recorder, here one for Prometheus. So this measures how long a look and the telling
//! take while messages go through as fast as they can, and divides by the CPU time that the process
//! uses in a second.
#![expect(clippy::print_stdout, reason = "a benchmark prints its figures")]

use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use benches::{cpu_time, median, topic};
use keylane::{Consumer, Message, Outcome, listen};
use metrics::{Counter, Gauge, Histogram, Key, KeyName, Metadata, Recorder, SharedString, Unit};
use metrics_exporter_prometheus::{Matcher, PrometheusBuilder, PrometheusRecorder};

/// Calls of the recorder that are closer to each other belong to one export.
const APART: Duration = Duration::from_millis(200);

/// A recorder for Prometheus, and when it was called.
struct Timed {
    recorder: PrometheusRecorder,
    /// The first and the last call of each export.
    exports: Arc<Mutex<Vec<[Instant; 2]>>>,
}

impl Timed {
    fn note(&self) {
        let now = Instant::now();
        let mut exports = self.exports.lock().unwrap_or_else(PoisonError::into_inner);
        match exports.last_mut() {
            Some([_, last]) if now.duration_since(*last) < APART => *last = now,
            _ => exports.push([now, now]),
        }
    }
}

impl Recorder for Timed {
    fn describe_counter(&self, name: KeyName, unit: Option<Unit>, meaning: SharedString) {
        self.note();
        self.recorder.describe_counter(name, unit, meaning);
    }

    fn describe_gauge(&self, name: KeyName, unit: Option<Unit>, meaning: SharedString) {
        self.recorder.describe_gauge(name, unit, meaning);
    }

    fn describe_histogram(&self, name: KeyName, unit: Option<Unit>, meaning: SharedString) {
        self.recorder.describe_histogram(name, unit, meaning);
    }

    fn register_counter(&self, key: &Key, about: &Metadata<'_>) -> Counter {
        self.recorder.register_counter(key, about)
    }

    fn register_gauge(&self, key: &Key, about: &Metadata<'_>) -> Gauge {
        let gauge = self.recorder.register_gauge(key, about);
        self.note();
        gauge
    }

    fn register_histogram(&self, key: &Key, about: &Metadata<'_>) -> Histogram {
        self.recorder.register_histogram(key, about)
    }
}

fn main() {
    // `cargo test` runs benchmarks once, to see that they work.
    let once = !std::env::args().any(|argument| argument == "--bench");
    let messages = if once { 20_000 } else { 60_000_000 };
    let exports = Arc::default();
    let keylane = Matcher::Prefix("keylane_".to_owned());
    let recorder = PrometheusBuilder::new()
        .set_buckets_for_metric(keylane, keylane::BUCKETS)
        .expect("there are bounds")
        .build_recorder();
    let installed = metrics::set_global_recorder(Timed { recorder, exports: Arc::clone(&exports) });
    assert!(installed.is_ok(), "there is no other recorder");

    let topic = topic(4, messages);
    let (began, cpu) = (Instant::now(), cpu_time().unwrap_or_default());
    let listener = listen::each(|_: &Message, _| Ok(Outcome::Done));
    let consumer = Consumer::builder(topic.source()).shards(4).start(listener);
    let consumer = consumer.expect("the options are right");
    let mut looks = Vec::new();
    while !topic.is_committed() {
        std::thread::park_timeout(Duration::from_millis(100));
        let looked = Instant::now();
        drop(consumer.metrics());
        looks.push(looked.elapsed().as_secs_f64());
    }
    let took = began.elapsed().as_secs_f64();
    let cpu = cpu_time().unwrap_or_default().saturating_sub(cpu).as_secs_f64();
    consumer.stop(Duration::from_secs(10)).expect("it stops");

    let exports = exports.lock().unwrap_or_else(PoisonError::into_inner);
    let told = exports.iter().map(|[first, last]| last.duration_since(*first).as_secs_f64());
    let (look, tell) = (median(&mut looks), median(&mut told.collect::<Vec<_>>()));
    println!(
        "{:.1} M msg/s; snapshot {:.0} µs, export {:.0} µs, once per second: {:.3} % of the CPU time",
        messages as f64 / took / 1e6,
        look * 1e6,
        tell * 1e6,
        (look + tell) * 100.0 * took / cpu
    );
}
