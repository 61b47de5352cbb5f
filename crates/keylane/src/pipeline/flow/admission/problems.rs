//! Reports health problems when flow control delays messages, or when many messages are
//! dead-lettered.

use std::time::Instant;

use super::Flow;
use crate::config::{Effect, Rule, Subject};
use crate::control::LIFT_BUDGET;
use crate::health::{Problem, ProblemKind};
use crate::observer::LONG_HOLD;

impl Flow {
    pub(crate) fn problems(&self, now: Instant) -> impl Iterator<Item = Problem> {
        let all = [
            self.breaker_problem(now),
            self.hold_problem(now),
            self.rule_problem(),
            self.limit_problem(now),
            self.rejection_problem(now),
        ];
        all.into_iter().flatten()
    }

    pub(crate) fn breaker_problem(&self, now: Instant) -> Option<Problem> {
        let (mut what, since) = self.state.lock().limiter.breaker()?.problem()?;
        if self.any_gives_up && self.is_breaker_open() {
            what = format!(
                "{what}; if the service works and only poison messages are left, release them with \
                 {LIFT_BUDGET}"
            );
        }
        let problem = Problem::new(ProblemKind::CircuitBreaker, None, what);
        Some(problem.lasting(now.saturating_duration_since(since)))
    }

    /// Lists the temporary rules, which operators easily forget to remove. A tenant's limits count
    /// as configuration, and are not listed.
    fn rule_problem(&self) -> Option<Problem> {
        let is_temporary = |rule: &Rule| {
            !matches!((&rule.subject, &rule.effect), (Subject::Tenant(_), Effect::Limit(_)))
        };
        let rules = Some(self.rules().describe(is_temporary, self.hide_keys));
        let what = format!(
            "rules in force: {} (in a service, `keylane rules remove` ends one)",
            rules.filter(|text| !text.is_empty())?
        );
        Some(Problem::new(ProblemKind::Rule, None, what))
    }

    fn limit_problem(&self, now: Instant) -> Option<Problem> {
        let state = self.state.lock();
        let adaptive = state.adaptive.as_ref().filter(|it| it.is_below_ceiling())?;
        // The adaptive limit initially assumes that messages are waiting, and is not updated while
        // the consumer is idle.
        let has_demand = adaptive.has_demand() && self.permits.in_use() > 0;
        if !has_demand && !state.lacks_permits {
            return None;
        }
        let lasting = now.saturating_duration_since(state.waiting_since?);
        let (name, remedy) = match self.is_adaptive {
            true => {
                ("adaptive limit", "add capacity downstream, or turn `adaptive_concurrency` off")
            }
            false => (
                "limit that follows an outage",
                "in a service, `keylane limit concurrency` replaces it",
            ),
        };
        let what =
            format!("messages wait for the {name}, now {} calls ({remedy})", adaptive.limit());
        let problem = Problem::new(ProblemKind::AdaptiveLimit, None, what);
        (lasting >= LONG_HOLD || !self.is_adaptive).then(|| problem.lasting(lasting))
    }

    fn rejection_problem(&self, now: Instant) -> Option<Problem> {
        let (invalid, all) = self.letter_budget.as_ref()?.lock().many_invalid(now)?;
        let what = format!(
            "{invalid} of the last {all} messages were given up as invalid \
             (`keylane dead-letters list` shows why; `dead_letter_budget.share` limits them)"
        );
        Some(Problem::new(ProblemKind::Rejections, None, what))
    }
}
