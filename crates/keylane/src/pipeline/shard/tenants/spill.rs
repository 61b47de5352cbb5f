//! Decides which of a shard's backlogs keep messages in memory when the rest is spilled.
//!
//! A tenant has a backlog for each partition in each shard. Even one message of each can fill the budget
//! if messages are large, so a tenant's backlogs share one allowance, and take turns at it.

use ahash::HashMap;

use super::{TenantQueue, TenantQueues};
use crate::pipeline::shard::waiting::{Reading, SpillPlan};
use crate::pipeline::shared::tenant::TenantId;

impl TenantQueues {
    /// Moves messages to and from the spill file, and returns whether the shard has to be woken.
    /// What is read for a tenant may only join the memory that it has `blocked` in lanes, tickets and
    /// letters, so that limits it.
    pub(in crate::pipeline::shard) fn spill(
        &mut self,
        plan: &mut SpillPlan,
        blocked: &HashMap<TenantId, usize>,
    ) -> bool {
        let mut has_news = false;
        self.has_spilled = false;
        for slot in self.all_slots() {
            let queue = &mut self.queues[slot];
            let reading = match blocked.get(&queue.tenant.id()) {
                Some(memory) if plan.blocked_max.is_some_and(|most| *memory > most) => {
                    Reading::Never
                }
                Some(_) => Reading::WithinRoom,
                None => Reading::Always,
            };
            let is_full = reading == Reading::Never;
            has_news |= std::mem::replace(&mut queue.is_full, is_full) != is_full;
            let has_loaded = queue.spill(plan, reading);
            self.has_spilled |= queue.backlogs.iter().any(|it| it.waiting().has_tail());
            self.refresh(slot);
            if has_loaded {
                has_news = true;
                self.check_later(slot);
            }
        }
        has_news
    }
}

impl TenantQueue {
    /// Returns whether messages have arrived at the front of a backlog.
    fn spill(&mut self, plan: &mut SpillPlan, reading: Reading) -> bool {
        let all = self.backlogs.len();
        // Backlogs of small messages stay within their quotas, and so within this.
        let allowance = plan.tenant_quota.max(2 * all * plan.quota);
        // The file has no room before spilled messages, so what is in front of them has to stay.
        let staying = self.backlogs.iter().map(|it| it.waiting()).filter(|it| it.has_tail());
        let mut used: usize = staying.map(|it| it.front_cost(plan.quota)).sum();
        let mut has_loaded = false;
        for nth in 0..all {
            let backlog = &mut self.backlogs[(self.next_backlog + nth) % all];
            if backlog.waiting().has_tail() {
                used -= backlog.waiting().front_cost(plan.quota);
            }
            // The one whose turn it is always gets its front, so that no partition starves.
            let has_room = nth == 0 || used < allowance;
            has_loaded |= backlog.spill(plan, if has_room { reading } else { Reading::Evict });
            used += backlog.waiting().front_cost(plan.quota);
        }
        has_loaded
    }
}
