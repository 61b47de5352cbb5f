//! The consumer's builder, with one method per option.

use std::fmt;

use keylane_source::{DeadLetterSink, Source};

use self::protections::Protections;
use crate::config::Config;
#[cfg(doc)]
use crate::{Consumer, Mode};

// Declared first, because rustdoc lists `impl` blocks in the order of their modules.
mod common;

mod flow;
mod keys;
#[cfg(feature = "serde")]
mod options;
mod protections;
mod tuning;

#[cfg(feature = "serde")]
pub use options::{FailureOptions, Options};

/// Configures a [`Consumer`]. [`Consumer::builder`] creates a builder for per-key ordering.
/// [`Consumer::in_mode`] creates a builder for any [`Mode`].
///
/// [`start`](Self::start) checks the options and starts the consumer. Nothing happens before that.
#[must_use]
pub struct ConsumerBuilder {
    source: Box<dyn Source>,
    config: Config,
    sizes: Sizes,
    /// If set, overrides the async listener's own `open_max`.
    open_max: Option<std::num::NonZeroUsize>,
    #[cfg(feature = "signals")]
    stops_on_signal: bool,
    sink: Option<Box<dyn DeadLetterSink>>,
    protections: Protections,
}

/// The options whose defaults depend on the listener or on each other, if they are set.
#[derive(Debug, Clone, Copy, Default)]
struct Sizes {
    shards: Option<usize>,
    batch_max: Option<usize>,
    channel_capacity: Option<usize>,
}

impl Sizes {
    /// Writes these options, or their defaults, to `config`. `factory` is `None` while the listener
    /// is unknown.
    fn resolve(self, config: &mut Config, factory: Option<&crate::listener::Factory>) {
        let is_async = factory.is_some_and(|factory| factory.futures.is_some());
        let is_orderly = factory.is_some_and(|factory| factory.is_orderly());
        // With an async listener, shard threads only spawn futures, so one per core is enough.
        let cores = || std::thread::available_parallelism().map_or(1, usize::from);
        let shards = self.shards.or_else(|| is_async.then(cores));
        config.shards = shards.unwrap_or(config.shards);
        // RocketMQ's Java client passes one message, and a ported listener may read only that.
        let batch_max = self.batch_max.or(is_orderly.then_some(1));
        config.batch_max = batch_max.unwrap_or(config.batch_max);
        config.derive_defaults(self.channel_capacity);
    }
}

impl fmt::Debug for ConsumerBuilder {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ConsumerBuilder")
            .field("mode", &self.config.mode)
            .field("shards", &self.sizes.shards)
            .finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use keylane_testkit::script::Script;

    use crate::Consumer;

    #[test]
    fn a_check_validates_the_sizes_that_are_resolved_at_the_start() {
        let builder = || Consumer::builder(Script::new().source());
        for invalid in [builder().shards(0), builder().batch_max(0), builder().channel_capacity(0)]
        {
            assert!(invalid.check().unwrap_err().is_config());
        }
        // The default of `in_flight_max` grows with the shards.
        builder().shards(1_024).queue_in_flight_max(20_000).check().unwrap();
    }

    #[test]
    fn each_consumer_has_a_jitter_of_its_own() {
        let seed = || Consumer::builder(Script::new().source()).config.seed;
        assert_ne!(seed(), seed());
    }
}
