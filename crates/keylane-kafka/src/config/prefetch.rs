//! The properties that decide how much is fetched ahead.

use crate::properties::Properties;

/// The most `queued.min.messages`. librdkafka stops fetching after a response with so many messages,
/// until the source has decided what to fetch next. Live traffic stays below it.
const QUEUED_MESSAGES_MAX: usize = 256;
/// The most `fetch.queue.backoff.ms`, which follows each such stop. With 0, librdkafka would spin.
const BACKOFF_MS_MAX: usize = 10;
const BACKOFF_MS: usize = 1;
/// The default of `queued.max.messages.kbytes`.
const KBYTES: usize = 16_384;
/// Room for two batches of the largest usual size.
const KBYTES_MIN: usize = 2_048;

#[derive(Debug, Clone, Copy)]
pub(crate) struct Prefetch {
    /// The prefetch limit: the unit of the source's buffers.
    pub(crate) bytes: usize,
    pub(crate) queued_messages: usize,
    backoff_ms: usize,
}

impl Prefetch {
    pub(super) fn of(properties: &Properties) -> Self {
        let number = |name, default: usize| {
            properties.get(name).and_then(|value| value.parse().ok()).unwrap_or(default)
        };
        Self {
            // Its multiples must fit a `usize` of 32 bits too.
            bytes: number("queued.max.messages.kbytes", KBYTES).clamp(KBYTES_MIN, usize::MAX >> 13)
                << 10,
            queued_messages: number("queued.min.messages", usize::MAX).min(QUEUED_MESSAGES_MAX),
            backoff_ms: number("fetch.queue.backoff.ms", BACKOFF_MS).clamp(1, BACKOFF_MS_MAX),
        }
    }

    /// The values that the fetching client needs in place of the user's.
    pub(crate) fn properties(self) -> [(&'static str, String); 2] {
        [
            ("queued.min.messages", self.queued_messages.to_string()),
            ("fetch.queue.backoff.ms", self.backoff_ms.to_string()),
        ]
    }
}
