//! What a source reports about itself and its queues. A wrapper returns its source's values, and
//! changes only the fields that concern it.

use std::time::Duration;

use crate::{Position, SeekTo};

/// A source's limits and defaults. The default value describes a source without either.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub struct SourceInfo {
    /// The start position of a new group, unless the consumer sets one. Default: the first message.
    pub default_start: SeekTo,
    /// Whether the source refuses a topic in which the group has no offsets. The engine then calls
    /// [`settle_start`](crate::Source::settle_start) for every queue without an offset, even if it
    /// would start at the first message.
    pub requires_offsets: bool,
    /// The longest duration that [`revoke_time`](crate::Source::revoke_time) grants, and the name of
    /// the setting that raises this limit. By default the engine requests this duration, and warns
    /// at startup if listener calls may take longer.
    pub revoke_time_max: Option<(Duration, &'static str)>,
    /// How many characters of [metadata](crate::Commit::metadata) the broker stores with a committed
    /// offset. The engine lists finished messages above the watermark there, so that a restart does
    /// not redeliver them. 0 disables metadata.
    pub metadata_max: usize,
    /// Replaces `metadata_max` for the last commits of a queue that is being revoked or stopped, if
    /// the source can afford more for these than for its periodic commits.
    pub final_metadata_max: Option<usize>,
    /// The name of the option that would let this source store metadata, if it is not set. The
    /// engine's warning about redelivered messages mentions it.
    pub metadata_option: Option<&'static str>,
}

impl Default for SourceInfo {
    fn default() -> Self {
        Self {
            default_start: SeekTo::Earliest,
            requires_offsets: false,
            revoke_time_max: None,
            metadata_max: 0,
            final_metadata_max: None,
            metadata_option: None,
        }
    }
}

/// The positions of an assigned queue that no event reports. The default value has none.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct QueueInfo {
    /// The oldest offset that the broker retains, as last reported. The engine warns when it
    /// approaches a blocked message, so keep it current for a paused queue too.
    pub begin: Option<Position>,
    /// The offset that the queue's next message will get. A source must set it if it subtracts gaps
    /// from the [`EndOffset`](crate::EndOffset) that it reports, so that lag counts only messages.
    pub end: Option<Position>,
    /// For a source that delays messages, an estimate of the first offset that is not due yet. It
    /// only affects metrics.
    pub due: Option<Position>,
    /// The lowest end that the queue has provably had since the last seek, which a replica's stale
    /// end is not. If commit metadata lists later messages as finished, the broker has lost them and
    /// reuses their offsets, so the engine discards that list.
    pub lowest_end: Option<Position>,
}
