//! Defines which tests the broker stages run, and checks that none is omitted.
//!
//! A test that needs a broker is [ignored](crate::ci::ignored), and must match a [`Selection`].

use std::collections::BTreeSet;

use crate::ci::ignored::Ignored;

/// The arguments with which a stage selects tests of a program: name filters, and
/// `--skip` with a filter.
pub(crate) type Selection = &'static [&'static str];

/// The tests of one test binary that need a particular broker.
#[derive(Debug)]
pub(crate) struct Suite {
    /// The test binary, as nextest's id `PACKAGE::NAME`.
    pub(crate) binary: &'static str,
    /// The environment variable with the broker's address. It is also the prefix of related
    /// variables.
    pub(crate) variable: &'static str,
    /// All selections of the broker's stage, including those that only `--deep` runs.
    pub(crate) selections: &'static [Selection],
}

impl Suite {
    /// Describes each test that needs the broker but is not matched by any selection.
    pub(crate) fn problems(&self, ignored: &[Ignored]) -> Vec<String> {
        let Self { binary, variable, selections } = self;
        let ours = ignored.iter().filter(|it| it.binary == *binary && it.reason.contains(variable));
        let tests: BTreeSet<_> = ours.map(|it| it.test.as_str()).collect();
        if tests.is_empty() {
            // Without any such test, this check would pass vacuously.
            return vec![format!("{binary}: no test is ignored because it needs {variable}")];
        }
        let omitted = tests.iter().filter(|test| !selections.iter().any(|it| selects(it, test)));
        omitted.map(|test| format!("{binary}: {test} needs {variable}")).collect()
    }
}

/// Returns whether nextest would run `test` with these arguments.
fn selects(selection: Selection, test: &str) -> bool {
    let (mut arguments, mut is_selected) = (selection.iter(), false);
    while let Some(argument) = arguments.next() {
        if *argument != "--skip" {
            is_selected |= test.contains(argument);
        } else if arguments.next().is_some_and(|skipped| test.contains(skipped)) {
            return false;
        }
    }
    is_selected
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_broker_test_needs_a_selection_that_does_not_skip_it() {
        let selections: &[Selection] = &[&["engine::", "--skip", "restart::"], &["tls::"]];
        let suite = Suite { binary: "a::it", variable: "BROKER", selections };
        let ignored = [
            ("a", "engine::reads", "BROKER"),
            ("a", "engine::restart::kills", "BROKER_RESTART"),
            ("a", "tls::connects", "BROKER_TLS"),
            ("a", "memory::is_bounded", "BROKER"),
            ("a", "locks::are_held", "Locks"),
            ("b", "other::reads", "BROKER"),
        ];
        let ignored = ignored.map(|(package, test, needs)| Ignored {
            binary: format!("{package}::it"),
            test: test.into(),
            reason: format!("needs {needs}"),
        });
        let expected = [
            "a::it: engine::restart::kills needs BROKER",
            "a::it: memory::is_bounded needs BROKER",
        ];
        assert_eq!(suite.problems(&ignored), expected);
        assert_eq!(suite.problems(&[]), ["a::it: no test is ignored because it needs BROKER"]);
    }
}
