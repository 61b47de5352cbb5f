//! The result of a check, as text and as JSON.

use std::fmt::{self, Display};

use serde_json::json;

use crate::finding::{Finding, Level};
use crate::source::SourceName;

#[derive(Debug, Clone, Copy)]
pub(crate) enum Format {
    Text,
    Json,
}

/// The result of [`Launch::check`](crate::Launch::check). It displays a line for each finding, and
/// a remedy for each warning and fault.
#[derive(Debug, Clone)]
#[must_use]
pub struct Check {
    source: Option<SourceName>,
    findings: Vec<Finding>,
}

impl Check {
    pub(crate) fn new(source: Option<SourceName>, all: Vec<Finding>) -> Self {
        let mut findings = Vec::new();
        // Remove duplicates: an unreachable broker produces the same finding for each topic.
        for finding in all {
            if !findings.contains(&finding) {
                findings.push(finding);
            }
        }
        Self { source, findings }
    }

    pub(crate) fn and(self, more: Vec<Finding>) -> Self {
        Self::new(self.source, [self.findings, more].concat())
    }

    /// Returns whether the check found no fault. There may still be warnings.
    pub fn passed(&self) -> bool {
        self.count(Level::Fault) == 0
    }

    /// Returns one line of JSON with the fields `passed`, `source` and `findings`. A finding has a
    /// `level` (`ok`, `warning` or `fault`), a `kind`, the texts `what` and `fix`, and perhaps
    /// `facts`.
    pub fn to_json(&self) -> String {
        json!({ "passed": self.passed(), "source": self.source, "findings": self.findings })
            .to_string()
    }

    fn count(&self, level: Level) -> usize {
        self.findings.iter().filter(|finding| finding.level == level).count()
    }

    pub(crate) fn render(&self, format: Format) -> String {
        match format {
            Format::Text => self.to_string(),
            Format::Json => self.to_json(),
        }
    }
}

impl Display for Check {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for Finding { level, what, fix, .. } in &self.findings {
            let level = match level {
                Level::Ok => "ok",
                Level::Warning => "warning",
                Level::Fault => "FAULT",
            };
            writeln!(f, "{level:<9}{what}")?;
            fix.iter().try_for_each(|fix| writeln!(f, "{:<9}fix: {fix}", ""))?;
        }
        let verdict = if self.passed() { "passed" } else { "failed" };
        let (faults, warnings) = (self.count(Level::Fault), self.count(Level::Warning));
        write!(f, "check {verdict}; faults: {faults}, warnings: {warnings}")
    }
}
