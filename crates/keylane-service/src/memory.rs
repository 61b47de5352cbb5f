//! Lowers the default budgets until they fit the process's memory limit.

use std::path::Path;

use log::Level;

use crate::{Error, Settings};

mod cgroup;

const MIB: u64 = 1 << 20;
/// The estimated memory for code, stacks, connections and tables.
const BASE: u64 = 32 * MIB;
/// A default budget is reduced in steps of 1/`STEPS` of its value, and never to less than one step.
const STEPS: u64 = 16;

/// A setting that bounds memory.
#[derive(Debug, Clone, Copy)]
struct Budget {
    name: &'static str,
    default: u64,
    /// The worst-case memory use in bytes per unit of the setting.
    weight: u64,
    explicit: Option<u64>,
}

const IN_FLIGHT: Budget =
    Budget { name: "in_flight_bytes_max", default: 64 * MIB, weight: 2, explicit: None };

impl Budget {
    fn value(&self, steps: u64) -> u64 {
        self.explicit.unwrap_or(self.default / STEPS * steps)
    }
}

/// The memory limit, and the budgets that share it.
#[derive(Debug, Clone, Default)]
pub(crate) struct Budgets {
    limit: Option<u64>,
    all: Vec<Budget>,
}

impl Budgets {
    pub(crate) fn read(settings: &mut Settings) -> Result<Self, Error> {
        let limit = match settings.take("memory_limit")? {
            Some(..MIB) => {
                return Err(settings.invalid("memory_limit", "expected a size such as 512MiB"));
            }
            None if !settings.is_off("memory_limit") => cgroup::limit(Path::new("/")),
            limit => limit,
        };
        // Ignore an invalid value here: it is reported when the engine's options are read.
        let explicit = settings.get(IN_FLIGHT.name).ok().flatten();
        Ok(Self { limit, all: vec![Budget { explicit, ..IN_FLIGHT }] })
    }

