//! Changes the limits of a running consumer.

use std::time::Duration;

use bytes::Bytes;

use super::Consumer;
use crate::config::{Limits, Rate, Rule};
use crate::control::{CallUsage, TenantUsage};
use crate::error::Error;

/// # Limits and rules
///
/// These can be changed at run time. The methods do not block.
impl Consumer {
    /// Sets or removes the [concurrency limit](crate::ConsumerBuilder::concurrency_limit). A lower
    /// limit takes effect as running calls end. With adaptive concurrency it is the upper bound.
    ///
    /// Blocking calls and tickets that began while no limit, hold, rule, timeout or breaker applied
    /// do not count against it.
    ///
    /// # Errors
    ///
    /// [`Error::is_config`] if the value is out of range. Nothing changes.
    pub fn set_concurrency_limit(&self, calls: Option<usize>) -> Result<(), Error> {
        let flow = &self.threads.flow;
        calls.map_or(Ok(()), |calls| flow.ceiling.check(calls))?;
        flow.set_concurrency_limit(calls, self.threads.shared.clock.now());
        Ok(())
    }

    /// Returns the highest concurrency limit that the consumer accepts, which is its `open_max` or
    /// `shards`.
    #[doc(hidden)]
    pub fn concurrency_max(&self) -> usize {
        self.threads.flow.ceiling.calls
    }

    /// Sets or removes the consumer's [rate limit](crate::ConsumerBuilder::rate_limit).
    ///
    /// # Errors
    ///
    /// Same as [`set_concurrency_limit`](Self::set_concurrency_limit).
    pub fn set_rate_limit(&self, rate: Option<Rate>) -> Result<(), Error> {
        rate.map_or(Ok(()), Rate::check_for_consumer)?;
        self.threads.flow.set_rate_limit(rate, self.threads.shared.clock.now());
        Ok(())
    }

    /// Sets or removes the [rate limit per key](crate::ConsumerBuilder::key_rate_limit). It also
    /// applies to keys that are already throttled.
    ///
    /// # Errors
    ///
    /// Same as [`set_concurrency_limit`](Self::set_concurrency_limit).
    pub fn set_key_rate_limit(&self, rate: Option<Rate>) -> Result<(), Error> {
        rate.map_or(Ok(()), Rate::check_for_key)?;
        self.threads.flow.set_key_rate_limit(rate, self.threads.shared.clock.now());
        Ok(())
    }

    /// Replaces the caps on tenants' rates. `named` gives the caps of specific tenants, and
    /// `others` applies to all other tenants. A tenant's own rate limit applies if it is lower.
    /// Unlike a rule, a cap emits no event. So caps suit values that change often, such as this
    /// consumer's share of a group-wide limit.
    ///
    /// # Errors
    ///
    /// [`Error::is_config`] if a rate is out of range or the consumer has no tenants. Nothing
    /// changes.
    #[doc(hidden)]
    pub fn cap_tenant_rates(
        &self,
        named: impl IntoIterator<Item = (Bytes, Rate)>,
        others: Option<Rate>,
    ) -> Result<(), Error> {
        let named: ahash::HashMap<_, _> = named.into_iter().collect();
        named.values().chain(&others).try_for_each(|it| Limits::default().rate(*it).check())?;
        let no_tenants = || Error::config("tenants", "capped", "a consumer with tenants");
        let table = self.threads.flow.tenants.as_ref().ok_or_else(no_tenants)?;
        table.set_caps(named, others, self.threads.shared.clock.now());
        Ok(())
    }

    /// Returns the tenants that are waiting, are held, or have had a call since this method was
    /// last called.
    #[doc(hidden)]
    pub fn take_tenant_usage(&self) -> Vec<TenantUsage> {
        let table = self.threads.flow.tenants.as_ref();
        table.map(|table| table.take_usage(self.threads.shared.clock.now())).unwrap_or_default()
    }

    /// Caps the concurrent calls of an independent topic whose limit is exact, or else of the whole
    /// consumer. Lower limits still apply. Returns the calls that are running, which can be more.
    /// For `keylane-service`; not a stable API.
    #[doc(hidden)]
    pub fn cap_calls(&self, topic: Option<&str>, calls: usize) -> usize {
        let flow = &self.threads.flow;
        let now = self.threads.shared.clock.now();
        match topic.zip(flow.tenants.as_ref()) {
            Some((topic, table)) => table.cap_calls(topic, calls, now),
            None => flow.cap_calls(calls, now),
        }
    }

