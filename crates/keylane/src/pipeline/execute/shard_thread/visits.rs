//! The visits of a shard's thread to other shards, whose threads are held up: how it finds one that has
//! something to call, and how it leaves. [`help`](crate::pipeline::execute::help) proves that nothing is
//! forgotten.

use std::sync::Arc;
use std::time::Instant;

use super::ShardThread;
use crate::pipeline::execute::cell::ShardCell;
use crate::pipeline::execute::worker::Look;
use crate::pipeline::shard::Shard;

/// A shard is helped by a thread that has work at home if so many times more waits in its channel.
const MUCH_MORE: usize = 4;

impl ShardThread {
    /// Begins a call at another shard, if much more waits there than at home; others are asked to look
    /// after home meanwhile. Returns whether there was one. One shard is compared a time: to compare
    /// all costs more than it brings.
    pub(super) fn goes_first(&mut self) -> bool {
        let Some(helper) = &self.helper else { return false };
        let cell = if let Some(tenants) = self.worker.tenants() {
            // Channels say nothing then, and one tenant's flood may leave no thread idle to help.
            self.other ^= 1;
            let laggard = tenants.laggard().shard().filter(|_| self.other & 1 == 0);
            let laggard = laggard.map(|shard| Arc::clone(&helper.cells[shard]));
            laggard.or_else(|| helper.next()).filter(|cell| !Arc::ptr_eq(cell, &self.home))
        } else {
            let cell = &helper.cells[self.other];
            let is_busier = cell.waiting() > MUCH_MORE * (self.home.waiting() + 1);
            self.other = (self.other + usize::from(!is_busier)) % helper.cells.len();
            is_busier.then(|| Arc::clone(cell))
        };
        let Some(cell) = cell else { return false };
        let shard = cell.index;
        let began = self.begins_at(cell);
        if began {
            self.hand_on(&self.home);
        } else if let Some(tenants) = self.worker.tenants() {
            tenants.laggard().report(shard, 0);
        }
        began
    }

    /// Begins a call at a shard that needs help: the one that is `asking`, then any other. Returns
    /// whether there was one. At home there is nothing to call until `due`.
    pub(super) fn visit(
        &mut self,
        mut asking: Option<Arc<ShardCell>>,
        due: Option<Instant>,
    ) -> bool {
        while let Some(cell) = asking.take().or_else(|| self.helper.as_ref()?.next()) {
            if self.begins_at(cell) {
                if let Some(due) = due {
                    self.worker.shared.look_again_at(due, &self.home);
                }
                return true;
            }
        }
        false
    }

    /// Begins a call at this shard, or leaves it again.
    fn begins_at(&mut self, cell: Arc<ShardCell>) -> bool {
        self.at = cell;
        match self.look_here() {
            Look::Call => return true,
            Look::Wait(until) => self.leave(until),
            Look::Over => self.leave(None),
        }
        false
    }

    /// Asks for help as a long call begins: with what is left at its shard, and with what is at home.
    pub(super) fn ask_for_help(&self, has_work: bool, due: Option<Instant>) {
        let cell = &self.at;
        if let Some(thread) = cell.thread().filter(|_| has_work || cell.waiting() > 0) {
            thread.ask();
        }
        if let Some(due) = due {
            self.worker.shared.look_again_at(due, cell);
        }
        let is_away = !Arc::ptr_eq(cell, &self.home);
        let came = || !self.mailbox.chunks.is_empty() || !self.bell.is_empty();
        if let Some(home) = self.home.thread().filter(|_| is_away && came()) {
            home.ask();
        }
    }

    /// Leaves the shard that it visits: there is nothing to call until then.
    fn leave(&mut self, until: Option<Instant>) {
        let (shared, cell) = (&self.worker.shared, &self.at);
        if cell.thread().is_some_and(|thread| thread.is_in_call()) {
            // Its thread looks when it is back. No thread is asked again before there is something.
            if let Some(until) = until {
                shared.look_again_at(until, cell);
            }
        } else if until.is_some() || shared.gate.is_stopping() {
            // Its thread waits, perhaps for longer; or it may end by now.
            cell.nudge();
        }
        self.at = Arc::clone(&self.home);
    }

    /// Has another thread look at this shard: here is something to call at home.
    pub(super) fn hand_on(&self, cell: &Arc<ShardCell>) {
        let shared = &self.worker.shared;
        let now = shared.clock.now();
        let left = cell.waiting() > 0 || cell.shard.lock().has_work(now, None);
        let has_grant =
            || self.worker.permits().is_some_and(|permits| permits.has_grant(cell.index));
        if left || has_grant() || shared.gate.is_stopping() {
            cell.nudge();
        }
    }
}

/// Notes that a call of this shard begins on the thread of `home`. If it takes long, returns whether the
/// shard has something else to call, and when its next lane is due.
pub(super) fn goes_away(
    shard: &Shard,
    home: &ShardCell,
    is_home: bool,
    now: Instant,
) -> Option<(bool, Option<Instant>)> {
    let thread = home.thread()?;
    let is_long = shard.is_slow() || !is_home;
    thread.calls(now, is_long);
    (is_long && thread.may_ask()).then(|| (shard.has_work(now, Some(now)), shard.next_due()))
}
