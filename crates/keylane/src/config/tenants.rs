//! The option `tenants`, and the limits of one tenant.

use std::fmt;
use std::sync::Arc;

use bytes::Bytes;
use keylane_source::Message;

use super::{CircuitBreaker, FailurePolicy, Rate, RouteBy, within};
use crate::error::Error;
use crate::outcome::BoxError;

/// The version of [`Tenants::by_topic`], outside the range of versions that users can choose.
pub(super) const BY_TOPIC: u64 = 1 << u32::BITS;

/// The settings of [`tenants`](crate::ConsumerBuilder::tenants).
///
/// ```
/// use keylane::{Limits, Rate, Tenants};
///
/// // Keys look like "customer/order".
/// let tenants = Tenants::by(|message| {
///     let key = message.key_bytes();
///     Ok(key.and_then(|key| Some(key.slice(..key.iter().position(|byte| *byte == b'/')?))))
/// })
/// .version(1)
/// .limits(Limits::default().concurrency(4).rate(Rate::per_second(200)));
/// ```
#[derive(Clone)]
pub struct Tenants {
    pub(crate) name: RouteBy,
    pub(crate) version: Option<u64>,
    /// Whether the version changes with the function, without the user's doing.
    pub(crate) is_derived: bool,
    pub(crate) limits: Limits,
    pub(crate) holds_on_try_later: bool,
    pub(crate) mixes_batches: bool,
}

impl Tenants {
    /// Derives the tenant's name from a message. If the function returns `None`, fails or panics,
    /// the message is delivered in key order under the tenant with the empty name.
    ///
    /// It runs where [`route_by`](crate::ConsumerBuilder::route_by) does, and must return the same
    /// name for the same message.
    pub fn by(
        name: impl Fn(&Message) -> Result<Option<Bytes>, BoxError> + Send + Sync + 'static,
    ) -> Self {
        let (name, limits) = (Arc::new(name), Limits::default());
        Self {
            name,
            version: None,
            is_derived: false,
            limits,
            holds_on_try_later: false,
            mixes_batches: false,
        }
    }

    /// Makes each topic a tenant, so that [weights](Limits::weight) set priorities between topics.
    /// A message of RocketMQ's retry topic belongs to its [original
    /// topic](Message::topic).
    pub fn by_topic() -> Self {
        let topic = |message: &Message| {
            let of_queue = message.queue().topic();
            Ok(Some(match message.topic() {
                topic if topic == of_queue => Bytes::from_static(of_queue.as_bytes()),
                original => Bytes::copy_from_slice(original.as_bytes()),
            }))
        };
        Self { version: Some(BY_TOPIC), is_derived: true, ..Self::by(topic) }
    }

    /// Declares the version of the tenant function, which lets commit metadata list whole tenants.
    /// The consumer can then read past one tenant's backlog by more than `span_max`, and a restart
    /// does not repeat the other tenants' messages. Default: none.
    ///
    /// Before a queue's next owner relies on such a list, it reads the listed messages once to check
    /// that they still have the same tenants. A new version discards the list without that check.
    #[must_use]
    pub fn version(mut self, version: u32) -> Self {
        self.version = Some(version.into());
        self.is_derived = false;
        self
    }

    /// Like [`version`](Self::version), for a version that is computed from what the function does,
    /// so that a list needs no check. For `keylane-service`; not a stable API.
    #[doc(hidden)]
    #[must_use]
    pub fn derived_version(self, version: u32) -> Self {
        Self { is_derived: true, ..self.version(version) }
    }

    /// Sets the limits of every tenant. A [`Rule`](crate::Rule) can override them for one tenant.
    #[must_use]
    pub fn limits(mut self, limits: Limits) -> Self {
        self.limits = limits;
        self
    }

    /// Sets whether [`Outcome::TryLater`](crate::Outcome::TryLater) holds all of the tenant's keys
    /// for its delay, as HTTP's `Retry-After` requires. Default: `false`.
    #[must_use]
    pub fn hold_on_try_later(mut self, holds: bool) -> Self {
        self.holds_on_try_later = holds;
        self
    }

    /// Lets a batch have messages of several tenants. Default: `false`, so many small tenants mean
    /// small batches. It has no effect on listeners of single messages and on orderly listeners.
    ///
    /// Each tenant's usage includes its share of the call's time, and its limits still apply. A
    /// tenant that fails or is slow gets batches of its own until it has recovered. If a mixed
    /// batch fails as a whole, that failure counts for no tenant's circuit breaker. The batch is
    /// split like any other: it is retried in smaller batches, or one by one if it has at most 32
    /// messages.
    #[must_use]
    pub fn mix_batches(mut self, mixes: bool) -> Self {
        self.mixes_batches = mixes;
        self
    }
}

