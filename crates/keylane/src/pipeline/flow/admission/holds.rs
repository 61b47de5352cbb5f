//! Starts, reports and releases a consumer-wide hold, during which no call starts.

use std::time::{Duration, Instant};

use super::{Flow, State};
use crate::control::RELEASE;
use crate::health::{Problem, ProblemKind};
use crate::observer::{Event, LONG_HOLD};
use crate::pipeline::flow::limiter::InferredHold;
use crate::pipeline::flow::report::CallReport;

impl Flow {
    pub(crate) fn hold_all(&self, delay: Duration, now: Instant) {
        self.update(now, |state| {
            if let Some(delay) = state.limiter.hold(delay, state.now) {
                state.events.push(Event::HoldStarted { tenant: None, delay });
            }
        });
    }

    /// Returns whether the open breaker or a hold prevents calls from starting.
    pub(crate) fn is_suspended(&self, now: Instant) -> bool {
        self.is_breaker_open() || self.state.lock().limiter.held_for(now).is_some()
    }

    /// Starts a hold (a pause of all calls) for the call's tenant or for the consumer, once enough
    /// keys have been throttled. A successful call can end a consumer-wide hold that was started in
    /// this way.
    pub(super) fn infer_hold(&self, state: &mut State, report: &CallReport) {
        if !report.succeeded.is_empty() {
            let is_refuted = state.limiter.refute_hold(report.started, state.now);
            if is_refuted && state.limiter.held_until(state.now).is_none() {
                state.events.push(Event::HoldReleased { tenant: None });
            }
        } else if let Some(table) = &self.tenants {
            table.infer_hold(report, state.now);
        } else if let Some(InferredHold::Begins(delay)) =
            state.limiter.infer_hold(report.throttled_for, report.started, state.now)
        {
            state.events.push(Event::HoldStarted { tenant: None, delay });
        }
    }

    /// Ends the hold of one tenant, or all holds if `tenant` is `None`. Returns how many have
    /// ended.
    pub(crate) fn release_holds(&self, tenant: Option<&[u8]>, now: Instant) -> usize {
        self.update(now, |state| {
            match (tenant, &self.tenants) {
                (None, _) => state.releases.add(None),
                (Some(name), Some(table)) => state.releases.add(Some(table.named(name).id())),
                (Some(_), None) => {}
            }
            let was_held = tenant.is_none() && state.limiter.release(state.now);
            if was_held {
                state.events.push(Event::HoldReleased { tenant: None });
            }
            let tenants = self.tenants.as_ref().map_or(0, |it| it.release_holds(tenant, now));
            usize::from(was_held) + tenants
        })
    }

    pub(super) fn hold_problem(&self, now: Instant) -> Option<Problem> {
        let state = self.state.lock();
        let probing_until = state.waiting_since.and(state.limiter.probing_until(now));
        let left = state.limiter.held_for(now).or(probing_until.map(|until| until - now))?;
        let waited = state.waiting_since.map(|since| now.saturating_duration_since(since));
        let lasting = waited.unwrap_or_default();
        if lasting + left < LONG_HOLD {
            return None;
        }
        let what =
            format!("the listener holds all calls; the hold ends in {left:.0?}, or with {RELEASE}");
        Some(Problem::new(ProblemKind::Postponed, None, what).lasting(lasting))
    }
}
