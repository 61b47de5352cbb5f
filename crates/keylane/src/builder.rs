//! The options of a consumer, one method each.

use std::fmt;
use std::marker::PhantomData;

use keylane_source::DeadLetterSink;

use crate::config::Config;
#[cfg(doc)]
use crate::{Consumer, Mode};

// First, because rustdoc lists `impl` blocks in the order of their modules.
mod common;

mod flow;
mod keys;
#[cfg(feature = "serde")]
mod options;
mod tuning;

#[cfg(feature = "serde")]
pub use options::Options;

/// The builder of a consumer that keeps order per key: see [`ConsumerBuilder`].
#[derive(Debug, Clone, Copy)]
pub enum ByKey {}

/// Sets the options of a [`Consumer`]. [`Consumer::builder`] makes one for order per key, and
/// [`Consumer::in_mode`] for any [`Mode`]: that one lacks the options that are about keys.
///
/// [`start`](Self::start) checks the options and starts the consumer. Nothing happens before that.
#[must_use]
pub struct ConsumerBuilder<S, M = ByKey> {
    source: S,
    config: Config,
    /// The option `shards` was set: the default depends on the listener.
    has_shards: bool,
    /// Overrides the async listener's own setting.
    open_max: Option<std::num::NonZeroUsize>,
    sink: Option<Box<dyn DeadLetterSink>>,
    mode: PhantomData<M>,
}

impl<S, M> fmt::Debug for ConsumerBuilder<S, M> {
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
