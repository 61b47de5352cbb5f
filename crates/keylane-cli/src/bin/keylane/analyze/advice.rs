//! Turns statistics and predictions into a recommendation.

use indicatif::HumanCount;
use keylane_cli::plot::rounded;
use keylane_source::analysis::{KeyStats, Prediction, THROUGHPUT_MAX};
use serde::Serialize;

use super::shown;

const WORTHWHILE_SPEED_UP: f64 = 1.5;
/// Beyond this many threads, context switches cost throughput on small machines.
const THREADS_MAX: u32 = 128;

#[derive(Debug, Serialize)]
pub(super) struct Advice {
    pub(super) helps: bool,
    /// The lowest concurrency with 90 % of the best predicted throughput.
    pub(super) concurrency: u32,
    pub(super) summary: String,
    pub(super) notes: Vec<String>,
}

impl Advice {
    pub(super) fn new(stats: &KeyStats, predictions: &[Prediction]) -> Self {
        let best = predictions.last().copied().unwrap_or_default();
        let enough = predictions.iter().find(|it| it.per_key_per_s >= 0.9 * best.per_key_per_s);
        let Prediction { concurrency, speed_up, per_key_per_s, .. } = *enough.unwrap_or(&best);
        let helps = speed_up >= WORTHWHILE_SPEED_UP;
        let summary = match helps {
            true => format!(
                "Keylane helps: about {speed_up:.1}× the throughput of per-partition ordering, at a concurrency of {concurrency}."
            ),
            false => format!(
                "Keylane adds little or no throughput here: {:.1}× that of per-partition ordering.",
                best.speed_up
            ),
        };
        let mut notes = Vec::new();
        if helps {
            let option = match concurrency <= THREADS_MAX {
                true => format!("{concurrency} shards"),
                false => format!("an async listener with open_max set to {concurrency}"),
            };
            notes.push(format!(
                "Use {option}, if your handler mostly waits and its downstream can take {} msg/s.",
                rounded(per_key_per_s)
            ));
        }
        notes.extend(bottleneck(stats, best));
        notes.extend(key_warnings(stats));
        Self { helps, concurrency, summary, notes }
    }
}

/// Describes what limits throughput at the highest concurrency. Returns `None` if the concurrency
/// itself is the limit.
fn bottleneck(stats: &KeyStats, best: Prediction) -> Option<String> {
    if best.per_key_per_s >= THROUGHPUT_MAX {
        return Some(format!(
            "Predictions are capped at {} msg/s, where CPU and network usually set the limit.",
            rounded(THROUGHPUT_MAX)
        ));
    }
    let per_worker = stats.messages.div_ceil(best.concurrency as usize);
    match stats.hottest_keys.first() {
        Some(hot) if hot.messages > stats.keyless.max(per_worker) => Some(format!(
            "The key \"{}\" has {} of the messages and runs serially. A finer key or a batch \
             listener raises that limit.",
            shown(hot),
            stats.percent(hot.messages)
        )),
        _ if stats.keyless > per_worker => Some(format!(
            "Keyless messages ({}) run serially, which limits throughput. Set no_key to spread if they need \
             no order, or derive a key from a field or header.",
            stats.percent(stats.keyless)
        )),
        _ => None,
    }
}

fn key_warnings(stats: &KeyStats) -> Vec<String> {
    let mut notes = Vec::new();
    if stats.keys_in_several_partitions > 0 {
        notes.push(format!(
            "Some keys ({}) occur in several partitions, and are ordered only within each. Check the \
             producers' partitioner, and whether partitions were added.",
            HumanCount(stats.keys_in_several_partitions as u64)
        ));
    }
    if stats.keys_seen_once as f64 > 0.95 * (stats.messages - stats.keyless) as f64 {
        notes.push(
            "Almost no key repeats, so per-key ordering orders almost nothing. If the key is a message \
             id, take the entity's key from a field or header.".to_owned(),
        );
    }
    if stats.messages < 10_000 {
        notes.push("The sample is small, so it may understate the speed-up.".to_owned());
    }
    notes
}
