//! The bounds that Keylane must meet. The other clients are only shown.

use super::Run;
use super::case::Condition;

const SHARE_MIN: f64 = 0.85;

/// Returns the bounds that a run has missed.
pub(super) fn misses(run: &Run) -> Vec<String> {
    let measured = match &run.measured {
        _ if !run.case.client.is_keylane() => return Vec::new(),
        Err(failure) => return vec![failure.to_string()],
        Ok(measured) => measured,
    };
    let is_bottleneck = matches!(run.case.condition, Condition::Bottleneck(_));
    let mut misses = Vec::new();
    for (what, count, is_bounded) in [
        ("lost messages", measured.lost, true),
        ("overlaps", measured.faults.overlaps as u64, true),
        ("calls out of order", measured.faults.reordered as u64, true),
        ("repeats", measured.faults.repeats as u64, is_bottleneck),
        ("lost locks", measured.lost_locks.unwrap_or(0) as u64, is_bottleneck),
    ] {
        if is_bounded && count > 0 {
            misses.push(format!("{count} {what}, but the bound is 0"));
        }
    }
    if let Some(share) = measured.share.filter(|share| *share < SHARE_MIN) {
        misses.push(format!("a useful share of {share:.2}, but the bound is {SHARE_MIN}"));
    }
    misses
}
