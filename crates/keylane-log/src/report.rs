//! The result of a check, a repair, an upgrade or a crash recovery.

use std::fmt;
use std::ops::Range;

use keylane_source::QueueId;

use crate::inspect::at;
use crate::{Damage, Error};

/// What a check, repair, upgrade or crash recovery found. Prints one line per item.
#[derive(Debug, Clone, Default)]
#[non_exhaustive]
pub struct Report {
    /// Problems with files and topics, and how each is resolved.
    pub findings: Vec<Finding>,
    /// The offset ranges that cannot be read. A range may include offsets that retention had
    /// already removed, or that a gap had skipped. That happens if the record of the removal or gap
    /// is lost too.
    pub lost: Vec<Damage>,
    /// The counts of readable data. `None` after a crash recovery, which does not read every
    /// record.
    pub totals: Option<Totals>,
    /// Whether the folder was changed. If not, the findings describe what a repair would do.
    pub is_applied: bool,
}

/// The readable content of a log.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Totals {
    /// The number of topics.
    pub topics: usize,
    /// The number of queues in all topics.
    pub queues: usize,
    /// The number of records whose checksums match.
    pub records: u64,
}

/// An item of a [`Report`]. File names are relative to the log's folder.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub enum Finding {
    /// A file is missing, truncated, or inconsistent with the others.
    #[non_exhaustive]
    DamagedFile {
        /// A description of the file and its problem.
        reason: String,
    },
    /// Bytes that the log cannot use are moved aside. The log never deletes the copy.
    #[non_exhaustive]
    Quarantined {
        /// The file that held the bytes.
        file: String,
        /// The range of the bytes in that file.
        bytes: Range<u64>,
        /// The file that preserves the bytes; `None` if all of them are zero.
        copy: Option<String>,
    },
    /// A topic's name is lost. Its records are readable under a generated name.
    #[non_exhaustive]
    TopicRenamed {
        /// The generated name: `recovered-N` for the Nth topic that was created.
        name: String,
        /// The number of queues, as inferred from the surviving data. The topic may have had more.
        queues: u32,
    },
    /// The latest records and commits may be lost without a trace. Every queue continues after a
    /// gap, so that no offset is reused.
    #[non_exhaustive]
    OffsetGap {
        /// The number of skipped offsets.
        width: u64,
    },
    /// The log was migrated from an earlier format.
    #[non_exhaustive]
    Upgraded {
        /// The earlier format.
        from: u32,
        /// The folder with the old files, which you may delete.
        backup: String,
    },
}

impl Report {
    /// Whether there is nothing to report.
    pub fn is_clean(&self) -> bool {
        self.findings.is_empty() && self.lost.is_empty()
    }

    /// Returns whether records are lost, or may be.
    pub(crate) fn has_losses(&self) -> bool {
        let is_gap = |finding: &Finding| matches!(finding, Finding::OffsetGap { .. });
        !self.lost.is_empty() || self.findings.iter().any(is_gap)
    }

    pub(crate) fn add_damaged(&mut self, reason: impl ToString) {
        self.findings.push(Finding::DamagedFile { reason: reason.to_string() });
    }

    pub(crate) fn add_lost(&mut self, queue: QueueId, offsets: Range<u64>, reason: &str) {
        let (from, to) = (at(offsets.start), at(offsets.end));
        self.lost.push(Damage { queue, from, to, error: Error::damaged(reason) });
    }

    /// Appends the report of a later step.
    pub(crate) fn append(&mut self, later: Self) {
        self.findings.extend(later.findings);
        self.lost.extend(later.lost);
        self.totals = later.totals.or(self.totals);
        self.is_applied |= later.is_applied;
    }
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.findings.iter().try_for_each(|finding| writeln!(f, "{finding}"))?;
        for Damage { queue, from, to, error } in &self.lost {
            writeln!(f, "{queue}: offsets {from} to below {to} cannot be read: {error}")?;
        }
        if let Some(Totals { topics, queues, records }) = self.totals {
            write!(f, "topics: {topics}, queues: {queues}, readable records: {records}, ")?;
        }
        let outcome = if self.is_applied { "changes applied" } else { "nothing was changed" };
        write!(f, "lost ranges: {}; {outcome}", self.lost.len())
    }
}

impl fmt::Display for Finding {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::DamagedFile { reason } => f.write_str(reason),
            Self::Quarantined { file, bytes, copy: Some(copy) } => {
                write!(f, "{file}: bytes {bytes:?} are unusable and go to {copy}")
            }
            Self::Quarantined { file, bytes, copy: None } => {
                write!(f, "{file}: bytes {bytes:?} are zeroed")
            }
            Self::TopicRenamed { name, queues } => {
                write!(f, "a topic's name is lost; it continues as {name:?} (queues: {queues})")
            }
            Self::OffsetGap { width } => write!(
                f,
                "the latest records and commits may be missing; every queue skips {width} offsets"
            ),
            Self::Upgraded { from, backup } => {
                write!(f, "upgraded from format {from}; the old files are in {backup}")
            }
        }
    }
}
