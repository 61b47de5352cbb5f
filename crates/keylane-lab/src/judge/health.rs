//! Checks that a consumer's health reports its stalls. The check is a state machine without a
//! clock.

use std::collections::BTreeMap;
use std::time::Duration;

use keylane_source::QueueId;

use crate::protocol::Health;

/// How long a stall may go unreported: the target of 15 s, plus slack for a loaded machine.
const REPORT_WITHIN: Duration = Duration::from_secs(20);
/// How long a member may keep reporting a problem for a queue that it no longer owns.
const CLEAR_WITHIN: Duration = Duration::from_secs(8);
/// The minimum time without progress that counts as a stall.
const STALL_MIN: Duration = Duration::from_secs(3);
/// The maximum time that one observation adds to a stall. A longer gap means that the test was
/// starved of CPU, and then the consumer was starved too.
const STEP_MAX: Duration = Duration::from_secs(1);

/// Whether the member is ready and has no problems. Every member must be healthy after a recovery.
pub(crate) fn is_healthy(member: &Health) -> bool {
    member.is_ready && member.problems.is_empty()
}

fn owns(member: &Health, queue: u32) -> bool {
    member.queues.iter().any(|(own, _)| *own == queue)
}

/// The phrases that a health problem's text must contain, ignoring case. The default accepts any
/// text.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Diagnosis(Vec<Vec<String>>);

impl Diagnosis {
    /// Adds the requirement that the text contains one of these phrases, such as the different
    /// wordings of a root cause or the names of a broker.
    #[must_use]
    pub fn mentions_any<T: AsRef<str>>(mut self, phrases: impl IntoIterator<Item = T>) -> Self {
        self.0.push(phrases.into_iter().map(|phrase| phrase.as_ref().to_lowercase()).collect());
        self
    }

    fn matches(&self, text: &str) -> bool {
        let text = text.to_lowercase();
        self.0.iter().all(|phrases| phrases.iter().any(|phrase| text.contains(phrase)))
    }
}

/// Checks that a group's health explains its stalls.
///
/// - If a queue has messages and makes no progress, its owner must report a problem that matches the
///   [`Diagnosis`]. If the queue has no owner, any member may report it. The total time without a
///   matching problem may not exceed 20 s, so a problem that flaps or stops naming its cause also
///   fails.
/// - Instead of the cause, a problem may name another stalled queue whose own problem names the cause.
/// - A member's problem with a queue clears once the queue is revoked.
///
/// Start a new check whenever a fault starts or ends.
#[derive(Debug, Default)]
pub(crate) struct HealthCheck {
    diagnosis: Diagnosis,
    /// The name of each queue.
    names: Vec<String>,
    stalls: BTreeMap<u32, Stall>,
    /// How long each queue has had a problem in a member that does not own it.
    stale: BTreeMap<u32, Duration>,
}

#[derive(Debug, Default)]
struct Stall {
    position: u64,
    duration: Duration,
    unexplained: Duration,
    is_explained: bool,
}

impl HealthCheck {
    /// Creates a check that accepts only problems which match `diagnosis`.
    pub(crate) fn new(diagnosis: Diagnosis, queues: &[QueueId]) -> Self {
        Self {
            diagnosis,
            names: queues.iter().map(QueueId::to_string).collect(),
            ..Self::default()
        }
    }

    /// Records an observation. `elapsed` is the time since the previous observation. `backlog` has
    /// the position of each queue with unprocessed messages; omit queues that are paused, delayed
    /// or throttled on purpose.
    pub(crate) fn observe(
        &mut self,
        elapsed: Duration,
        backlog: &BTreeMap<u32, u64>,
        members: &[Health],
    ) -> Result<(), String> {
        let elapsed = elapsed.min(STEP_MAX);
        self.stalls.retain(|queue, stall| backlog.get(queue) == Some(&stall.position));
        for (&queue, &position) in backlog {
            let stall = self.stalls.entry(queue).or_insert(Stall { position, ..Stall::default() });
            let problems = problems_of(queue, members);
            stall.duration += elapsed;
            let is_named =
                |other: &&u32| problems.iter().any(|it| it.contains(&self.names[**other as usize]));
            let indirect = backlog.keys().filter(is_named).flat_map(|it| problems_of(*it, members));
            stall.is_explained =
                problems.iter().copied().chain(indirect).any(|text| self.diagnosis.matches(text));
            if !stall.is_explained {
                stall.unexplained += elapsed;
            }
            if stall.unexplained > REPORT_WITHIN {
                let stalled = format!(
                    "{} is stalled at {position} for {:.0?}",
                    self.names[queue as usize], stall.duration
                );
                return Err(match problems[..] {
                    [] => format!("silent stall: {stalled}"),
                    _ => format!("no root cause: {stalled}, expected {:?}", self.diagnosis.0),
                });
            }
        }
        self.check_revoked(elapsed, members)
    }

