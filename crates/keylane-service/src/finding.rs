//! One result of the preflight check, which brokers and the state topic also produce.

use std::fmt::Display;

use serde::Serialize;
use serde_json::Value;

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Level {
    Ok,
    Warning,
    Fault,
}

/// The topics that cannot be sampled because of a finding.
#[derive(Debug, Clone, PartialEq)]
enum Blocks {
    Nothing,
    Topic(String),
    All,
}

/// One result of the check. For compatibility, JSON fields may be added but not changed.
#[derive(Debug, Clone, PartialEq, Serialize)]
pub struct Finding {
    pub(crate) level: Level,
    kind: &'static str,
    pub(crate) what: String,
    pub(crate) fix: Option<String>,
    /// The numbers that `what` mentions, in machine-readable form.
    #[serde(skip_serializing_if = "Value::is_null")]
    facts: Value,
    #[serde(skip)]
    blocks: Blocks,
}

impl Finding {
    /// Creates a finding for something that works.
    pub fn passed(kind: &'static str, what: impl Display) -> Self {
        let what = printable(&what.to_string());
        Self {
            level: Level::Ok,
            kind,
            what,
            fix: None,
            facts: Value::Null,
            blocks: Blocks::Nothing,
        }
    }

    /// Creates a warning, which does not fail the check.
    pub fn warning(kind: &'static str, what: impl Display, fix: impl Display) -> Self {
        let fix = Some(printable(&fix.to_string()));
        Self { level: Level::Warning, fix, ..Self::passed(kind, what) }
    }

    /// Creates a fault, which fails the check.
    pub fn fault(kind: &'static str, what: impl Display, fix: impl Display) -> Self {
        Self { level: Level::Fault, ..Self::warning(kind, what, fix) }
    }

    pub(crate) fn blocking(self, topic: &str) -> Self {
        Self { blocks: Blocks::Topic(topic.to_owned()), ..self }
    }

    #[cfg(any(feature = "kafka", feature = "rocketmq"))]
    pub(crate) fn blocking_all(self) -> Self {
        Self { blocks: Blocks::All, ..self }
    }

    pub(crate) fn blocks_all(&self) -> bool {
        self.blocks == Blocks::All
    }

    pub(crate) fn blocks(&self, topic: &str) -> bool {
        self.blocks_all() || self.blocks == Blocks::Topic(topic.to_owned())
    }

    pub(crate) fn with_facts(self, facts: Value) -> Self {
        Self { facts, ..self }
    }

    /// Downgrades a fault to a warning, and appends the reason `why`.
    pub(crate) fn downgraded(self, why: &str) -> Self {
        match self.level {
            Level::Fault => {
                Self { level: Level::Warning, what: format!("{} ({why})", self.what), ..self }
            }
            Level::Ok | Level::Warning => self,
        }
    }
}

/// Escapes terminal control characters, because a decoder's error may quote a payload.
fn printable(text: &str) -> String {
    let mut printable = String::new();
    for c in text.chars() {
        match c.is_control() || matches!(c, '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}') {
            true => printable.extend(c.escape_default()),
            false => printable.push(c),
        }
    }
    printable
}