    /// Returns the use of a [cap](Self::cap_calls) since this method was last called for it.
    #[doc(hidden)]
    pub fn take_call_usage(&self, topic: Option<&str>) -> CallUsage {
        let flow = &self.threads.flow;
        match topic.zip(flow.tenants.as_ref()) {
            Some((topic, table)) => table.take_call_usage(topic, self.threads.shared.clock.now()),
            None => flow.permits.take_usage(),
        }
    }

    /// Returns a topic's successful messages and failed attempts. Successes are counted only with a
    /// circuit breaker or a dead-letter budget. For `keylane-service`; not a stable API.
    #[doc(hidden)]
    pub fn topic_results(&self, topic: &str) -> (u64, u64) {
        let topic = self.threads.flow.topics.get(topic);
        (topic.successes(), topic.failures())
    }

    /// Returns whether [`hide_keys`](crate::ConsumerBuilder::hide_keys) is set.
    #[doc(hidden)]
    pub fn hides_keys(&self) -> bool {
        self.threads.config.hide_keys
    }

    /// Replaces all [rules](Rule), and emits [`Event::RulesChanged`](crate::Event::RulesChanged).
    ///
    /// A rule takes effect for each key when its running call ends. Rules belong to this consumer
    /// and are not stored: give them to every member of the group, and to
    /// [the builder](crate::ConsumerBuilder::rules) after a restart.
    ///
    /// # Errors
    ///
    /// [`Error::is_config`] if a rule is invalid, or needs tenants or a dead-letter sink that the
    /// consumer lacks. Nothing changes.
    pub fn set_rules(&self, rules: impl IntoIterator<Item = Rule>) -> Result<(), Error> {
        let rules: Vec<_> = rules.into_iter().collect();
        Rule::check_all(&rules, &self.threads.config, self.threads.shared.has_sink)?;
        self.threads.flow.set_rules(rules, self.threads.shared.clock.now());
        Ok(())
    }

    /// Counts the fetched, unfinished messages that a rule would cover, without applying it.
    ///
    /// Messages that have not reached their shard yet are left out, and the number of spilled ones
    /// is an estimate. Unlike the other methods here, it waits for one step of the source thread.
    ///
    /// # Errors
    ///
    /// [`Error::is_config`] if the rule is invalid for this consumer.
    pub fn count_matches(&self, rule: &Rule) -> Result<u64, Error> {
        let rules = std::slice::from_ref(rule);
        Rule::check_all(rules, &self.threads.config, self.threads.shared.has_sink)?;
        Ok(self.threads.source_loop.lock().count_matches(rule) as u64)
    }

    /// Returns the rules that are in force.
    pub fn rules(&self) -> Vec<Rule> {
        self.threads.flow.rules().all().to_vec()
    }

    /// Holds back new calls for the given `delay`, at most a day. The hold applies to the given
    /// tenant, or to all calls if `tenant` is `None`.
    /// [`Outcome::HoldTenant`](crate::Outcome::HoldTenant) and [`HoldAll`](crate::Outcome::HoldAll)
    /// have the same effect. An existing longer hold stays in force.
    ///
    /// # Errors
    ///
    /// [`Error::is_config`] if it names a tenant and the consumer has none.
    pub fn hold(&self, tenant: Option<&[u8]>, delay: Duration) -> Result<(), Error> {
        let flow = &self.threads.flow;
        let now = self.threads.shared.clock.now();
        match (tenant, &flow.tenants) {
            (None, _) => flow.hold_all(delay, now),
            (Some(name), Some(table)) => table.hold(&table.named(name), delay, now),
            (Some(_), None) => {
                return Err(Error::config("hold", "a tenant", "a consumer with tenants"));
            }
        }
        Ok(())
    }

    /// Ends the [hold](Self::hold) of this tenant, or every hold if `tenant` is `None`. Returns how
    /// many holds it has ended.
    pub fn release_holds(&self, tenant: Option<&[u8]>) -> usize {
        let now = self.threads.shared.clock.now();
        self.threads.flow.release_holds(tenant, now)
    }
}
