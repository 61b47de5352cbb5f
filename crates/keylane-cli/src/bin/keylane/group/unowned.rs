//! The partitions that no responding member owns.

use std::collections::HashSet;

use keylane_cli::{Failure, Result};
use keylane_service::operator::{Command, Reply, Unowned, split_queue};

use super::cell::{optional, text};
use super::members::Group;
use super::status::separate;
use crate::output::note;
use crate::table::print_table;

/// The maximum number of partitions that an error message names.
const NAMED_MAX: usize = 5;

impl Group {
    /// Returns the partitions without an owner. If the broker is unreachable, this prints a warning
    /// and returns none.
    pub(super) fn unowned(&self) -> Vec<Unowned> {
        let owned = self.partitions().into_iter().map(|(_, partition)| partition.queue.clone());
        let mut found = self.look_up(owned.collect()).unwrap_or_default();
        found.sort_by(|one, other| split_queue(&one.queue).cmp(&split_queue(&other.queue)));
        found
    }

    /// Looks up the group's partitions at the broker, and returns those that are not in `known`.
    /// Returns `None` if the members do not know which partitions the group should consume.
    pub(super) fn look_up(&self, known: HashSet<String>) -> Option<Vec<Unowned>> {
        let via = self.shared.as_ref().map_or_else(|| &self.members[0].address, |it| &it.writer);
        match self.client.send(via, &Command::Unowned(known)) {
            Ok(Reply::Unowned { unowned }) => unowned,
            Err(why) => {
                note(&format!("warning: cannot tell whether every partition has an owner: {why}"));
                Some(Vec::new())
            }
            Ok(_) => None,
        }
    }

    /// Fails if a member did not respond, a partition has no owner, or no member runs.
    pub(super) fn require_owners(&self, unowned: &[Unowned], consequence: &str) -> Result {
        let hidden = self.hidden_members();
        let what = match unowned.len() {
            0 if self.members.is_empty() => "no member is running".to_owned(),
            0 => return self.require_all(consequence),
            count => {
                let names = unowned.iter().take(NAMED_MAX).map(|it| text(&it.queue));
                let more = (count > NAMED_MAX).then(|| format!("{} more", count - NAMED_MAX));
                let names: Vec<_> = names.chain(more).collect();
                format!("no responding member owns {}", names.join(", "))
            }
        };
        let what = match hidden {
            Some(hidden) if unowned.is_empty() => hidden,
            Some(hidden) => format!("{what}; {hidden}"),
            None => what,
        };
        if let Err(failure) = self.require_all(&what) {
            return Err(Failure::Check(format!("{failure}; {consequence}")));
        }
        Err(Failure::Check(format!("{what}; {consequence}")))
    }
}

pub(super) fn print(unowned: &[Unowned]) -> Result {
    let cells = |it: &Unowned| {
        let [committed, end, lag] = [it.committed, it.end, it.lag].map(optional);
        [text(&it.queue), "no owner".to_owned(), committed, end, lag]
    };
    separate(unowned)?;
    print_table(["PARTITION", "MEMBER", "COMMITTED", "END", "LAG"], &[], unowned.iter().map(cells))
}
