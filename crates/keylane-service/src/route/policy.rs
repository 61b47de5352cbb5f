//! A route's own timeout, failure policy and limits.

use std::num::NonZeroU32;
use std::time::Duration;

use keylane::{ConsumerBuilder, FailureOptions, FailurePolicy, IndependentTopic, Rate};

use crate::error::in_settings;
use crate::settings::Time;
use crate::{Error, Settings};

/// What the program has set. `None` stands for the service's setting.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Defaults {
    pub(super) call_timeout: Option<Duration>,
    pub(super) failure: Option<FailurePolicy>,
    pub(super) rate_limit: Option<Rate>,
}

/// The program's values, with the route's settings applied.
pub(super) struct Policy {
    values: Defaults,
    failure: Option<FailureOptions>,
    group_concurrency: Option<NonZeroU32>,
}

impl Policy {
    /// Reads the settings in the route's `table`.
    pub(super) fn read(own: Defaults, table: &str, settings: &Settings) -> Result<Self, Error> {
        let name = |setting: &str| format!("{table}.{setting}");
        let is_on = |setting: &str| !settings.is_off(&name(setting));
        let call_timeout = settings.get(&name("call_timeout"))?.map(|Time(time)| time);
        let rate_limit = settings.get(&name("rate_limit"))?;
        let values = Defaults {
            call_timeout: call_timeout.or(own.call_timeout.filter(|_| is_on("call_timeout"))),
            failure: own.failure.filter(|_| is_on("failure")),
            rate_limit: rate_limit.or(own.rate_limit.filter(|_| is_on("rate_limit"))),
        };
        let failure = settings.get(&name("failure"))?;
        Ok(Self { values, failure, group_concurrency: settings.get(&name("group_concurrency"))? })
    }

    pub(super) fn group_concurrency(&self) -> Option<NonZeroU32> {
        self.group_concurrency
    }

    /// Adds the policy to the route's `topic`. The builder has the service's failure policy.
    pub(super) fn apply(
        &self,
        topic: &IndependentTopic,
        builder: &ConsumerBuilder,
        has_sink: bool,
    ) -> Result<IndependentTopic, Error> {
        let Defaults { call_timeout, failure, rate_limit } = self.values;
        let failure = FailureOptions::for_topic(self.failure.clone(), failure, builder);
        let topic = IndependentTopic { call_timeout, failure, rate_limit, ..topic.clone() };
        let invalid = |error| format!("the route {:?}: {}", topic.name, in_settings(&error));
        topic.check(has_sink).map_err(|error| Error::settings(invalid(error)))?;
        Ok(topic)
    }
}
