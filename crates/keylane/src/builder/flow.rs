//! The builder's flow-control options.

use std::time::Duration;

use super::ConsumerBuilder;
use super::protections::Choice;
use crate::config::{
    Adaptive, CircuitBreaker, DeadLetterBudget, IndependentTopic, Rate, Rule, Tenants,
};

/// # Flow control
///
/// These options apply to every mode and kind of listener.
///
/// The limits can also be set on the running [`Consumer`](crate::Consumer).
/// While a consumer-wide limit is reached, each call takes a lock that all shards share.
impl ConsumerBuilder {
    /// Sets how long a call, including its ticket, may take; 1 ms to 24 h.
    ///
    /// A future that takes longer is dropped, which is a failed attempt. A blocking call or a
    /// ticket sees [`CancelReason::TimedOut`](crate::CancelReason::TimedOut), but blocks its key
    /// until it ends, and its result counts as usual. See also
    /// [`expire_tickets`](Self::expire_tickets).
    ///
    /// ```
    /// # use keylane::*;
    /// # let builder = Consumer::builder(keylane_testkit::script::Script::new().source());
    /// # use std::time::Duration;
    /// let builder = builder.call_timeout(Duration::from_secs(30));
    /// ```
    #[doc(alias("deadline", "timeout"))]
    pub fn call_timeout(mut self, timeout: Duration) -> Self {
        self.config.flow.call_timeout = Some(timeout);
        self
    }

    /// Fails a ticket that is still open at [`call_timeout`](Self::call_timeout), and ignores its
    /// later result. Default: `false`, so the ticket blocks its key until it is settled.
    ///
    /// Use it if a client library can lose its callback. The work behind an expired ticket is not
    /// stopped, so it can overlap with the retry and with later messages of its key.
    pub fn expire_tickets(mut self, enable: bool) -> Self {
        self.config.flow.expire_tickets = enable;
        self
    }

    /// Limits concurrent calls, including open tickets; 1 up to [`shards`](Self::shards), or up to
    /// [`open_max`](crate::listen::Async::open_max) for an async listener.
    ///
    /// ```
    /// # use keylane::*;
    /// # let builder = Consumer::builder(keylane_testkit::script::Script::new().source());
    /// let builder = builder.shards(64).concurrency_limit(8); // It can rise to 64 at run time.
    /// ```
    #[doc(alias = "max_concurrency", alias = "bulkhead")]
    pub fn concurrency_limit(mut self, calls: usize) -> Self {
        self.config.flow.concurrency_limit = Some(calls);
        self
    }

    /// Limits the rate at which this consumer delivers messages. A batch has at most half of the
    /// burst size, rounded up.
    ///
    /// ```
    /// # use keylane::*;
    /// # let builder = Consumer::builder(keylane_testkit::script::Script::new().source());
    /// let builder = builder.rate_limit(Rate::per_second(100.0));
    /// ```
    #[doc(alias = "throttle")]
    pub fn rate_limit(mut self, rate: Rate) -> Self {
        self.config.flow.rate_limit = Some(rate);
        self
    }

    /// Limits the rate of each routing key, or of each message key in a mode without routing keys.
    /// A throttled key occupies no thread and no permit; in queue-locked mode it blocks its queue.
    pub fn key_rate_limit(mut self, rate: Rate) -> Self {
        self.config.flow.key_rate_limit = Some(rate);
        self
    }

    /// Sets the [circuit breaker](CircuitBreaker), which suspends the failure policy during a
    /// downstream outage, or turns it off with `None`. Default: on if the
    /// [failure policy](Self::failure) dead-letters or skips messages.
    /// [Adaptive concurrency](Self::adaptive_concurrency) always has one.
    ///
    /// ```
    /// # use keylane::*;
    /// # let builder = Consumer::builder(keylane_testkit::script::Script::new().source());
    /// let builder = builder.circuit_breaker(CircuitBreaker::default().failures(50));
    /// ```
    pub fn circuit_breaker(mut self, breaker: impl Into<Option<CircuitBreaker>>) -> Self {
        self.protections.breaker = Choice::Set(breaker.into());
        self
    }

    /// Sets how many messages may be dead-lettered or skipped, in proportion to recent successes,
    /// or turns that limit off with `None`. Messages beyond this budget are retried, and health
    /// reports them. Default: on if there is a sink, or the [failure policy](Self::failure) skips
    /// messages.
    ///
    /// This protects healthy messages in a partial outage, which the circuit breaker does not see.
    /// It does not apply to the listener's own `DeadLetter` and `Skip`, to an operator's actions,
    /// or to [`Exhausted::Stop`](crate::Exhausted::Stop).
    pub fn dead_letter_budget(mut self, budget: impl Into<Option<DeadLetterBudget>>) -> Self {
        self.protections.budget = Choice::Set(budget.into());
        self
    }

    /// Limits retries for a key whose messages keep failing. Once this many consecutive messages of
    /// a key were dead-lettered or exhausted their retries, each further message gets only one
    /// attempt. That lasts until a message of the key succeeds. At least 1; requires a failure
    /// policy that limits retries.
    pub fn dead_key_after(mut self, messages: u32) -> Self {
        self.config.flow.dead_key_after = Some(messages);
        self
    }

    /// Lets the concurrency limit follow the capacity of the downstream service, up to
    /// [`concurrency_limit`](Self::concurrency_limit) or its ceiling. Also enables the default
    /// [circuit breaker](CircuitBreaker), unless one is set.
    ///
    /// The limit doubles while messages are waiting, and is kept lower only if a lower limit
    /// reduces latency or refusals. While there is a backlog, the consumer tests this by lowering
    /// the limit briefly, at most once every 16 s. Consumers that share a service need clocks that
    /// agree within about 100 ms.
    pub fn adaptive_concurrency(mut self, adaptive: Adaptive) -> Self {
        self.config.flow.adaptive = Some(adaptive);
        self
    }

    /// Isolates groups of keys, such as customers or endpoints, from each other. Needs the default
    /// mode.
    ///
    /// Tenants share the workers by listener time, and each has its own [limits](crate::Limits) and
    /// circuit breaker. A batch has messages of one tenant, unless you
    /// [mix batches](Tenants::mix_batches). A key keeps its order even if its messages name several
    /// tenants.
    ///
    /// Fairness applies only to fetched messages, so the consumer reads past a tenant's backlog:
    /// into memory up to about half of `in_flight_bytes_max`, and further with `spill`. Very short
    /// calls may be served in order of arrival, unless a rule gives a tenant a weight, or there is
    /// a limit for every tenant or for the consumer.
    #[doc(alias = "fairness", alias = "priority", alias = "noisy_neighbor")]
    pub fn tenants(mut self, tenants: Tenants) -> Self {
        self.config.tenants = Some(tenants);
        self
    }

    /// Declares that these topics have downstream services of their own. It needs
    /// [`Tenants::by_topic`]. For `keylane-service`; not a stable API.
    #[doc(hidden)]
    pub fn independent_topics(mut self, topics: Vec<IndependentTopic>) -> Self {
        self.config.independent_topics = topics;
        self
    }

    /// Sets the initial rules, which apply from the first call.
    /// [`Consumer::set_rules`](crate::Consumer::set_rules) replaces them.
    pub fn rules(mut self, rules: impl IntoIterator<Item = Rule>) -> Self {
        self.config.rules = rules.into_iter().collect();
        self
    }
}
