//! Explains a filter that matches nothing. It names headers and fields, and never their values.

use keylane_service::Message;
use serde_json::Value;

use super::{Condition, Filter, Subject};
use crate::forward::misses::{Level, Mismatch};

impl Filter {
    /// Reports what none of at least `min` messages has matched.
    pub(in crate::forward) fn mismatches(&self, min: u64) -> Vec<Mismatch> {
        let fix = "correct the filter, unless such messages are rare";
        let conditions = self.conditions.iter();
        let Some(count) = self.passed.at_least(min) else {
            // Nothing is lost, and a header that marks exceptions may be rare.
            let absent = conditions.filter_map(|(subject, it)| it.absence(subject, min));
            return absent.map(|what| Mismatch { what, fix, level: Level::Harmless }).collect();
        };
        let mut causes = String::new();
        for (subject, condition) in conditions.filter(|(_, it)| !it.one_of.is_empty()) {
            let is_list =
                condition.one_of.iter().any(|value| value.contains([',', '"', '\'', '|', '*']));
            if let Some(absence) = condition.absence(subject, 1) {
                causes += &format!("; {absence}");
            } else if is_list {
                causes += "; values are literal, so omit quotes and repeat the condition for each alternative";
            }
        }
        let what = format!("the filter has passed none of {count} messages{causes}");
        vec![match causes.is_empty() {
            true => Mismatch { what, fix, level: Level::Doubt },
            false => Mismatch { what, fix: "correct the filter", level: Level::Mistake },
        }]
    }

    /// Reports a filter that has skipped all of at least `min` messages.
    pub(in crate::forward) fn problems(&self, min: u64) -> Vec<String> {
        self.mismatches(min)
            .iter()
            .filter(|it| it.level != Level::Harmless)
            .map(Mismatch::at_run_time)
            .collect()
    }

    /// The names of the message's headers, or the pointers of its fields.
    pub(super) fn names(&self, subject: &Subject, message: &Message) -> Vec<Vec<u8>> {
        if let Subject::Header(_) = subject {
            return message.headers().iter().map(|(name, _)| name.to_vec()).collect();
        }
        let decoded = self.registry.as_ref().and_then(|registry| registry.json(message).ok()?);
        let json = decoded.as_deref().or(message.payload()).unwrap_or_default();
        let mut pending = vec![(String::new(), serde_json::from_slice(json).unwrap_or_default())];
        let mut pointers = Vec::new();
        while let Some((pointer, value)) = pending.pop() {
            match value {
                Value::Object(members) => {
                    pending.extend(members.into_iter().map(|(name, value)| {
                        (format!("{pointer}/{}", name.replace('~', "~0").replace('/', "~1")), value)
                    }))
                }
                Value::Null => {}
                _ => pointers.extend((!pointer.is_empty()).then(|| pointer.into_bytes())),
            }
        }
        pointers
    }
}

impl Condition {
    fn absence(&self, subject: &Subject, min: u64) -> Option<String> {
        self.present.at_least(min)?;
        let (kind, name) = match subject {
            Subject::Header(name) => ("header", name),
            Subject::Field(_, pointer) => ("field", pointer),
        };
        Some(format!("no message has the {kind} {name:?}{}", self.present.suggest(name)))
    }
}
