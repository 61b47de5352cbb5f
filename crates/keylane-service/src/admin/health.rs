//! The engine's health, together with the problems that only the service can see.

use keylane::{Health, ProblemKind};

use super::Inner;

/// A problem of the service's configuration.
#[derive(Debug)]
pub(crate) struct Problem {
    /// Its name in probes and JSON.
    pub(crate) kind: &'static str,
    pub(crate) what: String,
}

impl Inner {
    /// Takes the error of the rules file, because probes and status wait differently for its lock.
    pub(super) fn health(&self, file_error: Option<String>) -> (Health, Vec<Problem>) {
        let mut health = self.consumer.health();
        if self.spent.lock().covers_all_temporary(&self.consumer.rules()) {
            health.problems.retain(|problem| problem.kind != ProblemKind::Rule);
        }
        let of_file = file_error.map(|error| {
            let what = format!("the previous rules and limits stay in force: {error}");
            Problem { kind: "rules_file", what }
        });
        let of_keys = self.member.watch.iter().flat_map(|watch| watch.problems());
        let of_group = self.member.group.iter().flat_map(|group| group.problems());
        (health, of_file.into_iter().chain(of_group).chain(of_keys).collect())
    }
}
