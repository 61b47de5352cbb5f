//! The delivery failures that flushes have yet to report.
//!
//! A failure is reported to the first thread that flushes, because a program may send on some
//! threads and flush on another. It is also reported to the thread that sent the message, which
//! would otherwise take its own flush as proof that the message is stored.

use std::sync::{Arc, Weak};

thread_local! {
    static ALIVE: Arc<()> = Arc::new(());
}

/// Identifies a thread for as long as it runs. The default is a thread that has exited.
#[derive(Debug, Default)]
pub(super) struct Sender(Weak<()>);

impl Sender {
    pub(super) fn current() -> Self {
        Self(ALIVE.try_with(Arc::downgrade).unwrap_or_default())
    }

    fn is_alive(&self) -> bool {
        self.0.strong_count() > 0
    }
}

/// A number of failed messages, and the first one's error.
#[derive(Debug)]
pub(super) struct Failed {
    pub(super) count: u64,
    pub(super) first: String,
}

#[derive(Debug, Default)]
pub(super) struct Failures {
    /// The failures since any thread's last flush.
    unreported: Option<Failed>,
    /// The threads whose messages have failed since their own last flush.
    owners: Vec<Owner>,
}

#[derive(Debug)]
struct Owner {
    sender: Sender,
    failed: Failed,
    /// How many of these failures are also counted in `unreported`.
    unreported: u64,
}

impl Failures {
    pub(super) fn record(&mut self, sender: Sender, error: impl Fn() -> String) {
        self.unreported.get_or_insert_with(|| Failed { count: 0, first: error() }).count += 1;
        if let Some(index) = self.position(&sender) {
            self.owners[index].failed.count += 1;
            self.owners[index].unreported += 1;
            return;
        }
        let failed = Failed { count: 1, first: error() };
        self.owners.push(Owner { sender, failed, unreported: 1 });
        self.owners.retain(|owner| owner.sender.is_alive());
    }

    pub(super) fn has_unreported(&self) -> bool {
        self.unreported.is_some()
    }

    /// Removes and returns the failures that no flush has reported, and all those of `sender`.
    pub(super) fn take(&mut self, sender: &Sender) -> Option<Failed> {
        let own = self.position(sender).map(|index| self.owners.swap_remove(index));
        for owner in &mut self.owners {
            owner.unreported = 0;
        }
        let unreported = self.unreported.take();
        let Some(mut own) = own else { return unreported };
        own.failed.count += unreported.map_or(0, |all| all.count) - own.unreported;
        Some(own.failed)
    }

    /// Removes all failures, and returns the first that no flush has reported.
    pub(super) fn clear(&mut self) -> Option<Failed> {
        std::mem::take(self).unreported
    }

    fn position(&self, sender: &Sender) -> Option<usize> {
        self.owners.iter().position(|owner| owner.sender.0.ptr_eq(&sender.0))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_failure_counts_once_for_its_sender_and_once_for_the_first_flush() {
        let threads = [Arc::new(()), Arc::new(())];
        let sender = |index: usize| Sender(Arc::downgrade(&threads[index]));
        let mut failures = Failures::default();
        for (index, error) in [(1, "a"), (0, "b"), (1, "c")] {
            failures.record(sender(index), || error.to_owned());
        }
        let mut take = |index| failures.take(&sender(index)).map(|it| (it.count, it.first));
        let expected = [Some((3, "b".to_owned())), None, Some((2, "a".to_owned())), None];
        assert_eq!([0, 0, 1, 1].map(&mut take), expected);
    }

    #[test]
    fn threads_that_have_exited_are_forgotten() {
        let mut failures = Failures::default();
        for _ in 0..3 {
            let exited = std::thread::spawn(Sender::current).join().unwrap();
            failures.record(exited, String::new);
        }
        assert!(failures.owners.is_empty());
        assert_eq!(failures.take(&Sender::current()).map(|failed| failed.count), Some(3));
    }
}
