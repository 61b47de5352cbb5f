//! The partitions that no responding member owns.

use std::collections::HashSet;

use keylane_cli::{Failure, Result};
use keylane_service::operator;
use serde_json::{Value, json};

use super::cell::{items, text};
use super::members::{Group, queue_order};
use super::status::separate;
use crate::output::note;
use crate::table::print_table;

/// The most partitions that an error names.
const NAMED_MAX: usize = 5;

impl Group {
    /// Objects with `queue`, `committed`, `end` and `lag`. If the broker cannot be asked, that is noted
    /// and there are none.
    pub(super) fn unowned(&self) -> Vec<Value> {
        let owned = self.partitions().into_iter();
        let owned = owned.filter_map(|(_, it)| Some(it["queue"].as_str()?.to_owned())).collect();
        let mut found = self.look_up_unowned(&owned).unwrap_or_else(|why| {
            note(&format!("warning: cannot tell whether every partition has an owner: {why}"));
            Vec::new()
        });
        found.sort_by(|one, other| queue_order(one).cmp(&queue_order(other)));
        found
    }

    fn look_up_unowned(&self, owned: &HashSet<String>) -> Result<Vec<Value>> {
        if let Some((broker, shared)) = self.broker.as_ref().zip(self.shared.as_ref()) {
            let mut client = broker.connection.open()?;
            return Ok(operator::unowned(&mut *client, &broker.group, &shared.topics(), owned)?);
        }
        let Some(member) = self.members.first() else { return Ok(Vec::new()) };
        match self.client.post(&member.address, "unowned", &json!({"owned": owned})) {
            Ok(reply) => Ok(items(&reply.body["unowned"]).to_vec()),
            Err(refusal) if refusal.is("broker") => Err(Failure::Other(refusal.to_string())),
            // An older member lacks the route.
            Err(_) => Ok(Vec::new()),
        }
    }

    /// Fails if a member did not respond, a partition has no owner, or no member runs.
    pub(super) fn require_owners(&self, unowned: &[Value], consequence: &str) -> Result {
        let what = match unowned.len() {
            0 if self.members.is_empty() => "no member is running".to_owned(),
            0 => return self.require_all(consequence),
            count => {
                let names = unowned.iter().take(NAMED_MAX).map(|it| text(&it["queue"]));
                let more = (count > NAMED_MAX).then(|| format!("{} more", count - NAMED_MAX));
                let names: Vec<_> = names.chain(more).collect();
                format!("no responding member owns {}", names.join(", "))
            }
        };
        if let Err(failure) = self.require_all(&what) {
            return Err(Failure::Check(format!("{failure}; {consequence}")));
        }
        Err(Failure::Check(format!("{what}; {consequence}")))
    }
}

pub(super) fn print(unowned: &[Value]) -> Result {
    let cells = |it: &Value| {
        let [queue, committed, end, lag] =
            ["queue", "committed", "end", "lag"].map(|n| text(&it[n]));
        [queue, "no owner".to_owned(), committed, end, lag]
    };
    separate(unowned)?;
    print_table(["PARTITION", "MEMBER", "COMMITTED", "END", "LAG"], &[], unowned.iter().map(cells))
}
