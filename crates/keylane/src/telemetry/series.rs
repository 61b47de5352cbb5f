//! The names, labels and descriptions of the exported series. A test compares them with the manual.
//!
//! Names follow Prometheus' conventions: base units, and `_total` for counters. Every series has
//! the label `consumer`, whose value is the option `thread_name`. No label holds a key, a queue or
//! an epoch, so series do not accumulate as queues move between members.

use hdrhistogram::Histogram;

use super::exporter::Exported;
use crate::health::ProblemKind;
use crate::metrics::{BreakerState, QueueMetrics};

/// Bounds in seconds for histograms of Keylane's durations, from 100 µs to 5 minutes. Pass them to
/// a Prometheus recorder. Otherwise the recorder exports summaries, which cannot be aggregated
/// across processes:
///
/// ```
/// use metrics_exporter_prometheus::{Matcher, PrometheusBuilder};
///
/// let keylane = Matcher::Prefix("keylane_".to_owned());
/// let builder = PrometheusBuilder::new().set_buckets_for_metric(keylane, keylane::BUCKETS)?;
/// let handle = builder.install_recorder()?;
/// // While /metrics is not scraped, measured durations pile up in the recorder.
/// let kept = handle.clone();
/// std::thread::spawn(move || {
///     loop {
///         std::thread::sleep(std::time::Duration::from_secs(10));
///         kept.run_upkeep();
///     }
/// });
/// // Answers requests for /metrics.
/// let text = handle.render();
/// # assert_eq!(text, "");
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
pub const BUCKETS: &[f64] = &[
    0.0001, 0.00025, 0.0005, 0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5,
    5.0, 10.0, 30.0, 60.0, 300.0,
];

/// A series' name, its description, and the function that reads its value.
pub(super) type Series<T> = (&'static str, &'static str, T);

type Count = fn(&Exported) -> u64;
type Level = fn(&Exported) -> f64;
type Distribution = fn(&Exported) -> &Histogram<u64>;
/// Computes a gauge from the queues of one topic.
type LevelOfTopic = fn(&[&QueueMetrics]) -> f64;
type IsInState = fn(&QueueMetrics) -> bool;

