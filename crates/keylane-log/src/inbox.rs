//! A source's inbox, through which other threads report appends, commit results, offset resets and
//! wake-ups.
//!
//! One mutex guards the whole state, and senders notify the condition variable. The source checks
//! the state under that mutex before it waits, so no wake-up is lost.

use std::sync::{Arc, OnceLock};
use std::time::Instant;

use keylane_source::{Position, SourceEvent};
use parking_lot::{Condvar, Mutex};

#[derive(Debug)]
pub(crate) struct Inbox {
    pub(crate) group: Arc<str>,
    state: Mutex<State>,
    changed: Condvar,
    /// The inbox of the source that reads this topic together with others.
    parent: OnceLock<Arc<Self>>,
}

#[derive(Debug)]
struct State {
    /// The queues with new records, without duplicates.
    grown: Vec<u32>,
    is_grown: Vec<bool>,
    results: Vec<SourceEvent>,
    /// Queues whose committed offset is being reset, or has been reset. The source must not commit
    /// such a queue until it has seen the reset, because the commit would undo the reset.
    moving: Vec<u32>,
    moved: Vec<(u32, Position)>,
    woken: bool,
}

/// The notifications that a source takes from its inbox.
#[derive(Debug, Default)]
pub(crate) struct Notifications {
    pub(crate) grown: Vec<u32>,
    pub(crate) moved: Vec<(u32, Position)>,
    pub(crate) woken: bool,
}

impl Inbox {
    pub(crate) fn new(group: &Arc<str>, queues: usize) -> Self {
        let state = State {
            grown: Vec::new(),
            is_grown: vec![false; queues],
            results: Vec::new(),
            moving: Vec::new(),
            moved: Vec::new(),
            woken: false,
        };
        Self {
            group: Arc::clone(group),
            state: Mutex::new(state),
            changed: Condvar::new(),
            parent: OnceLock::new(),
        }
    }

    /// Reports each later notification to `parent`, as growth of its first queue.
    pub(crate) fn report_to(&self, parent: &Arc<Self>) {
        self.parent.get_or_init(|| Arc::clone(parent));
    }

    fn notify(&self) {
        self.changed.notify_one();
        if let Some(parent) = self.parent.get() {
            parent.grown(std::iter::once(0));
        }
    }

    /// Notifies the source that these queues have new records.
    pub(crate) fn grown(&self, queues: impl Iterator<Item = u32>) {
        let mut state = self.state.lock();
        for queue in queues {
            if !std::mem::replace(&mut state.is_grown[queue as usize], true) {
                state.grown.push(queue);
            }
        }
        drop(state);
        self.notify();
    }

    pub(crate) fn result(&self, result: SourceEvent) {
        self.state.lock().results.push(result);
        self.notify();
    }

    pub(crate) fn wake(&self) {
        self.state.lock().woken = true;
        self.notify();
    }

    /// Announces an offset reset. The source may not commit this queue until it has seen the reset.
    pub(crate) fn moving(&self, queue: u32) {
        self.state.lock().moving.push(queue);
    }

    /// Completes an offset reset with the new position, or cancels the reset if `to` is `None`.
    pub(crate) fn moved(&self, queue: u32, to: Option<Position>) {
        let mut state = self.state.lock();
        match to {
            Some(to) => state.moved.push((queue, to)),
            None => {
                if let Some(at) = state.moving.iter().position(|moving| *moving == queue) {
                    state.moving.swap_remove(at);
                }
            }
        }
        drop(state);
        self.notify();
    }

    pub(crate) fn is_moving(&self, queue: u32) -> bool {
        self.state.lock().moving.contains(&queue)
    }

    /// Drains the inbox: appends the results of requests to `events`, and returns the other
    /// notifications.
    pub(crate) fn take(&self, events: &mut Vec<SourceEvent>) -> Notifications {
        let mut state = self.state.lock();
        events.append(&mut state.results);
        let notifications = Notifications {
            grown: std::mem::take(&mut state.grown),
            moved: std::mem::take(&mut state.moved),
            woken: std::mem::take(&mut state.woken),
        };
        notifications.grown.iter().for_each(|queue| state.is_grown[*queue as usize] = false);
        for (queue, _) in &notifications.moved {
            if let Some(at) = state.moving.iter().position(|moving| moving == queue) {
                state.moving.swap_remove(at);
            }
        }
        notifications
    }

    /// Waits for a notification until `deadline`. Returns `false` on timeout.
    pub(crate) fn wait(&self, deadline: Instant) -> bool {
        let mut state = self.state.lock();
        while !state.woken
            && state.grown.is_empty()
            && state.moved.is_empty()
            && state.results.is_empty()
        {
            if self.changed.wait_until(&mut state, deadline).timed_out() {
                return false;
            }
        }
        true
    }
}