    /// Adds the budgets of Kafka's client, given the user's properties. Returns the properties
    /// whose defaults must be lowered, with their new values.
    #[cfg(feature = "kafka")]
    pub(crate) fn fit_kafka<'a>(
        &mut self,
        properties: impl Iterator<Item = (&'a str, &'a str)>,
    ) -> Vec<(&'static str, String)> {
        let budget = |name, default, weight| Budget { name, default, weight, explicit: None };
        let mut queued = budget("queued.max.messages.kbytes", 16_384, 6 * 1_024);
        // This setting has a large weight because a fetch response is decompressed as a whole, and
        // can hold at least the configured number of compressed bytes for one partition.
        let mut fetch = budget("max.partition.fetch.bytes", MIB, 50);
        // Each broker can have one fetch response in flight. The default of 0 stands for a size
        // that is derived from `queued.max.messages.kbytes`.
        let mut response = budget("fetch.max.bytes", 0, 3);
        for (name, value) in properties {
            let budget = match name {
                _ if name == queued.name => &mut queued,
                _ if name == fetch.name || name == "fetch.message.max.bytes" => &mut fetch,
                _ if name == response.name => &mut response,
                _ => continue,
            };
            budget.explicit = Some(value.parse().unwrap_or(budget.default));
        }
        // Unless the user sets a large fetch size per partition, the source limits a response to
        // 1/16 of `queued.max.messages.kbytes`. The response's memory is then charged to that
        // budget.
        let large_part = (fetch.explicit >= Some(MIB)).then_some(fetch);
        if large_part.is_none() {
            queued.weight += fetch.weight * 1_024 / 16;
        }
        self.all.push(queued);
        self.all.extend(large_part);
        self.all.extend(response.explicit.map(|_| response));
        let lowered = self.lowered().filter(|(name, _)| *name != IN_FLIGHT.name);
        lowered.map(|(name, value)| (name, value.to_string())).collect()
    }

    /// Lowers the default of `in_flight_bytes_max` if necessary, and logs the result. The source's
    /// budgets must have been added first.
    pub(crate) fn fit_engine(&self, settings: &mut Settings) {
        if let Some((name, bytes)) = self.lowered().find(|(name, _)| *name == IN_FLIGHT.name) {
            settings.built_in(name, bytes);
        }
        if let Some((level, text)) = self.describe() {
            log::log!(level, "{text}");
        }
    }

    fn need(&self, steps: u64) -> u64 {
        let each = self.all.iter().map(|it| it.value(steps).saturating_mul(it.weight));
        each.fold(BASE, u64::saturating_add)
    }

    /// Returns the largest `n` for which `n`/`STEPS` of the default budgets fits the memory limit.
    /// A quarter of the limit is left for the handler and the allocator.
    fn steps(&self) -> u64 {
        let fits = |steps: &u64| self.limit.is_none_or(|limit| self.need(*steps) <= limit / 4 * 3);
        (1..=STEPS).rev().find(fits).unwrap_or(1)
    }

    fn lowered(&self) -> impl Iterator<Item = (&'static str, u64)> {
        let steps = self.steps();
        let defaults = self.all.iter().filter(move |it| it.explicit.is_none() && steps < STEPS);
        defaults.map(move |it| (it.name, it.value(steps)))
    }

    fn describe(&self) -> Option<(Level, String)> {
        let (limit, steps) = (self.limit?, self.steps());
        let show = |it: &Budget| {
            let origin = match it.explicit {
                Some(_) => "set",
                None if steps < STEPS => "lowered",
                None => "default",
            };
            format!("{}={} ({origin})", it.name, it.value(steps))
        };
        let text = format!(
            "memory limit {} MiB: the consumer can take about {} MiB with {}",
            limit / MIB,
            self.need(steps).div_ceil(MIB),
            Vec::from_iter(self.all.iter().map(show)).join(", ")
        );
        let advice = "; a backlog may exceed the limit, so raise it or lower these settings";
        let fits = self.need(steps) <= limit;
        Some(if fits { (Level::Info, text) } else { (Level::Warn, text + advice) })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn limited(limit: &str) -> Settings {
        Settings::new().set("memory_limit", limit, "test")
    }

    /// The engine's budget in MiB unless it keeps its default, and the level of the log line.
    fn fitted(mut settings: Settings) -> (Option<u64>, Option<Level>) {
        let budgets = Budgets::read(&mut settings).unwrap();
        budgets.fit_engine(&mut settings);
        let bytes: Option<u64> = settings.get(IN_FLIGHT.name).unwrap();
        (bytes.map(|it| it / MIB), budgets.describe().map(|it| it.0))
    }

    #[test]
    fn only_defaults_shrink_and_what_cannot_fit_is_a_warning() {
        assert_eq!(fitted(limited("false")), (None, None));
        assert_eq!(fitted(limited("8GiB")), (None, Some(Level::Info)));
        assert_eq!(fitted(limited("128MiB")), (Some(32), Some(Level::Info)));
        assert_eq!(fitted(limited("16MiB")), (Some(4), Some(Level::Warn)));
        let explicit = limited("128MiB").set_default(IN_FLIGHT.name, "1GiB");
        assert_eq!(fitted(explicit), (Some(1_024), Some(Level::Warn)));
        for invalid in ["512", "much"] {
            let error = Budgets::read(&mut limited(invalid)).unwrap_err().to_string();
            assert!(error.contains("memory_limit"), "{error}");
        }
    }

    #[cfg(feature = "kafka")]
    #[test]
    fn kafka_shares_the_limit_and_keeps_explicit_properties() {
        let lowered = |limit, set: Option<(&str, &str)>| {
            let all = Budgets::read(&mut limited(limit)).unwrap().fit_kafka(set.into_iter());
            Vec::from_iter(all.iter().map(|(name, value)| format!("{name}={value}"))).join(" ")
        };
        assert_eq!(lowered("512MiB", None), "");
        assert_eq!(lowered("256MiB", None), "queued.max.messages.kbytes=9216");
        let alias = Some(("fetch.message.max.bytes", "2097152"));
        assert_eq!(lowered("256MiB", alias), "queued.max.messages.kbytes=4096");
    }

    #[cfg(feature = "kafka")]
    #[test]
    fn a_response_size_that_cannot_fit_is_a_warning() {
        for (bytes, expected) in [("4000000", Level::Info), ("200000000", Level::Warn)] {
            let mut budgets = Budgets::read(&mut limited("512MiB")).unwrap();
            budgets.fit_kafka([("fetch.max.bytes", bytes)].into_iter());
            let (level, text) = budgets.describe().unwrap();
            assert_eq!(level, expected);
            assert!(text.contains(&format!("fetch.max.bytes={bytes} (set)")), "{text}");
        }
    }
}
