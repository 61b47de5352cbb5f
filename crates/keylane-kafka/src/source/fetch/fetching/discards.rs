//! Warns once if many messages were discarded because the buffers were full, and names the setting
//! that prevents it.

use super::turns::FULL;

/// The smallest `max.partition.fetch.bytes` that the warning suggests: four batches of a Java
/// producer. A smaller size wastes bandwidth, because a partition's data in a response ends with an
/// incomplete batch that must be fetched again.
const PART_MIN: usize = 64 << 10;

#[derive(Debug)]
pub(super) struct Discards {
    prefetch: usize,
    /// The value of `max.partition.fetch.bytes`.
    part: usize,
    /// How much more memory may be discarded before the warning is logged. `None` after the
    /// warning.
    allowance: Option<usize>,
}

impl Discards {
    pub(super) fn new(prefetch: usize, part: usize) -> Self {
        Self { prefetch, part, allowance: Some(FULL * prefetch) }
    }

    /// Records discarded memory. Returns the warning when the total first exceeds the capacity of
    /// the buffers.
    pub(super) fn record(&mut self, memory: usize, lagging: usize) -> Option<String> {
        self.allowance = self.allowance?.checked_sub(memory);
        self.allowance.is_none().then(|| {
            format!(
                "kafka: the responses of {lagging} lagging partitions exceed the buffers, so messages \
                 are discarded and fetched again; set {}",
                self.remedy(lagging)
            )
        })
    }

    fn remedy(&self, lagging: usize) -> String {
        // Partitions start fetches until the buffers hold the prefetch limit in total. The rest of
        // the buffer capacity must then have room for one more fetch from each lagging partition.
        let part = ((FULL - 1) * self.prefetch / lagging.max(1)).max(PART_MIN);
        if part < self.part {
            return format!("max.partition.fetch.bytes={part}");
        }
        // A smaller partition fetch size would not help: it is already at its minimum, or the
        // producers' batches exceed it. Suggest a larger prefetch limit instead.
        let prefetch = (lagging.saturating_mul(self.part) / (FULL - 1)).max(2 * self.prefetch);
        format!("queued.max.messages.kbytes={} or more", prefetch >> 10)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: usize = 1 << 20;

    #[test]
    fn the_warning_comes_once_and_names_a_value_that_is_not_set_yet() {
        for (part, lagging, expected) in [
            (MIB, 200, "max.partition.fetch.bytes=167772"),
            (MIB, 2_000, "max.partition.fetch.bytes=65536"),
            (167_772, 200, "queued.max.messages.kbytes=32768 or more"),
            (65_536, 2_000, "queued.max.messages.kbytes=64000 or more"),
        ] {
            let mut discards = Discards::new(16 * MIB, part);
            assert_eq!(discards.record(48 * MIB, lagging), None);
            let warning = discards.record(1, lagging).unwrap();
            assert!(warning.ends_with(expected), "{warning}");
            assert_eq!(discards.record(100 * MIB, lagging), None);
        }
    }
}
