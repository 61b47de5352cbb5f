//! The options of a simulated consumer. They are read from the files that define the defaults of
//! the service and the forwarder.

use std::sync::Arc;
use std::time::Duration;

use keylane_source::Message;

use super::scenario::{Product, Scenario};
use super::world::UNDECODABLE;
use crate::config::{Adaptive, CircuitBreaker, Config, CrashIsolation, DeadLetterBudget, Tenants};
use crate::sim::random::Random;

#[path = "../../../keylane-cli/src/bin/keylane/forward/defaults.rs"]
mod forwarder;
#[path = "../../../keylane-service/src/defaults.rs"]
mod service;

pub(super) struct Options {
    pub(super) config: Config,
    pub(super) open_max: Option<usize>,
}

impl Options {
    pub(super) fn of(scenario: &Scenario, seed: u64) -> Self {
        let hasher = move |key: &[u8]| {
            key.iter().fold(seed, |hash, byte| Random::new(hash ^ u64::from(*byte)).number())
        };
        let config = Config { hasher: Some(Arc::new(hasher)), seed, ..Config::default() };
        let mut options = Self { config, open_max: None };
        for (name, value) in service::ALWAYS.iter().chain(service::WITH_SINK) {
            options.set(name, value);
        }
        if scenario.product == Product::Forwarder {
            forwarder::settings().iter().for_each(|(name, value)| options.set(name, value));
        }
        let config = &mut options.config;
        config.failure.give_up_after = scenario.give_up_after.or(config.failure.give_up_after);
        if scenario.has_decodable {
            config.decodable = Some(Arc::new(|message| message.payload() != Some(UNDECODABLE)));
        }
        if scenario.has_route_by {
            config.route_by = Some(Arc::new(|message| match message.payload() {
                Some(UNDECODABLE) => Err("no such field".into()),
                _ => Ok(message.key_bytes().cloned()),
            }));
        }
        if scenario.tenants > 0 {
            let tenant = |message: &Message| Ok(message.key_bytes().map(|key| key.slice(..4)));
            config.tenants =
                Some(Tenants::by(tenant).version(1).mix_batches(scenario.mixes_batches));
        }
        if let Some(change) = scenario.options {
            change(config);
        }
        options
    }

    /// Applies one default setting. Panics on an unknown one, so that a new default cannot be
    /// missed.
    fn set(&mut self, name: &str, value: &str) {
        let config = &mut self.config;
        match (name, value) {
            ("adaptive_concurrency", "true") => config.flow.adaptive = Some(Adaptive::default()),
            ("call_timeout", time) => config.flow.call_timeout = Some(duration(time)),
            ("circuit_breaker", "true") => {
                config.flow.circuit_breaker = Some(CircuitBreaker::default())
            }
            ("dead_letter_budget", "true") => {
                config.flow.dead_letter_budget = Some(DeadLetterBudget::default());
            }
            ("failure.give_up_after", time) => config.failure.give_up_after = Some(duration(time)),
            ("isolate_crashes", "true") => config.isolate_crashes = Some(CrashIsolation::default()),
            ("open_max", number) => self.open_max = Some(number.parse().expect("a number")),
            _ => panic!("teach {} the default {name} = {value}", file!()),
        }
    }
}

fn duration(text: &str) -> Duration {
    let (number, unit) = text.split_at(text.len() - 1);
    let seconds = match unit {
        "s" => 1,
        "m" => 60,
        "h" => 3_600,
        _ => panic!("the unit of {text} is unknown"),
    };
    Duration::from_secs(seconds * number.parse::<u64>().expect("a number"))
}
