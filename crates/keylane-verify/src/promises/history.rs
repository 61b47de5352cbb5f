//! Numbers the histories: each sequence of steps, under each setup.

/// A period of a history. Except for `Backlog`, each step also brings one healthy message for each
/// of the keys a, b and c. Key a is in one queue, and the others are in a second one.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Step {
    Works,
    /// The fault affects only key a, as when an outage begins or ends gradually.
    PartialOutage,
    Outage,
    /// An outage that outlasts `give_up_after`.
    LongOutage,
    /// The same, but a second topic has healthy messages, and its service works.
    TopicOutage,
    /// A lagging queue delivers older messages. The service stays as it was.
    Backlog,
    /// More than a burst of invalid messages arrives, on every key. The service stays as it was.
    Invalid,
    /// Key b gets a poison message between two healthy ones. The service stays as it was.
    Poison,
}

const STEPS: [Step; 8] = [
    Step::Works,
    Step::PartialOutage,
    Step::Outage,
    Step::LongOutage,
    Step::TopicOutage,
    Step::Backlog,
    Step::Invalid,
    Step::Poison,
];

/// How a call fails during an outage.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Fault {
    Error,
    Unavailable,
    Permanent,
    Reject,
    /// An ordinary error, and `route_by` rejects the invalid messages.
    Unroutable,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Listener {
    Each,
    /// It gets batches of one key, and suspends the whole batch if a message fails.
    Orderly,
    /// The same, with `attempts_max(1)` in place of `give_up_after`.
    OrderlyWithoutRetries,
}

/// What happens in the middle of each step.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Rebalance {
    None,
    /// All queues are revoked, and return.
    AllReturn,
    /// Only the queue of key a returns. The others return with the next step.
    OneReturns,
}

#[derive(Debug, Clone, Copy)]
pub(super) struct Setup {
    pub(super) listener: Listener,
    pub(super) fault: Fault,
    pub(super) rebalance: Rebalance,
}

const LISTENERS: [(Listener, Fault); 8] = [
    (Listener::Each, Fault::Error),
    (Listener::Each, Fault::Unavailable),
    (Listener::Each, Fault::Permanent),
    (Listener::Each, Fault::Reject),
    (Listener::Each, Fault::Unroutable),
    (Listener::Orderly, Fault::Error),
    (Listener::Orderly, Fault::Permanent),
    (Listener::OrderlyWithoutRetries, Fault::Error),
];
const REBALANCES: [Rebalance; 3] = [Rebalance::None, Rebalance::AllReturn, Rebalance::OneReturns];

#[derive(Debug)]
pub(super) struct History {
    pub(super) setup: Setup,
    pub(super) steps: Vec<Step>,
}

/// Removes the lowest digit from a number whose base is the length of `choices`.
fn take<T: Copy>(number: &mut u64, choices: &[T]) -> T {
    let base = choices.len() as u64;
    let digit = usize::try_from(*number % base).expect("it is below the length");
    *number /= base;
    choices[digit]
}

impl History {
    pub(super) fn numbered(mut number: u64) -> Self {
        let (listener, fault) = take(&mut number, &LISTENERS);
        let rebalance = take(&mut number, &REBALANCES);
        let mut steps = vec![take(&mut number, &STEPS)];
        while number > 0 {
            number -= 1;
            steps.push(take(&mut number, &STEPS));
        }
        Self { setup: Setup { listener, fault, rebalance }, steps }
    }

    /// Returns the number of histories with up to this many steps.
    #[cfg(test)]
    pub(super) fn count(steps: u32) -> u64 {
        let sequences: u64 = (1..=steps).map(|length| (STEPS.len() as u64).pow(length)).sum();
        sequences * (LISTENERS.len() * REBALANCES.len()) as u64
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn each_history_has_one_number() {
        let count = History::count(3);
        let all = (0..count).map(History::numbered);
        let short = all.filter(|history| history.steps.len() <= 3);
        let distinct: BTreeSet<_> = short.map(|history| format!("{history:?}")).collect();
        assert_eq!((count, distinct.len()), (14_016, 14_016));
    }
}
