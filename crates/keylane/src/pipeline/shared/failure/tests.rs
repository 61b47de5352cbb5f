//! Unit tests of the transitions. Times are seconds from the start.

use super::retry::Random;
use super::*;
use crate::config::FailurePolicy;
use crate::pipeline::shared::history::PastFailure;
use crate::time::Clock;

const SECOND: Duration = Duration::from_secs(1);
const AGAIN: Option<Retry> = Some(Retry::Again(SECOND));
const EXHAUSTED: Option<Retry> = Some(Retry::Exhausted);

/// A message under a policy with a constant backoff of 1 s, which gives up after 10 s.
struct Rig {
    state: FailureState,
    attempts: u32,
    start: Instant,
    outage_time: Duration,
}

impl Rig {
    fn new() -> Self {
        Self {
            state: FailureState::NONE,
            attempts: 0,
            start: Clock.now(),
            outage_time: Duration::ZERO,
        }
    }

    fn apply(&mut self, input: Input<'_>) {
        assert_eq!(self.state.next(&mut self.attempts, input), None);
    }

    fn at(&mut self, second: u32, input: fn(Arc<str>, Limits<'_>) -> Input<'_>) -> Option<Retry> {
        let policy = FailurePolicy::default().backoff(SECOND, SECOND).jitter(0.0);
        let limits = Limits {
            policy: &policy.give_up_after(10 * SECOND),
            random: &mut Random::new(1),
            outage_time: self.outage_time,
            now: self.start + second * SECOND,
        };
        self.state.next(&mut self.attempts, input("an error".into(), limits))
    }

    fn observe(&mut self, change: impl FnOnce(&mut Observation)) {
        let mut observation = Observation::new(Reported::Failed, self.state.suspicion(), false);
        change(&mut observation);
        self.apply(Input::Observed(observation));
    }
}

fn failed(error: Arc<str>, limits: Limits<'_>) -> Input<'_> {
    Input::Failed { error, requested_delay: None, earlier_attempts: 0, limits }
}

fn unavailable(error: Arc<str>, limits: Limits<'_>) -> Input<'_> {
    Input::Refused { error, is_rejected: false, is_excused: false, limits }
}

fn rejected(error: Arc<str>, limits: Limits<'_>) -> Input<'_> {
    Input::Refused { error, is_rejected: true, is_excused: false, limits }
}

fn malformed(error: Arc<str>, limits: Limits<'_>) -> Input<'_> {
    Input::Malformed { error, limits }
}

#[test]
fn an_outage_refunds_a_message_and_only_pauses_a_suspect() {
    for (is_suspect, attempts, limit) in [(false, 0, 114), (true, 2, 110)] {
        let mut rig = Rig::new();
        assert_eq!([rig.at(0, failed), rig.at(4, failed)], [AGAIN; 2]);
        rig.observe(|observation| observation.suspicion.is_suspect = is_suspect);
        rig.apply(Input::Outage);
        rig.outage_time = 100 * SECOND;
        assert_eq!(rig.attempts, attempts);
        let retries = [104, limit - 1, limit].map(|second| rig.at(second, failed));
        assert_eq!(retries, [AGAIN, AGAIN, EXHAUSTED]);
    }
}

#[test]
fn a_postponement_does_not_count() {
    let mut rig = Rig::new();
    rig.at(0, failed);
    rig.apply(Input::Postponed { is_throttled: false, now: rig.start + SECOND });
    assert_eq!([50, 58, 59].map(|second| rig.at(second, failed)), [AGAIN, AGAIN, EXHAUSTED]);
}

#[test]
fn a_refusal_uses_no_attempt_and_expires_only_beside_a_success() {
    let mut rig = Rig::new();
    assert_eq!([rig.at(0, unavailable), rig.at(60, unavailable)], [AGAIN; 2]);
    rig.observe(|observation| observation.suspicion.fails_alone = true);
    assert_eq!(rig.at(61, rejected), AGAIN);
    assert_eq!((rig.attempts, rig.state.last_result()), (0, LastResult::Rejected));
    assert_eq!((rig.at(62, unavailable), rig.attempts), (EXHAUSTED, 1));
}

#[test]
fn the_wait_of_a_malformed_message_does_not_count_for_another_failure() {
    let mut rig = Rig::new();
    rig.at(0, malformed);
    assert_eq!(rig.at(1, malformed), AGAIN);
    assert_eq!(rig.state.malformed_since(), Some(rig.start));
    rig.observe(|_| ());
    assert_eq!((rig.at(60, failed), rig.state.malformed_since()), (AGAIN, None));
}

#[test]
fn each_judgement_of_an_exhausted_message() {
    let table = [
        (Exhaustion::Confirmed, 3, true),
        (Exhaustion::Undecided(SECOND), 3, true),
        (Exhaustion::OverBudget, 2, false),
        (Exhaustion::TopicDown, 2, false),
        (Exhaustion::Excused, 0, false),
    ];
    for (exhaustion, attempts, is_exhausted) in table {
        let mut rig = Rig::new();
        assert_eq!([rig.at(0, failed), rig.at(1, failed)], [AGAIN; 2]);
        rig.observe(|observation| observation.is_last_attempt = true);
        assert_eq!(rig.at(2, failed), EXHAUSTED);
        rig.apply(Input::Judged(exhaustion, &"an error".into()));
        assert_eq!((rig.attempts, rig.state.is_exhausted()), (attempts, is_exhausted));
    }
}

#[test]
fn an_outage_since_the_last_epoch_discards_the_age_of_all_but_suspects() {
    let table = [(false, false, EXHAUSTED), (false, true, AGAIN), (true, true, EXHAUSTED)];
    for (is_suspect, has_opened, retry) in table {
        let mut rig = Rig::new();
        let now = rig.start + 20 * SECOND;
        let past = Some(PastFailure {
            age: Some(10 * SECOND),
            first_failure: None,
            ended_at: now,
            openings: 0,
            is_suspect,
            is_topic_down: false,
            candidacy: Candidacy::None,
        });
        let outage_time = rig.outage_time;
        rig.apply(Input::Restored(Restored {
            fetched_at: None,
            past,
            has_opened,
            outage_time,
            now,
        }));
        assert_eq!(rig.at(20, failed), retry);
    }
}
