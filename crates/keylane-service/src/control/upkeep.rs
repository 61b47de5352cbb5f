//! The thread that reloads the rules file, detects spent rules, reviews the problems, and exports
//! metrics.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use keylane::{Metrics, Rule, Subject};

use super::{Node, meters};
use crate::rules::Spent;
use crate::state::now_ms;

const TICK: Duration = Duration::from_millis(250);
/// Reviewing the rules holds the consumer's locks, so reviews are spaced out: the pause after a
/// review is its duration multiplied by this factor.
const PAUSE_FACTOR: u32 = 200;
const EXPORT_EVERY: Duration = Duration::from_secs(1);
const PAUSE_MAX: Duration = Duration::from_secs(10);

/// Starts the thread, unless it is already running. The thread exits when the node is dropped.
pub(crate) fn start(node: &Arc<Node>) -> std::io::Result<()> {
    if node.has_upkeep.swap(true, Ordering::Relaxed) {
        return Ok(());
    }
    let weak = Arc::downgrade(node);
    let run = move || {
        let mut next_review = Instant::now();
        let mut next_export = next_review;
        while let Some(node) = weak.upgrade() {
            node.controls.lock().poll(&node.consumer);
            let start = Instant::now();
            if start >= next_review {
                review_rules(&node);

                next_review = Instant::now() + (start.elapsed() * PAUSE_FACTOR).min(PAUSE_MAX);
            }
            if start >= next_export {
                meters::export(&node);
                next_export = start + EXPORT_EVERY;
            }
            drop(node);
            std::thread::sleep(TICK);
        }
    };
    let spawned = std::thread::Builder::new().name("keylane-rules".to_owned()).spawn(run);
    node.has_upkeep.store(spawned.is_ok(), Ordering::Relaxed);
    spawned.map(drop)
}

fn review_rules(node: &Node) {
    let rules = node.consumer.rules();
    let is_needed = rules.iter().any(Spent::can_be_spent);
    let metrics = if is_needed { node.consumer.metrics() } else { Metrics::default() };
    // The engine does not know the keys of a tenant's messages in the spill file. So while messages
    // are spilled, assume that every rule for a key still has matches.
    let hides_keys = metrics.spilled > 0 && node.abilities.has_tenants == Some(true);
    let has_matches = |rule: &Rule| {
        (hides_keys && matches!(rule.subject, Subject::Key(_)))
            || !matches!(node.consumer.count_matches(rule), Ok(0))
    };
    // Work on a copy: counting matches waits for the source thread, and must not block a probe.
    let mut spent = node.spent.lock().clone();
    spent.review(rules, (&metrics, now_ms()), has_matches);
    *node.spent.lock() = spent;
}
