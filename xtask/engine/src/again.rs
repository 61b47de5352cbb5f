//! This program again, with a part that was left out: a broker's client, the screen of `load --watch`.

use xtask::engine;

use crate::outcome::{Failure, say};

/// Puts a program that has this feature too in the place of this one. Returns only when that failed.
pub(crate) fn with(feature: &str) -> Failure {
    say(&format!("building with the feature {feature}; the first build takes a while"));
    let known = [
        ("kafka", cfg!(feature = "kafka")),
        ("kafka-tls", cfg!(feature = "kafka-tls")),
        ("rocketmq", cfg!(feature = "rocketmq")),
        ("service", cfg!(feature = "service")),
        ("upgrade", cfg!(feature = "upgrade")),
        ("watch", cfg!(feature = "watch")),
    ];
    let known = known.iter().filter(|(_, is_here)| *is_here).map(|(name, _)| *name);
    let features = known.chain([feature]).collect::<Vec<_>>().join(",");
    engine::take_over(&features)
}
