//! Derives the circuit breaker and the dead-letter budget from the options that can give a message
//! up.

use crate::config::{CircuitBreaker, Config, DeadLetterBudget};

/// A protection that other options enable, unless the user has set it or turned it off.
#[derive(Debug, Clone, Copy, Default)]
pub(super) enum Choice<T> {
    #[default]
    Implied,
    Set(Option<T>),
}

impl<T: Default> Choice<T> {
    pub(super) fn resolve(self, is_implied: bool) -> Option<T> {
        match self {
            Self::Implied => is_implied.then(T::default),
            Self::Set(settings) => settings,
        }
    }
}

#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Protections {
    pub(super) breaker: Choice<CircuitBreaker>,
    pub(super) budget: Choice<DeadLetterBudget>,
}

impl Protections {
    pub(super) fn apply(self, config: &mut Config, has_sink: bool) {
        let gives_up = config.failure_policies().any(|policy| policy.gives_up());
        config.flow.circuit_breaker = self.breaker.resolve(gives_up);
        config.flow.dead_letter_budget = self.budget.resolve(gives_up || has_sink);
    }
}
