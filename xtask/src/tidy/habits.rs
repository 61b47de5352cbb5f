//! Counts two terse constructs in the product's code, so that they do not become more frequent.

use std::cmp::Ordering;

use super::rules::{code, is_published};
use super::{Finding, is_production};

/// The current counts. Lower them when you remove such constructs; never raise them.
const ITS: usize = 734;
const TUPLE_LETS: usize = 469;

#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Habits {
    /// Lines with a closure whose first parameter is named `it`.
    its: usize,
    /// Lines that bind a tuple expression to a tuple pattern.
    tuple_lets: usize,
}

impl Habits {
    pub(super) fn count(&mut self, file: &str, text: &str) {
        if !(is_published(file) && is_production(file)) {
            return;
        }
        for (_, line) in code(text) {
            let line = line.trim_start();
            let has_it = ["|it|", "|it:", "|it,", "|&it|"].iter().any(|text| line.contains(text));
            self.its += usize::from(has_it);
            self.tuple_lets += usize::from(line.starts_with("let (") && line.contains(") = ("));
        }
    }

    pub(super) fn findings(&self) -> impl Iterator<Item = Finding> {
        let its = compare(self.its, ITS, "closure parameters named `it`: name the thing");
        let lets = compare(self.tuple_lets, TUPLE_LETS, "tuple `let`s: write one statement each");
        its.into_iter().chain(lets).map(|what| Finding { file: file!().to_owned(), line: 0, what })
    }
}

fn compare(count: usize, recorded: usize, what: &str) -> Option<String> {
    match count.cmp(&recorded) {
        Ordering::Equal => None,
        Ordering::Less => Some(format!("lower the count of {recorded} to {count}")),
        Ordering::Greater => Some(format!("{} more {what}", count - recorded)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_products_code_counts() {
        let text = "let (a, b) = (1, 2);\nlet (c, d) = pair;\nall.map(|it| it);\n// |it|\n";
        let counted = |file| {
            let mut habits = Habits::default();
            habits.count(file, text);
            habits
        };
        assert_eq!(counted("crates/keylane/src/a.rs"), Habits { its: 1, tuple_lets: 1 });
        assert_eq!(counted("crates/keylane/tests/a.rs"), Habits::default());
        assert_eq!(counted("xtask/src/a.rs"), Habits::default());
    }

    #[test]
    fn a_count_must_equal_the_recorded_one() {
        let findings = [4, 5, 6].map(|count| compare(count, 5, "lets"));
        let expected = [Some("lower the count of 5 to 4"), None, Some("1 more lets")];
        assert_eq!(findings.each_ref().map(Option::as_deref), expected);
    }
}
