//! The settings of crash isolation.

use std::path::PathBuf;

/// The settings of [`isolate_crashes`](crate::ConsumerBuilder::isolate_crashes).
///
/// ```
/// # let source = keylane_testkit::script::Script::new().source();
/// use keylane::{Consumer, CrashIsolation};
///
/// let settings = CrashIsolation::default().directory("/var/lib/orders/crashes");
/// let builder = Consumer::builder(source).isolate_crashes(settings);
/// ```
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct CrashIsolation {
    pub(crate) directory: Option<PathBuf>,
}

impl CrashIsolation {
    /// Sets where the evidence is kept if the source has less than 1,712 characters of commit metadata,
    /// as on RocketMQ and Event Hubs. Other sources ignore it. Default: none, and such a source runs
    /// without isolation after a warning.
    ///
    /// The directory has to outlive the process. It is created if necessary, and serves one consumer.
    #[must_use]
    pub fn directory(mut self, path: impl Into<PathBuf>) -> Self {
        self.directory = Some(path.into());
        self
    }
}
