//! What a broker does for a single send, but not for a message in a batch.
//!
//! A broker never reads the properties of a batch's messages. It acknowledges them, and then
//! ignores a [`Feature`] that they ask for. It also skips the check that a compaction topic's
//! messages have `KEYS`, and later drops those that lack them.

use std::fmt;

use crate::wire::properties::{DELAY, LITE_TOPIC, POP_RECEIPT, PRIORITY, TRANSACTION_PREPARED};

/// The protocol allows 32,767 bytes of properties. A broker appends its own to those in a batch,
/// and does not check the sum.
pub(crate) const PROPERTIES_MAX: usize = 32_000;

/// The end of the error for a message that a compaction topic would drop.
pub(crate) const NEEDS_KEYS: &str = "is a compaction topic, which stores only messages with a key";

/// The property with the time at which a timer message is delivered.
pub(crate) const DELIVERY_TIME: &str = "TIMER_DELIVER_MS";

/// What a property asks for that only a single send provides.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Feature {
    Delay,
    Transaction,
    Priority,
    LiteTopic,
    LightQueue,
    /// A single send removes this property, which would misdirect a reader's acknowledgement.
    Receipt,
}

impl Feature {
    /// Returns what this property asks for. `now_ms` is called only for a time of delivery.
    pub(crate) fn of(name: &[u8], value: &[u8], now_ms: impl Fn() -> i64) -> Option<Self> {
        // A value that is no number counts too, because a single send would be refused.
        let exceeds = |limit: i64| {
            let number = str::from_utf8(value).ok().and_then(|text| text.parse::<i64>().ok());
            !value.is_empty() && number.is_none_or(|number| number > limit)
        };
        match str::from_utf8(name).ok()? {
            DELAY | "TIMER_DELAY_SEC" | "TIMER_DELAY_MS" => exceeds(0).then_some(Self::Delay),
            DELIVERY_TIME => exceeds(now_ms()).then_some(Self::Delay),
            TRANSACTION_PREPARED => {
                value.eq_ignore_ascii_case(b"true").then_some(Self::Transaction)
            }
            _ if value.is_empty() => None,
            PRIORITY => Some(Self::Priority),
            LITE_TOPIC => Some(Self::LiteTopic),
            "INNER_MULTI_DISPATCH" => Some(Self::LightQueue),
            POP_RECEIPT => Some(Self::Receipt),
            _ => None,
        }
    }
}

impl fmt::Display for Feature {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Delay => "a delay",
            Self::Transaction => "a transaction",
            Self::Priority => "a priority",
            Self::LiteTopic => "a lite topic",
            Self::LightQueue => "a light message queue",
            Self::Receipt => "a receipt handle (POP_CK)",
        })
    }
}

/// Returns whether a compaction topic refuses this value of `KEYS`: it is absent, or has only what
/// Java counts as whitespace.
pub(crate) fn lacks_keys(keys: Option<&[u8]>) -> bool {
    let is_space = |character: char| match character {
        '\u{1c}'..='\u{1f}' => true,
        '\u{85}' | '\u{a0}' | '\u{2007}' | '\u{202f}' => false,
        _ => character.is_whitespace(),
    };
    keys.is_none_or(|keys| String::from_utf8_lossy(keys).chars().all(is_space))
}
