//! Counts the messages in a shard that a rule would cover.

use keylane_source::Message;

use crate::config::Rule;
use crate::pipeline::shard::Shard;
use crate::pipeline::shard::waiting::Waiting;
use crate::pipeline::shared::chunk::Tag;

impl Shard {
    pub(crate) fn count_matches(&self, rule: &Rule) -> usize {
        let covers = |message: &Message, tag: &Tag| {
            rule.covers(message, tag.routing_key(message), tag.tenant().map(|tenant| tenant.name()))
        };
        let in_waiting = |waiting: &Waiting| {
            let mut matches = 0;
            let mut is_covered = false;
            let mut in_memory = 0;
            for held in waiting.iter() {
                is_covered = covers(&held.message, &held.tag);
                matches += usize::from(is_covered);
                in_memory += 1;
            }
            // Spilled messages are not read. Assume that they match if the last one in memory does.
            matches + if is_covered { waiting.total() - in_memory } else { 0 }
        };
        let mut matches =
            self.in_flight.messages().filter(|active| covers(active.message, active.tag)).count();
        matches += self.intake.messages().filter(|(message, tag)| covers(message, tag)).count();
        for lane in self.lanes.iter() {
            matches += lane.head.iter().filter(|held| covers(&held.message, &held.tag)).count();
            matches += in_waiting(&lane.rest);
        }
        for (_, backlog) in self.tenants.iter().flat_map(|tenants| tenants.backlogs()) {
            matches += in_waiting(backlog.waiting());
        }
        matches
    }
}
