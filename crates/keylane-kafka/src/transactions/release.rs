//! Recognizes the releases of Kafka whose transactions lose outputs.
//!
//! The transaction coordinator of Kafka 4.3.0 to 4.3.2 and 4.4.0 omits a transaction's marker in a
//! partition that has no leader (KAFKA-20734). A broker does not report its release, but its
//! request versions show the minor release. librdkafka has no call for them, and only logs them.

use std::sync::atomic::{AtomicBool, Ordering};

/// Why exactly-once outputs are unsafe with such a broker, and the ways out.
pub(crate) const UNSOUND: &str = "the broker is Kafka 4.3 or 4.4, whose transactions can lose \
    outputs when a broker restarts (KAFKA-20734), unless it is at least 4.3.3 or 4.4.1. If every \
    broker has that fix, declare it with kafka_20734_fixed (the setting kafka.kafka_20734_fixed = \
    true). Otherwise store outputs at least once, without exactly_once (the setting \
    kafka.exactly_once = false)";

/// What is known about the release of the transaction coordinator.
#[derive(Debug, Default)]
pub(super) struct Release {
    is_since_4_3: AtomicBool,
    is_since_4_5: AtomicBool,
}

impl Release {
    /// Handles a line such as `TxnCoordinator/1:   ApiKey ListGroups (16) Versions 0..5`.
    pub(super) fn on_api_version(&self, line: &str) {
        if !line.contains("TxnCoordinator") {
            return;
        }
        let Some((request, versions)) = line.split_once(" Versions ") else { return };
        let newest = versions.split_once("..").and_then(|(_, newest)| newest.parse::<u16>().ok());
        if request.ends_with("(16)") {
            // ListGroups 6 is from KIP-1388.
            self.is_since_4_5.store(newest >= Some(6), Ordering::Relaxed);
        } else if request.ends_with("(35)") {
            // DescribeLogDirs 5 is from KIP-1066.
            self.is_since_4_3.store(newest >= Some(5), Ordering::Relaxed);
        }
    }

    pub(super) fn may_omit_markers(&self) -> bool {
        self.is_since_4_3.load(Ordering::Relaxed) && !self.is_since_4_5.load(Ordering::Relaxed)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_coordinator_of_4_3_or_4_4_may_omit_markers() {
        let release = Release::default();
        // The versions are those of 4.2, 4.4 and 4.5.
        for (broker, list_groups, log_dirs, expected) in [
            ("TxnCoordinator/1", 5, 4, false),
            ("h:1/2", 5, 5, false),
            ("TxnCoordinator/2", 5, 5, true),
            ("TxnCoordinator/2", 6, 5, false),
        ] {
            let line =
                |request, newest| format!("{broker}:   ApiKey {request} Versions 1..{newest}");
            release.on_api_version(&line("ListGroups (16)", list_groups));
            release.on_api_version(&line("DescribeLogDirs (35)", log_dirs));
            assert_eq!(release.may_omit_markers(), expected, "{broker} {list_groups} {log_dirs}");
        }
    }
}
