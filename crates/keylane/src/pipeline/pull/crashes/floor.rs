//! Lets one consumer of the process at a time run a message alone, while the others start no call.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, LazyLock, Weak};

use parking_lot::Mutex;

use crate::pipeline::shared::Shared;

/// The consumers with crash isolation that one crash would end together.
#[derive(Default)]
pub(crate) struct Floor {
    is_taken: AtomicBool,
    members: Mutex<Vec<Member>>,
}

struct Member {
    shared: Weak<Shared>,
    has_floor: bool,
    /// It has had no call since it saw the present holder.
    is_quiet: bool,
}

/// Who has the floor.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Holder {
    Nobody,
    Me { are_others_quiet: bool },
    Other,
}

impl Member {
    fn is(&self, shared: &Arc<Shared>) -> bool {
        std::ptr::eq(self.shared.as_ptr(), Arc::as_ptr(shared))
    }
}

impl Floor {
    pub(super) fn of_process() -> Arc<Self> {
        static FLOOR: LazyLock<Arc<Floor>> = LazyLock::new(Arc::default);
        Arc::clone(&FLOOR)
    }

    pub(crate) fn join(&self, shared: &Arc<Shared>) {
        let mut members = self.members.lock();
        members.retain(|member| member.shared.strong_count() > 0);
        members.push(Member { shared: Arc::downgrade(shared), has_floor: false, is_quiet: false });
    }

    pub(crate) fn is_taken(&self) -> bool {
        self.is_taken.load(Ordering::Acquire)
    }

    /// Takes the floor if it is wanted and free, or gives it up if it is not wanted. `is_quiet` says
    /// that the consumer starts no call and runs none, and stays so while another one has the floor.
    pub(crate) fn update(&self, shared: &Arc<Shared>, wants: bool, is_quiet: bool) -> Holder {
        let mut members = self.members.lock();
        members.retain(|it| it.shared.upgrade().is_some_and(|it| !it.ending.has_ended()));
        let is_other = |member: &&Member| !member.is(shared);
        let is_theirs = members.iter().filter(is_other).any(|member| member.has_floor);
        let Some(me) = members.iter_mut().find(|member| member.is(shared)) else {
            return Holder::Nobody;
        };
        let has_floor = wants && !is_theirs;
        let mut has_news = std::mem::replace(&mut me.has_floor, has_floor) != has_floor;
        let is_quiet = is_quiet && is_theirs;
        has_news |= std::mem::replace(&mut me.is_quiet, is_quiet) != is_quiet;
        self.is_taken.store(has_floor || is_theirs, Ordering::Release);
        let others = members.iter().filter(is_other);
        let are_others_quiet = others.clone().all(|member| member.is_quiet);
        let woken: Vec<_> = others.filter(|_| has_news).map(|it| it.shared.upgrade()).collect();
        drop(members);
        woken.iter().flatten().for_each(|other| other.signals.wake());
        match (has_floor, is_theirs) {
            (true, _) => Holder::Me { are_others_quiet },
            (false, true) => Holder::Other,
            (false, false) => Holder::Nobody,
        }
    }
}
