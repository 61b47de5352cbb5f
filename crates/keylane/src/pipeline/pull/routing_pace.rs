//! Limits how long one step of the source thread runs the user's routing functions. A state machine
//! without a clock.
//!
//! Until a step ends, no routed message reaches its shard, nothing is committed, and the source is
//! not polled. So a backlog is routed in *slices*, whose size follows the functions' speed, and a
//! step starts no further slice once its time is used up. Queues then take turns.

use std::time::Duration;

use super::listed::Listed;
use crate::config::Config;

/// The routing time after which a step ends. It is well below the second that `health` waits for a
/// step, and above the time that a function which only parses needs for a fetch.
const STEP_TIME: Duration = Duration::from_millis(250);
/// The intended duration of a slice.
const SLICE_TIME: Duration = Duration::from_millis(50);
/// The most messages in a slice, per routing thread. It bounds the step in which a fast function
/// turns slow, and spreads the cost of reading the clock.
const SLICE_MAX: usize = 256;
/// The routing pool gives a thread no fewer messages, and starts only for two such portions.
const POOL_PORTION: usize = 4;

#[derive(Debug)]
pub(crate) struct RoutingPace {
    /// The size that the latest slices of all queues suggest. It protects the other queues when a
    /// function turns slow.
    slice: usize,
    /// The same for each queue, by slot, because a function can be slow for only one topic.
    queue_slices: Vec<usize>,
    slice_min: usize,
    slice_max: usize,
    /// The routing time of the current step.
    spent: Duration,
    /// The slots of the queues that have used up a step. They wait until a step has time left.
    served: Listed,
    has_deferred: bool,
}

impl RoutingPace {
    /// Returns `None` if routing runs no function of the user.
    pub(crate) fn new(config: &Config) -> Option<Self> {
        let has_functions =
            config.route_by.is_some() || config.order_by.is_some() || config.tenants.is_some();
        has_functions.then(|| Self::with_threads(config.route_threads))
    }

    fn with_threads(threads: Option<usize>) -> Self {
        let slice_min = threads.map_or(1, |threads| POOL_PORTION * threads.max(2));
        Self {
            slice: slice_min,
            queue_slices: Vec::new(),
            slice_min,
            slice_max: SLICE_MAX * threads.unwrap_or(1),
            spent: Duration::ZERO,
            served: Listed::default(),
            has_deferred: false,
        }
    }

    pub(crate) fn begin_step(&mut self) {
        if self.spent < STEP_TIME && !self.served.is_empty() {
            self.served.take();
        }
        self.spent = Duration::ZERO;
        self.has_deferred = false;
    }

    /// Returns how many messages the queue in this slot may route now, or `None` if it must wait
    /// for a later step.
    pub(crate) fn next_slice(&mut self, slot: usize) -> Option<usize> {
        let must_wait = self.spent >= STEP_TIME || self.served.iter().any(|served| served == slot);
        self.has_deferred |= must_wait;
        let own = self.queue_slices.get(slot).copied().unwrap_or(self.slice_min);
        (!must_wait).then_some(own.min(self.slice))
    }

    /// Records how long a slice of this many messages took, and whether all of them were admitted.
    pub(crate) fn record(&mut self, slot: usize, messages: usize, took: Duration, is_whole: bool) {
        if self.queue_slices.len() <= slot {
            self.queue_slices.resize(slot + 1, self.slice_min);
        }
        for slice in [&mut self.slice, &mut self.queue_slices[slot]] {
            if took > SLICE_TIME {
                let fitting = messages as u128 * SLICE_TIME.as_nanos() / took.as_nanos();
                *slice = usize::try_from(fitting).unwrap_or(messages).max(self.slice_min);
            } else if is_whole && messages >= *slice && took <= SLICE_TIME / 2 {
                *slice = (2 * *slice).min(self.slice_max);
            }
        }
        self.spent += took;
        if self.spent >= STEP_TIME {
            self.served.add(slot);
        }
    }

    /// Returns whether a queue waits for the next step, which should then follow at once.
    pub(crate) fn has_deferred(&self) -> bool {
        self.has_deferred
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Runs a step in which three queues have endless backlogs. Returns how many messages each has
    /// routed, but stops a queue at 1,000.
    fn step(pace: &mut RoutingPace, per_message: Duration) -> [usize; 3] {
        pace.begin_step();
        [0, 1, 2].map(|slot| {
            let mut routed = 0;
            while routed < 1_000
                && let Some(slice) = pace.next_slice(slot)
            {
                pace.record(slot, slice, per_message * u32::try_from(slice).unwrap(), true);
                routed += slice;
            }
            routed
        })
    }

    #[test]
    fn queues_take_turns_at_a_slow_function() {
        let mut pace = RoutingPace::with_threads(None);
        let steps = [(); 5].map(|()| step(&mut pace, Duration::from_millis(100)));
        assert_eq!(steps, [[3, 0, 0], [0, 3, 0], [0, 0, 3], [0, 0, 0], [3, 0, 0]]);
        assert!(pace.has_deferred());
    }

    #[test]
    fn a_fast_function_is_never_deferred_and_one_slice_notices_that_it_is_slow() {
        let mut pace = RoutingPace::with_threads(None);
        assert_eq!(step(&mut pace, Duration::from_micros(10)), [1_023; 3]);
        assert!(!pace.has_deferred());
        let steps = [(); 2].map(|()| step(&mut pace, Duration::from_millis(100)));
        assert_eq!(steps, [[SLICE_MAX, 0, 0], [0, 3, 0]]);
    }

    #[test]
    fn a_fast_queue_does_not_enlarge_the_slices_of_a_slow_one() {
        let mut pace = RoutingPace::with_threads(None);
        for _ in 0..10 {
            let slice = pace.next_slice(0).unwrap();
            pace.record(0, slice, Duration::ZERO, true);
        }
        assert_eq!([0, 1].map(|slot| pace.next_slice(slot)), [Some(SLICE_MAX), Some(1)]);
    }
}
