//! The thread of a shard: runs its calls; where it has none, those of a shard whose thread is
//! [held up](super::help). The listener is the only thing that it may wait for; it never ends before the
//! consumer does, whatever the listener does.
//!
//! To follow a message to a plain closure, read [`ShardThread::run`] and `look`, and skip `Helper`,
//! `ThreadState` and `visits`: they are for slow calls.

use std::sync::Arc;
use std::time::{Duration, Instant};

use super::cell::{RunsOn, ShardCell};
use super::help::Helper;
use super::worker::{Look, Worker};
use crate::pipeline::shared::chunk::Chunk;
use crate::pipeline::shared::mailbox::Mailbox;
use crate::sync::{Receiver, Sender, Waits, Woken, bounded};

mod visits;

use self::visits::goes_away;

/// A thread that has nothing to do lets others run so often before it parks, if messages come
/// [densely](DENSE). To park and to be woken costs as much as some dozens of messages; meanwhile,
/// more of them come together.
const YIELDS: usize = 6;

/// Messages come densely while so many waits in a row, and all that follow, are shorter than this. Where
/// they do not, or where other programs want the processor, a thread that yields is let run again late;
/// one that parks is woken at once.
const DENSE: (u32, Duration) = (3, Duration::from_millis(1));

/// See the module's description.
pub(crate) struct ShardThread {
    home: Arc<ShardCell>,
    mailbox: Arc<Mailbox>,
    /// An empty channel, which replaces the mailbox while the worker leaves that to other threads.
    silent: Option<(Sender<Chunk>, Receiver<Chunk>)>,
    bell: Receiver<()>,
    helper: Option<Helper>,
    /// A shard that asked for help while this thread waited.
    asked: Option<Arc<ShardCell>>,
    /// The shard that it looks at, or whose call it runs.
    pub(crate) at: Arc<ShardCell>,
    /// Its last call was a long one at home: the next may be at a shard where much more waits.
    may_go: bool,
    /// The shard whose channel is compared with ours then. With tenants, it alternates two choices.
    other: usize,
    /// The number of short waits in a row.
    short_waits: u32,
    pub(crate) worker: Worker,
}

impl ShardThread {
    /// `None` for a shard that has no thread of its own.
    pub(crate) fn new(
        home: Arc<ShardCell>,
        bell: Receiver<()>,
        helper: Option<Helper>,
        worker: Worker,
    ) -> Option<Self> {
        let RunsOn::Thread { mailbox, .. } = &home.runs_on else { return None };
        let (mailbox, at) = (Arc::clone(mailbox), Arc::clone(&home));
        let (other, may_go, short_waits) = (home.index, false, 0);
        Some(Self {
            silent: worker.shares_channel(&home).then(|| bounded(1)),
            home,
            mailbox,
            bell,
            helper,
            asked: None,
            at,
            may_go,
            other,
            short_waits,
            worker,
        })
    }

    /// The shard whose thread it is.
    pub(crate) fn home(&self) -> &Arc<ShardCell> {
        &self.home
    }

    /// Runs until the consumer stops.
    pub(crate) fn run(mut self) {
        loop {
            match self.look() {
                Look::Call => self.worker.call(&self.at),
                Look::Wait(until) => self.wait(until),
                Look::Over => return self.end(),
            }
        }
    }

    /// Nothing is called any more.
    pub(crate) fn end(&mut self) {
        self.worker.tell_stop(&self.home);
        self.home.exit();
        self.worker.shared.signals.wake();
    }

    /// Begins the next call, or finds out how long there is none.
    pub(crate) fn look(&mut self) -> Look {
        if let Some(thread) = self.home.thread() {
            thread.looks();
        }
        let visited = std::mem::replace(&mut self.at, Arc::clone(&self.home));
        let visited = Some(visited).filter(|cell| !Arc::ptr_eq(cell, &self.home));
        let asking = visited.or_else(|| self.asked.take());
        let goes = std::mem::take(&mut self.may_go) && self.goes_first();
        let look = if goes { Look::Call } else { self.look_here() };
        let until = match look {
            Look::Wait(until) if self.worker.has_listener() => until,
            _ => {
                asking.iter().for_each(|cell| self.hand_on(cell));
                return look;
            }
        };
        if self.visit(asking, until) { Look::Call } else { look }
    }

    /// Looks at the shard that it is at. Where a long call begins there, others are asked for help.
    fn look_here(&mut self) -> Look {
        let (cell, home) = (&self.at, &self.home);
        let is_home = Arc::ptr_eq(cell, home);
        let (look, left) =
            self.worker.look(cell, home, |shard, now| goes_away(shard, home, is_home, now));
        if let Some((has_work, due)) = left.flatten() {
            self.may_go = is_home;
            self.ask_for_help(has_work, due);
        }
        look
    }

    /// Returns whether something has come that ends a [`wait`](Self::wait) before its time.
    pub(crate) fn is_woken(&self) -> bool {
        self.waits().is_over()
    }

    fn waits(&self) -> Waits<'_, Chunk> {
        let asked = self.helper.as_ref().map(|helper| &helper.asked);
        let silent = self.silent.as_ref().filter(|_| self.worker.leaves_channel);
        let chunks = silent.map_or(&self.mailbox.chunks, |(_, chunks)| chunks);
        Waits { chunks, bell: &self.bell, asked }
    }

    /// Waits for the channel, or until the time given.
    fn wait(&mut self, until: Option<Instant>) {
        if let Some(thread) = self.home.thread() {
            thread.waits();
        }
        let clock = self.worker.shared.clock;
        let began = clock.now();
        // A yield beside an async runtime's busy workers would cost a whole time slice.
        let yields = if self.short_waits < DENSE.0 || self.worker.is_async() { 0 } else { YIELDS };
        for _ in 0..yields {
            if self.is_woken() {
                break;
            }
            std::thread::yield_now();
        }
        let heard = self.waits().wait(until);
        self.take(heard);
        let is_short = clock.now().saturating_duration_since(began) < DENSE.1;
        self.short_waits = if is_short { self.short_waits.saturating_add(1) } else { 0 };
    }

    fn take(&mut self, heard: Woken<Chunk>) {
        match heard {
            Woken::Chunk(chunk) => {
                if let Some(thread) = self.home.thread() {
                    thread.looks(); // Before the channel counts one less.
                }
                self.mailbox.taken(chunk.len(), &self.worker.shared.signals);
                self.home.shard.lock().offer(chunk);
            }
            Woken::Asked(shard) => {
                self.asked = self.helper.as_ref().map(|helper| helper.answer(shard));
            }
            Woken::Nothing => {}
        }
    }
}

#[cfg(test)]
mod tests;
