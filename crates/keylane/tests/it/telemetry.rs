//! The metrics that are exported to the application's recorder.

use std::collections::BTreeSet;
use std::sync::OnceLock;

use keylane::{Consumer, Outcome};
use metrics_exporter_prometheus::{Matcher, PrometheusBuilder, PrometheusHandle};

use crate::support::{Latch, Rig, eventually, q};

/// Returns the process-wide recorder.
fn recorder() -> &'static PrometheusHandle {
    static RECORDER: OnceLock<PrometheusHandle> = OnceLock::new();
    RECORDER.get_or_init(|| {
        let keylane = Matcher::Prefix("keylane_".to_owned());
        let builder = PrometheusBuilder::new().set_buckets_for_metric(keylane, keylane::BUCKETS);
        builder.unwrap().install_recorder().unwrap()
    })
}

/// Returns one consumer's exported series and their values, without the label `consumer`.
fn exported(consumer: &str) -> Vec<(String, f64)> {
    let label = format!("consumer=\"{consumer}\"");
    let text = recorder().render();
    let lines = text.lines().filter(|line| !line.starts_with('#') && line.contains(&label));
    let split = |line: &str| {
        let (series, value) = line.rsplit_once(' ').unwrap();
        let series = series.replace(&label, "").replace("{,", "{").replace("{}", "");
        (series, value.parse().unwrap())
    };
    lines.map(split).collect()
}

fn value(consumer: &str, series: &str) -> Option<f64> {
    exported(consumer).into_iter().find(|(name, _)| name == series).map(|(_, value)| value)
}

fn all_series(consumer: &str) -> BTreeSet<String> {
    exported(consumer).into_iter().map(|(series, _)| series).collect()
}

#[test]
fn what_is_exported_at_the_end_is_what_was_counted() {
    recorder();
    let rig = Rig::with_queues(2);
    rig.produce_all(q(0), (0..30).map(|n| (n % 3).to_string()));
    rig.produce_all(q(1), (0..10).map(|n| (n % 3).to_string()));
    let listener = rig.each(|message, context| {
        let fails = message.offset().get() == 5 && context.attempt() == 1;
        if fails { Ok(Outcome::Retry) } else { Ok(Outcome::Done) }
    });
    let consumer = rig.builder().thread_name("counts").batch_max(1).start(listener).unwrap();
    rig.wait_for_commit(q(0), 30);
    rig.wait_for_commit(q(1), 10);
    eventually("it is ready", || value("counts", "keylane_ready") == Some(1.0));
    // An export sets the gauges one after another.
    let reading = "keylane_queues{topic=\"it\",state=\"reading\"}";
    eventually("both queues are read", || value("counts", reading) == Some(2.0));
    rig.stop(&consumer);
    let metrics = consumer.metrics();
    for (series, expected) in [
        ("keylane_pulled_messages_total", 40),
        ("keylane_delivered_messages_total", 42),
        ("keylane_succeeded_messages_total", 40),
        ("keylane_failed_attempts_total", 2),
        ("keylane_commits_total", metrics.commits),
        ("keylane_call_duration_seconds_count", 42),
        ("keylane_queue_wait_seconds_count", 40),
        ("keylane_queue_wait_seconds_bucket{le=\"+Inf\"}", 40),
        ("keylane_commit_duration_seconds_count", metrics.commit.count),
        ("keylane_lag_messages{topic=\"it\"}", 0),
        ("keylane_in_flight_messages", 0),
        ("keylane_live", 0),
        ("keylane_ready", 0),
    ] {
        assert_eq!(value("counts", series), Some(expected as f64), "{series}");
    }
}

#[test]
fn rebalances_add_no_series() {
    recorder();
    let rig = Rig::with_queues(1);
    let consumer = rig.builder().thread_name("rebalances").start(rig.done()).unwrap();
    rig.commit_round(q(0), "K");
    eventually("the first export", || value("rebalances", "keylane_live") == Some(1.0));
    eventually("a queue is known", || {
        value("rebalances", "keylane_lag_messages{topic=\"it\"}").is_some()
    });
    let before = all_series("rebalances");
    for index in 1..40 {
        rig.script.store(q(index), crate::support::watermark(0));
        rig.script.assign(q(index));
        rig.commit_round(q(index), "K");
        rig.script.begin_revoke(q(index));
        rig.script.wait_for("the release", |state| state.is_released(q(index)));
    }
    rig.stop(&consumer);
    assert_eq!(value("rebalances", "keylane_succeeded_messages_total"), Some(40.0));
    assert_eq!(all_series("rebalances"), before);
}

#[test]
fn a_key_that_takes_long_is_exported_by_rank_and_not_by_name() {
    recorder();
    let rig = Rig::with_queues(1);
    rig.produce(q(0), "stuck");
    let latch = Latch::new();
    let listener = rig.passing(&latch, |_| true);
    let consumer: Consumer = rig.builder().thread_name("hot").start(listener).unwrap();
    let hottest = "keylane_hot_key_busy_ratio{rank=\"1\"}";
    eventually("the hot key", || value("hot", hottest).is_some_and(|share| share > 0.0));
    assert!(all_series("hot").iter().all(|series| !series.contains("\"stuck\"")));
    latch.open();
    rig.stop(&consumer);
}

#[test]
fn each_series_is_in_the_operators_manual_and_no_other() {
    recorder();
    let rig = Rig::with_queues(1);
    let consumer = rig.builder().thread_name("documented").start(rig.done()).unwrap();
    rig.commit_round(q(0), "K");
    rig.stop(&consumer);
    let names = all_series("documented").into_iter().map(|series| {
        let name = series.split('{').next().unwrap_or_default();
        let parts = ["_bucket", "_sum", "_count"];
        parts.iter().find_map(|part| name.strip_suffix(part)).unwrap_or(name).to_owned()
    });
    let manual = include_str!("../../../../docs/reference/metrics.md");
    let (_, numbers) = manual.split_once("## Metrics").unwrap();
    let (table, _) = numbers.split_once("## Prometheus").unwrap();
    let documented = table.split('`').filter(|word| word.starts_with("keylane_"));
    let mut documented: Vec<_> = documented.map(str::to_owned).collect();
    documented.sort();
    assert_eq!(Vec::from_iter(names.collect::<BTreeSet<_>>()), documented, "each once");
}