impl super::Config {
    /// Rejects a policy that gives messages up only by `attempts_max`. A tenant's open breaker
    /// suspends that limit, so a tenant whose last messages are poison would hold back the commit.
    pub(super) fn check_tenants(&self) -> Result<(), Error> {
        let Some(tenants) = &self.tenants else { return Ok(()) };
        tenants.limits.check()?;
        let inherited = Some(self.flow.breaker().unwrap_or_default());
        let breaker = tenants.limits.circuit_breaker.unwrap_or(inherited);
        let can_stay_open = breaker.is_some_and(|breaker| breaker.open_time_max.is_none());
        let can_block = |policy: &FailurePolicy| {
            can_stay_open && policy.gives_up() && policy.give_up_after.is_none()
        };
        let mut routes = self.independent_topics.iter();
        let (value, whose) =
            match routes.find(|route| can_block(route.failure.as_ref().unwrap_or(&self.failure))) {
                Some(route) => {
                    (format!("not set, with attempts_max for the route {:?}", route.name), "route")
                }
                None if !self.has_independent_topics() && can_block(&self.failure) => {
                    ("not set, with tenants and attempts_max".to_owned(), "tenant")
                }
                None => return Ok(()),
            };
        let allowed = format!(
            "a duration, because attempts do not count while a {whose}'s circuit breaker is open"
        );
        Err(Error::config("failure.give_up_after", value, allowed))
    }
}

impl fmt::Debug for Tenants {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Tenants").field("limits", &self.limits).finish_non_exhaustive()
    }
}

/// The limits of a tenant in one consumer. A rule inherits what it does not set from
/// [`Tenants::limits`], and passing `None` removes an inherited limit.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub struct Limits {
    pub(crate) weight: Option<u32>,
    pub(crate) concurrency: Option<Option<usize>>,
    pub(crate) rate: Option<Option<Rate>>,
    pub(crate) circuit_breaker: Option<Option<CircuitBreaker>>,
}

impl Limits {
    /// Sets the tenant's share of listener time while tenants compete. Default: 1; 1 to 1,000.
    ///
    /// A heavier tenant may also occupy more of the workers, so keep weights small.
    #[must_use]
    pub fn weight(mut self, weight: u32) -> Self {
        self.weight = Some(weight);
        self
    }

    /// Limits the tenant's concurrent calls, including open tickets. Default: none; at least 1.
    #[must_use]
    pub fn concurrency(mut self, calls: impl Into<Option<usize>>) -> Self {
        self.concurrency = Some(calls.into());
        self
    }

    /// Limits the rate of the tenant's messages. Default: none.
    #[must_use]
    pub fn rate(mut self, rate: impl Into<Option<Rate>>) -> Self {
        self.rate = Some(rate.into());
        self
    }

    /// Sets the tenant's own circuit breaker, which suspends its calls and its failure policy while
    /// none of its calls succeed. Default: the settings of the consumer's breaker if it has one,
    /// and otherwise the default breaker settings.
    #[must_use]
    pub fn circuit_breaker(mut self, breaker: impl Into<Option<CircuitBreaker>>) -> Self {
        self.circuit_breaker = Some(breaker.into());
        self
    }

    /// Returns these limits, with unset values taken from `defaults`.
    pub(crate) fn or(self, defaults: Self) -> Self {
        Self {
            weight: self.weight.or(defaults.weight),
            concurrency: self.concurrency.or(defaults.concurrency),
            rate: self.rate.or(defaults.rate),
            circuit_breaker: self.circuit_breaker.or(defaults.circuit_breaker),
        }
    }

    pub(crate) fn check(self) -> Result<(), Error> {
        within("limits.weight", self.weight.unwrap_or(1), 1, 1_000)?;
        within("limits.concurrency", self.concurrency.flatten().unwrap_or(1), 1, usize::MAX)?;
        let check_rate = |it: Rate| it.check("limits.rate.per_second", "limits.rate.burst");
        self.rate.flatten().map_or(Ok(()), check_rate)?;
        self.circuit_breaker.flatten().map_or(Ok(()), CircuitBreaker::check)
    }
}
