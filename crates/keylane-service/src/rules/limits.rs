//! The consumer's limits that can change while it runs.

use std::collections::BTreeMap;

use keylane::{Consumer, ConsumerBuilder, Rate};

use crate::protocol::{Limit, LimitValue, RateSpec};
use crate::{Error, Settings};

impl Limit {
    fn set(self, consumer: &Consumer) -> Result<(), keylane::Error> {
        match self {
            Self::Concurrency(calls) => consumer.set_concurrency_limit(calls),
            Self::Rate(rate) => consumer.set_rate_limit(rate.map(Rate::from)),
            Self::KeyRate(rate) => consumer.set_key_rate_limit(rate.map(Rate::from)),
        }
    }
}

/// The limits that one layer sets or removes.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub(crate) struct Limits([Option<Limit>; 3]);

impl Limits {
    const NONE: [Limit; 3] = [Limit::Concurrency(None), Limit::Rate(None), Limit::KeyRate(None)];

    /// Reads and consumes the limit settings whose names start with `table`.
    pub(crate) fn read(settings: &mut Settings, table: &str) -> Result<Self, Error> {
        let names = ["concurrency_limit", "rate_limit", "key_rate_limit"];
        let names = names.map(|name| format!("{table}{name}"));
        let limits = [
            Limit::Concurrency(settings.take(&names[0])?),
            Limit::Rate(settings.take(&names[1])?),
            Limit::KeyRate(settings.take(&names[2])?),
        ];
        let is_set = |name: &str| settings.is_off(name) || settings.layer(name).is_some();
        Ok(Self(std::array::from_fn(|slot| is_set(&names[slot]).then_some(limits[slot]))))
    }

    pub(crate) fn set(&mut self, limit: Limit) {
        *self.slot(limit) = Some(limit);
    }

    pub(super) fn slot(&mut self, limit: Limit) -> &mut Option<Limit> {
        &mut self.0[match limit {
            Limit::Concurrency(_) => 0,
            Limit::Rate(_) => 1,
            Limit::KeyRate(_) => 2,
        }]
    }

    /// Overlays this layer on `lower`, which supplies the limits that this layer does not set.
    pub(super) fn over(self, lower: Self) -> Self {
        Self(std::array::from_fn(|slot| self.0[slot].or(lower.0[slot])))
    }

    /// Removes each limit that differs between `old` and `new`.
    pub(super) fn without_changed(self, old: Self, new: Self) -> Self {
        Self(std::array::from_fn(|slot| self.0[slot].filter(|_| old.0[slot] == new.0[slot])))
    }

    pub(super) fn concurrency(self) -> Option<usize> {
        if let Some(Limit::Concurrency(calls)) = self.0[0] { calls } else { None }
    }

    pub(super) fn rate(self) -> Option<RateSpec> {
        if let Some(Limit::Rate(rate)) = self.0[1] { rate } else { None }
    }

    /// Lowers a concurrency limit that is above `max`.
    pub(super) fn capped(mut self, max: Option<usize>) -> Self {
        if let (Some(calls), Some(max)) = (self.concurrency(), max) {
            self.0[0] = Some(Limit::Concurrency(Some(calls.min(max))));
        }
        self
    }

    /// Returns the limits that this layer sets, by name.
    pub(super) fn by_name(self) -> BTreeMap<String, Option<LimitValue>> {
        self.0.into_iter().flatten().map(|it| (it.name().to_owned(), it.value())).collect()
    }

    pub(crate) fn all(self) -> [Limit; 3] {
        std::array::from_fn(|slot| self.0[slot].unwrap_or(Self::NONE[slot]))
    }

    /// Sets the limits that differ from `current`. An error leaves the consumer at `current`.
    pub(super) fn apply(self, current: Self, consumer: &Consumer) -> Result<(), keylane::Error> {
        let pairs = self.all().into_iter().zip(current.all()).zip(self.0.iter().zip(&current.0));
        let changes: Vec<_> = pairs.filter(|(_, (new, old))| new != old).map(|it| it.0).collect();
        let applied = changes.iter().try_for_each(|(new, _)| new.set(consumer));
        if applied.is_err() {
            changes.iter().for_each(|(_, old)| drop(old.set(consumer)));
        }
        applied
    }

    /// Sets the limits on a builder, and returns those that were set. A builder cannot remove a
    /// limit, so removals are left out.
    pub(super) fn prepare(self, builder: ConsumerBuilder) -> (ConsumerBuilder, Self) {
        let set =
            Self(std::array::from_fn(|slot| self.0[slot].filter(|it| *it != Self::NONE[slot])));
        let builder = set.0.into_iter().flatten().fold(builder, |builder, limit| match limit {
            Limit::Concurrency(Some(calls)) => builder.concurrency_limit(calls),
            Limit::Rate(Some(rate)) => builder.rate_limit(rate.into()),
            Limit::KeyRate(Some(rate)) => builder.key_rate_limit(rate.into()),
            _ => builder,
        });
        (builder, set)
    }
}