    /// Whether every stalled queue had a matching problem at the last observation.
    pub(crate) fn explains_all_stalls(&self) -> bool {
        self.stalls.values().all(|stall| stall.is_explained || stall.duration < STALL_MIN)
    }

    fn check_revoked(&mut self, elapsed: Duration, members: &[Health]) -> Result<(), String> {
        let before = std::mem::take(&mut self.stale);
        for member in members {
            let queues = member.problems.iter().filter_map(|(queue, _)| *queue);
            for queue in queues.filter(|queue| !owns(member, *queue)) {
                let duration = before.get(&queue).copied().unwrap_or_default() + elapsed;
                if duration > CLEAR_WITHIN {
                    return Err(format!(
                        "stale problem: queue {queue} was revoked {duration:.0?} ago"
                    ));
                }
                self.stale.insert(queue, duration);
            }
        }
        Ok(())
    }
}

fn problems_of(queue: u32, members: &[Health]) -> Vec<&str> {
    let has_owner = members.iter().any(|member| owns(member, queue));
    members
        .iter()
        .filter(|member| !has_owner || owns(member, queue))
        .flat_map(|member| &member.problems)
        .filter(|(about, _)| about.is_none_or(|about| about == queue))
        .map(|(_, text)| text.as_str())
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    const CAUSE: &str = "Broker 3: connection refused";

    fn member(owns: u32, problem: Option<(Option<u32>, &str)>) -> Health {
        let problems = problem.iter().map(|(about, text)| (*about, (*text).to_owned())).collect();
        Health { is_ready: true, queues: vec![(owns, 0)], problems }
    }

    /// Observes queue 0 once a second for a minute, and returns the kind of violation.
    fn violation(at: impl Fn(u64) -> (u64, Vec<Health>)) -> Option<String> {
        let diagnosis = Diagnosis::default().mentions_any(["refused", "reset"]);
        let mut check =
            HealthCheck::new(diagnosis.mentions_any(["broker 3"]), &[QueueId::new("t", 0)]);
        let result = (0..60).map(at).try_for_each(|(position, members)| {
            check.observe(STEP_MAX, &BTreeMap::from([(0, position)]), &members)
        });
        result.err().map(|error| error.split(':').next().unwrap().to_owned())
    }

    #[test]
    fn accepts_slow_progress_and_reported_stalls() {
        assert_eq!(violation(|second| (second / 10, vec![member(0, None)])), None);
        for (owns, about) in [(0, Some(0)), (0, None), (1, None)] {
            let late = |second| (0, vec![member(owns, (second > 15).then_some((about, CAUSE)))]);
            assert_eq!(violation(late), None);
        }
    }

    #[test]
    fn rejects_missing_flapping_and_unrelated_problems() {
        let flapping = |second| (0, vec![member(0, (second % 2 == 0).then_some((None, CAUSE)))]);
        let unrelated = |_| (0, vec![member(0, None), member(1, Some((None, CAUSE)))]);
        assert_eq!(violation(|_| (0, vec![member(0, None)])).unwrap(), "silent stall");
        assert_eq!(violation(flapping).unwrap(), "silent stall");
        assert_eq!(violation(unrelated).unwrap(), "silent stall");
    }

    #[test]
    fn rejects_a_problem_that_loses_its_cause_or_object() {
        for later in ["broker 3 failed", "connection refused"] {
            let text = |second| if second < 10 { CAUSE } else { later };
            let found = violation(|second| (0, vec![member(0, Some((None, text(second))))]));
            assert_eq!(found.unwrap(), "no root cause");
        }
    }

    #[test]
    fn rejects_a_problem_of_a_revoked_queue() {
        let found = violation(|second| (second, vec![member(0, Some((Some(1), CAUSE)))]));
        assert_eq!(found.unwrap(), "stale problem");
    }
}
