//! Finds out what a blocked key waits for. The engine reports the key's own wait, but a pause, a
//! hold or a circuit breaker of its tenant or its member can outlast that.

use std::collections::HashMap;
use std::time::Duration;

use keylane::status::{
    BreakerState, FlowMetrics, HoldingState, TenantState, TenantStatus, WaitReason,
};
use keylane::{BlockedKey, Consumer};
use serde::Serialize;

use super::text;

/// A wait that a retry does not end.
#[derive(Debug, Clone, Copy, PartialEq, Serialize)]
#[serde(rename_all = "snake_case")]
enum Obstacle {
    Rule,
    Pause,
    TenantRule,
    Hold,
    KeyRateLimit,
    CrashIsolation,
    Breaker,
}

pub(super) struct Waits<'a> {
    is_paused: bool,
    flow: FlowMetrics,
    tenants: HashMap<&'a [u8], &'a TenantStatus>,
}

impl<'a> Waits<'a> {
    pub(super) fn new(consumer: &Consumer, tenants: &'a [TenantStatus]) -> Self {
        let named = tenants.iter().filter_map(|status| Some((status.tenant.bytes()?, status)));
        let (is_paused, flow) = consumer.flow_state();
        Self { is_paused, flow, tenants: named.collect() }
    }

    fn tenant(&self, key: &BlockedKey) -> Option<&TenantStatus> {
        self.tenants.get(key.tenant.as_ref()?.bytes()?).copied()
    }

    fn held_for(&self, key: &BlockedKey) -> Option<Duration> {
        self.tenant(key).and_then(|tenant| tenant.held_for).max(self.flow.held_for)
    }

    /// Returns the obstacle that is likely to last longest.
    fn obstacle(&self, key: &BlockedKey) -> Option<Obstacle> {
        let tenant = self.tenant(key).map(|tenant| tenant.state);
        let is_open = self.flow.breaker == BreakerState::Open;
        match key.waits_for {
            _ if matches!(key.state, HoldingState::Running | HoldingState::DeadLettering) => None,
            Some(WaitReason::Rule) => Some(Obstacle::Rule),
            _ if self.is_paused => Some(Obstacle::Pause),
            _ if tenant == Some(TenantState::Paused) => Some(Obstacle::TenantRule),
            _ if self.held_for(key).is_some() => Some(Obstacle::Hold),
            Some(WaitReason::KeyRateLimit) => Some(Obstacle::KeyRateLimit),
            Some(WaitReason::CrashIsolation) => Some(Obstacle::CrashIsolation),
            _ if is_open || tenant == Some(TenantState::Failing) => Some(Obstacle::Breaker),
            _ => None,
        }
    }

    /// Returns the name of the key's wait, and its remaining time if a timer ends it.
    pub(super) fn of(&self, key: &BlockedKey) -> (Option<String>, Option<Duration>) {
        match self.obstacle(key) {
            // A breaker lets probes run, so the key's own wait says more about its next attempt.
            Some(Obstacle::Breaker) if key.waits_for.is_some() => {
                (text(key.waits_for), key.wait_left)
            }
            None | Some(Obstacle::KeyRateLimit) => (text(key.waits_for), key.wait_left),
            Some(Obstacle::Hold) => (text(Obstacle::Hold), self.held_for(key).max(key.wait_left)),
            Some(obstacle) => (text(obstacle), None),
        }
    }

    /// Returns why a retry does not lead to a call at once.
    pub(super) fn retry_warning(&self, key: &BlockedKey) -> Option<String> {
        let message = format!("the message at {} offset {}", key.queue, key.offset);
        let why = match self.obstacle(key)? {
            Obstacle::Rule => "a rule pauses its key; remove the rule",
            Obstacle::Pause => {
                "everything is paused; end that with Resume or `keylane resume --all`"
            }
            Obstacle::TenantRule => "a rule pauses its tenant; remove the rule",
            Obstacle::Hold => "a hold delays it; end that with Release holds or `keylane release`",
            Obstacle::KeyRateLimit => "its key has reached its rate limit",
            Obstacle::CrashIsolation => "crash isolation runs other messages first",
            Obstacle::Breaker => {
                let why = "the circuit breaker is open, or its tenant is failing";
                return Some(format!("{message} may have to wait, because {why}"));
            }
        };
        Some(format!("{message} is not attempted yet, because {why}"))
    }
}
