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
pub use options::Options;

/// Configures a [`Consumer`]. [`Consumer::builder`] creates a builder for per-key ordering.
/// [`Consumer::in_mode`] creates a builder for any [`Mode`].
///
/// [`start`](Self::start) checks the options and starts the consumer. Nothing happens before that.
#[must_use]
pub struct ConsumerBuilder {
    source: Box<dyn Source>,
    config: Config,
    /// Whether `shards` was set explicitly. Otherwise, its default depends on the kind of listener.
    has_shards: bool,
    /// If set, overrides the async listener's own `open_max`.
    open_max: Option<std::num::NonZeroUsize>,
    #[cfg(feature = "signals")]
    stops_on_signal: bool,
    sink: Option<Box<dyn DeadLetterSink>>,
    protections: Protections,
}

impl fmt::Debug for ConsumerBuilder {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ConsumerBuilder")
            .field("mode", &self.config.mode)
            .field("shards", &self.config.shards)
            .finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use keylane_testkit::script::Script;

    use crate::Consumer;

    #[test]
    fn each_consumer_has_a_jitter_of_its_own() {
        let seed = || Consumer::builder(Script::new().source()).config.seed;
        assert_ne!(seed(), seed());
    }
}
