//! The members that have written to the topic, each with its latest pulse (heartbeat) and status
//! report.

use std::collections::BTreeMap;
use std::sync::Arc;

use serde_json::value::RawValue;

use super::record::{Pulse, Report};
use super::view::Place;

/// A member that has not written for this long no longer counts as responding.
pub(crate) const SILENT_MS: i64 = 10_000;
/// The maximum number of former members whose last reports are kept.
const FORMER_MAX: usize = 100;

#[derive(Debug, Clone, Default)]
pub(crate) struct Member {
    pub(crate) pulse: Pulse,
    /// When the member's latest pulse (heartbeat) arrived, by this process's clock.
    pub(crate) seen_ms: i64,
    pub(crate) report: Option<(Arc<RawValue>, Place)>,
}

impl Member {
    /// Whether the member was alive at or after `time_ms`. A member that sends pulses (heartbeats)
    /// less often than once a second gets extra time, so that it may miss one pulse.
    pub(crate) fn was_seen_since(&self, time_ms: i64) -> bool {
        let longer_ms = self.pulse.next_ms.unwrap_or(0).saturating_sub(1_000);
        !self.pulse.left && self.seen_ms + 2 * i64::from(longer_ms) >= time_ms
    }
}

#[derive(Debug, Default)]
pub(crate) struct Roster(BTreeMap<String, Member>);

impl Roster {
    pub(crate) fn pulse(&mut self, pulse: Pulse, seen_ms: i64) {
        let member = self.0.entry(pulse.member.clone()).or_default();
        // A pulse (heartbeat) that arrives late must not make a member that has left count as
        // running again.
        let left = pulse.left || member.pulse.left;
        (member.pulse, member.seen_ms) = (Pulse { left, ..pulse }, seen_ms);
    }

    pub(crate) fn report(&mut self, report: Report, place: Place) {
        let member = self.0.entry(report.member).or_default();
        member.report = Some((report.status.into(), place));
    }

    pub(crate) fn members(&self) -> impl Iterator<Item = (&String, &Member)> {
        self.0.iter()
    }

    pub(crate) fn get(&self, id: &str) -> Option<&Member> {
        self.0.get(id)
    }

    pub(crate) fn prune(&mut self, now_ms: i64) {
        // Keep a member with `seen_ms == 0`: its first report has just arrived, and its first pulse
        // (heartbeat) has not.
        let is_former = |it: &Member| it.seen_ms > 0 && !it.was_seen_since(now_ms - SILENT_MS);
        let former = self.0.iter().filter(|(_, member)| is_former(member));
        let mut former: Vec<_> = former.map(|(id, it)| (it.seen_ms, id.clone())).collect();
        former.sort_unstable();
        for (_, id) in former.iter().rev().skip(FORMER_MAX) {
            self.0.remove(id);
        }
    }
}
