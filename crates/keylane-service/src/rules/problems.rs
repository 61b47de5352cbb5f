//! Describes what is wrong with the rules file, and with the rules and limits in force.

use super::Controls;
use crate::problem::{Problem, Severity};

/// Further warnings are only logged, so that they leave room for errors in a status report.
const WARNINGS_LISTED_MAX: usize = 10;

impl Controls {
    pub(crate) fn problems(&self) -> Vec<Problem> {
        let mut all = Vec::from_iter(self.file_error().map(|error| {
            let effect = "the previous rules and limits stay in force";
            Problem::new(Severity::Error, "rules_file", &error, format!("{effect}: {error}"))
                .logged_as(format!("{effect}: {error:?}"))
        }));
        let warnings = self.warnings.iter().cloned().chain(self.outdated.warnings());
        for (index, warning) in warnings.enumerate() {
            // A warning is no error, because an operator may override a limit on purpose.
            let severity =
                if index < WARNINGS_LISTED_MAX { Severity::Notice } else { Severity::Advice };
            all.push(Problem::new(severity, "rule_warning", &warning, warning.clone()));
        }
        all
    }
}
