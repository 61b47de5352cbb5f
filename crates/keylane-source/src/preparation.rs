//! What a starting consumer tells its source.

use std::time::Duration;

use crate::{ProblemReporter, SeekTo};

/// The argument of [`Source::prepare`](crate::Source::prepare).
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct Preparation {
    /// The start position that the consumer sets. `None` selects the source's
    /// [default](crate::SourceInfo::default_start).
    pub start: Option<SeekTo>,
    /// The topics that the consumer writes to. The source must not read them merely because they
    /// match a pattern.
    pub own_topics: Vec<String>,
    /// How long the call may block. With zero, the source must not contact its broker.
    pub timeout: Duration,
    /// Where the source reports the problems that do not keep it from working.
    pub problems: ProblemReporter,
}

impl Default for Preparation {
    fn default() -> Self {
        Self {
            start: None,
            own_topics: Vec::new(),
            // This allows for a TLS handshake, a login and a few round trips.
            timeout: Duration::from_secs(5),
            problems: ProblemReporter::default(),
        }
    }
}