/// A series' name, its description, and one entry for each value of its label.
type Labelled<T> = (&'static str, &'static str, &'static [T]);

pub(super) const COUNTERS: &[Series<Count>] = &[
    ("keylane_polls_total", "Iterations of the source thread.", |now| now.polls),
    ("keylane_pulled_messages_total", "Fetched messages.", |now| now.metrics.pulled),
    ("keylane_repeated_messages_total", "Messages fetched twice and dropped.", |now| {
        now.metrics.repeated
    }),
    ("keylane_fetched_bytes_total", "Bytes of fetch responses, before decompression.", |now| {
        now.metrics.fetched_bytes
    }),
    (
        "keylane_discarded_bytes_total",
        "Bytes of prefetched messages that the source has dropped, after decompression.",
        |now| now.metrics.discarded_bytes,
    ),
    (
        "keylane_finished_before_messages_total",
        "Messages that an earlier owner of their queue had finished.",
        |now| now.metrics.finished_before,
    ),
    ("keylane_admitted_messages_total", "Messages admitted into flight.", |now| {
        now.metrics.admitted
    }),
    ("keylane_delivered_messages_total", "Messages put into listener calls.", |now| {
        now.metrics.delivered
    }),
    ("keylane_succeeded_messages_total", "Messages that a listener has finished.", |now| {
        now.metrics.succeeded
    }),
    ("keylane_failed_attempts_total", "Attempts that failed, panics included.", |now| {
        now.metrics.failed
    }),
    ("keylane_panics_total", "Panics of listeners.", |now| now.metrics.panicked),
    ("keylane_skipped_messages_total", "Skipped messages.", |now| now.metrics.skipped),
    ("keylane_superseded_messages_total", "Messages replaced by a newer state.", |now| {
        now.metrics.superseded
    }),
    ("keylane_dead_letters_total", "Dead letters that the sink has stored.", |now| {
        now.metrics.dead_lettered
    }),
    (
        "keylane_stale_completions_total",
        "Messages finished after their queue was revoked.",
        |now| now.metrics.stale_completions,
    ),
    ("keylane_commits_total", "Commits sent.", |now| now.metrics.commits),
    ("keylane_commit_failures_total", "Commits that failed or timed out.", |now| {
        now.metrics.commit_failures
    }),
    ("keylane_timed_out_calls_total", "Calls that exceeded the call timeout.", |now| {
        now.metrics.flow.timed_out
    }),
    ("keylane_over_budget_total", "Retries because the dead-letter budget was used up.", |now| {
        now.metrics.flow.over_budget
    }),
    ("keylane_crash_blamed_total", "Messages blamed for crashing the process.", |now| {
        now.metrics.crashes.blamed
    }),
    ("keylane_postponed_messages_total", "Deliveries that the listener postponed.", |now| {
        now.metrics.flow.postponed
    }),
    ("keylane_breaker_openings_total", "Openings of the circuit breaker.", |now| {
        now.metrics.flow.breaker_openings
    }),
    (
        "keylane_throttled_seconds_total",
        "Time spent waiting for the consumer's rate limit.",
        |now| now.metrics.flow.throttled.as_secs(),
    ),
    (
        "keylane_key_throttled_seconds_total",
        "The sum of all waits for the rate limit per key.",
        |now| now.metrics.flow.key_throttled.as_secs(),
    ),
];

pub(super) const GAUGES: &[Series<Level>] = &[
    ("keylane_live", "1 while the consumer runs.", |now| f64::from(u8::from(now.health.live))),
    (
        "keylane_ready",
        "1 while the consumer belongs to its group, and the broker responds.",
        |now| f64::from(u8::from(now.health.ready)),
    ),
    ("keylane_paused", "1 while the application has paused the consumer.", |now| {
        f64::from(u8::from(now.metrics.paused))
    }),
    (
        "keylane_source_thread_busy_ratio",
        "The share of a core that the source thread uses; near 1, set route_threads or add members.",
        |now| now.metrics.source_thread_busy.unwrap_or(0.0),
    ),
    ("keylane_in_flight_messages", "Messages admitted and not finished.", |now| {
        now.metrics.in_flight as f64
    }),
    ("keylane_runnable_messages", "Messages that more workers could serve now.", |now| {
        now.metrics.runnable as f64
    }),
    ("keylane_in_flight_bytes", "Bytes of the messages admitted and not finished.", |now| {
        now.metrics.in_flight_bytes as f64
    }),
    ("keylane_backlog_messages", "Messages pulled and waiting for room.", |now| {
        now.metrics.backlog as f64
    }),
    (
        "keylane_parked_messages",
        "Messages in memory that wait behind their key or tenant.",
        |now| now.metrics.parked as f64,
    ),
    ("keylane_spilled_messages", "Messages in the spill file.", |now| now.metrics.spilled as f64),
    ("keylane_spilled_bytes", "Bytes of the messages in the spill file.", |now| {
        now.metrics.spilled_bytes as f64
    }),
    ("keylane_held_lanes", "Keys with waiting messages.", |now| now.metrics.lanes_held as f64),
    (
        "keylane_concurrency_limit",
        "The current limit on concurrent calls; 0 if there is none.",
        |now| now.metrics.flow.concurrency_limit.unwrap_or(0) as f64,
    ),
    ("keylane_breaker_state", "The circuit breaker: 0 closed, 1 open, 2 expired.", |now| match now
        .metrics
        .flow
        .breaker
    {
        BreakerState::Closed => 0.0,
        BreakerState::Open => 1.0,
        BreakerState::Expired => 2.0,
    }),
    ("keylane_crash_isolated_queues", "Queues whose calls are recorded or run alone.", |now| {
        now.metrics.crashes.isolated_queues as f64
    }),
    ("keylane_crash_suspects", "Messages that were running in a crash.", |now| {
        now.metrics.crashes.suspects as f64
    }),
    ("keylane_failing_tenants", "Tenants whose circuit breaker is open.", |now| {
        now.metrics.flow.tenants_failing as f64
    }),
    ("keylane_rules", "Rules in force.", |now| now.metrics.flow.rules as f64),
    ("keylane_shards", "Shards.", |now| now.metrics.shards.len() as f64),
    ("keylane_running_calls", "Listener calls that run.", |now| {
        now.metrics.shards.iter().map(|shard| shard.running).sum::<u64>() as f64
    }),
    (
        "keylane_fullest_shard_messages",
        "Messages that wait for the shard with the most of them.",
        |now| {
            let waiting = now.metrics.shards.iter().map(|shard| shard.waiting + shard.overflow);
            waiting.max().unwrap_or(0) as f64
        },
    ),
];

pub(super) const HISTOGRAMS: &[Series<Distribution>] = &[
    ("keylane_queue_wait_seconds", "From pulling a message to calling the listener.", |now| {
        &now.queue_wait_us
    }),
    ("keylane_call_duration_seconds", "Duration of listener calls.", |now| &now.call_us),
    ("keylane_commit_duration_seconds", "From sending a commit to its acknowledgement.", |now| {
        &now.commit_us
    }),
];

pub(super) const PROBLEMS: Labelled<(ProblemKind, &str)> = (
    "keylane_problems",
    "What health() lists, by kind.",
    &[
        (ProblemKind::Source, "source"),
        (ProblemKind::Queue, "queue"),
        (ProblemKind::Standstill, "standstill"),
        (ProblemKind::Commits, "commits"),
        (ProblemKind::Stall, "stall"),
        (ProblemKind::Spill, "spill"),
        (ProblemKind::Listener, "listener"),
        (ProblemKind::DeadLetter, "dead_letter"),
        (ProblemKind::Retry, "retry"),
        (ProblemKind::CircuitBreaker, "circuit_breaker"),
        (ProblemKind::CrashIsolation, "crash_isolation"),
        (ProblemKind::Paused, "paused"),
        (ProblemKind::Postponed, "postponed"),
        (ProblemKind::DeadLetterBudget, "dead_letter_budget"),
        (ProblemKind::Tenant, "tenant"),
        (ProblemKind::Rule, "rule"),
        (ProblemKind::Retention, "retention"),
        (ProblemKind::AdaptiveLimit, "adaptive_limit"),
        (ProblemKind::Rejections, "rejections"),
        (ProblemKind::Handover, "handover"),
        (ProblemKind::KeyFailing, "key_failing"),
        (ProblemKind::TenantFailing, "tenant_failing"),
        (ProblemKind::KeyMissing, "key_missing"),
        (ProblemKind::KeysNeverRepeat, "keys_never_repeat"),
        (ProblemKind::SkippedMessages, "skipped_messages"),
        (ProblemKind::MissingMessages, "missing_messages"),
        (ProblemKind::KeysMoved, "keys_moved"),
        (ProblemKind::Throughput, "throughput"),
    ],
);

pub(super) const HOT_KEYS: Labelled<&str> = (
    "keylane_hot_key_busy_ratio",
    "The part of the last minute that the hottest keys were being handled, by rank.",
    &["1", "2", "3", "4", "5"],
);

pub(super) const TOPIC_GAUGES: &[Series<LevelOfTopic>] = &[
    ("keylane_lag_messages", "Offsets between watermark and end, all queues together.", |queues| {
        queues.iter().filter_map(|queue| queue.lag).sum::<u64>() as f64
    }),
    ("keylane_unfinished_messages", "Messages not yet fetched, in flight or parked.", |queues| {
        queues.iter().filter_map(|queue| queue.unfinished).sum::<u64>() as f64
    }),
    ("keylane_delayed_messages", "Unfinished messages that are not due yet.", |queues| {
        queues.iter().map(|queue| queue.delayed).sum::<u64>() as f64
    }),
    ("keylane_longest_lag_messages", "The largest lag of any queue.", |queues| {
        queues.iter().filter_map(|queue| queue.lag).max().unwrap_or(0) as f64
    }),
    (
        "keylane_oldest_unfinished_seconds",
        "How long ago the oldest unfinished message was pulled.",
        |queues| {
            queues.iter().filter_map(|queue| queue.oldest).max().unwrap_or_default().as_secs_f64()
        },
    ),
    (
        "keylane_oldest_unfinished_age_seconds",
        "The age of the oldest unfinished message by its timestamp.",
        |queues| {
            let ages = queues.iter().filter_map(|queue| queue.oldest_by_timestamp);
            ages.max().unwrap_or_default().as_secs_f64()
        },
    ),
];

/// The number of assigned queues in each state. Every queue is in exactly one state.
pub(super) const QUEUES: Labelled<(&str, IsInState)> = (
    "keylane_queues",
    "Assigned queues, by state.",
    &[
        ("reading", |queue| queue.epoch.is_some() && !queue.paused),
        ("paused", |queue| queue.epoch.is_some() && queue.paused),
        ("waiting", |queue| queue.epoch.is_none()),
    ],
);
