//! Tracks which skip and dead-letter rules have nothing left to cover.
//!
//! A spent rule stays in force, because a seek or a new partition can bring messages that it covers.
//! It is only no longer reported as a problem.

use std::collections::HashMap;

use keylane::{
    Effect, Metrics, Position, QueueId, QueueMetrics, Rule, ShardMetrics, Subject, Until,
};

#[derive(Clone, Default)]
pub(crate) struct Spent(Vec<Progress>);

#[derive(Clone)]
struct Progress {
    rule: Rule,
    /// For a rule that ends at a time: each partition's end when that time had passed.
    ends: HashMap<QueueId, Position>,
    /// Once everything up to the rule's end is admitted: per shard, the number of deliveries by which
    /// it will have received all of that. Until then, matches in its channel cannot be counted.
    received_at: Option<Vec<u64>>,
    is_spent: bool,
}

fn until(rule: &Rule) -> Option<&Until> {
    match &rule.effect {
        Effect::Skip(until) | Effect::DeadLetter(until) => Some(until),
        _ => None,
    }
}

impl Spent {
    pub(crate) fn can_be_spent(rule: &Rule) -> bool {
        until(rule).is_some()
    }

    /// Takes the rules in force. `has_matches` says whether a shard has a message that a rule covers.
    pub(crate) fn review(
        &mut self,
        rules: Vec<Rule>,
        (metrics, now_ms): (&Metrics, i64),
        has_matches: impl Fn(&Rule) -> bool,
    ) {
        let mut earlier = std::mem::take(&mut self.0);
        for rule in rules.into_iter().filter(Self::can_be_spent) {
            let mut progress = match earlier.iter().position(|progress| progress.rule == rule) {
                Some(index) => earlier.swap_remove(index),
                None => Progress { rule, ends: HashMap::new(), received_at: None, is_spent: false },
            };
            let is_finished =
                progress.has_passed(&metrics.queues, now_ms, |it| it.watermark.map(Position::from));
            // A stuck key that the rule does not cover holds the watermark back.
            let is_received = progress.is_received(metrics, now_ms);
            progress.is_spent = is_finished || (is_received && !has_matches(&progress.rule));
            self.0.push(progress);
        }
    }

    pub(crate) fn has(&self, rule: &Rule) -> bool {
        self.0.iter().any(|progress| progress.is_spent && progress.rule == *rule)
    }

    /// Returns whether only spent rules are behind the engine's problem `rule`, which leaves out
    /// tenants' limits.
    pub(crate) fn covers_all_temporary(&self, rules: &[Rule]) -> bool {
        let is_lasting = |rule: &Rule| {
            matches!((&rule.subject, &rule.effect), (Subject::Tenant(_), Effect::Limit(_)))
        };
        rules.iter().all(|rule| is_lasting(rule) || self.has(rule))
    }
}

impl Progress {
    fn is_received(&mut self, metrics: &Metrics, now_ms: i64) -> bool {
        if !self.has_passed(&metrics.queues, now_ms, |queue| queue.admitted_to) {
            self.received_at = None;
            return false;
        }
        let incoming = |it: &ShardMetrics| it.waiting.saturating_sub(it.parked) + it.overflow;
        let shards = metrics.shards.iter();
        let Some(targets) = &self.received_at else {
            self.received_at = Some(shards.map(|it| it.delivered + incoming(it)).collect());
            return false;
        };
        shards.zip(targets).all(|(it, target)| incoming(it) == 0 || it.delivered >= *target)
    }

    /// Whether this position of each partition has reached the rule's end.
    fn has_passed(
        &mut self,
        queues: &[QueueMetrics],
        now_ms: i64,
        position: fn(&QueueMetrics) -> Option<Position>,
    ) -> bool {
        let topic = self.rule.topic.as_deref();
        let queues = queues.iter().filter(|it| topic.is_none_or(|topic| it.queue.topic() == topic));
        let has_passed =
            |queue: &QueueMetrics, end: Position| position(queue).unwrap_or(Position::ZERO) >= end;
        let mut is_spent = true;
        match until(&self.rule) {
            Some(Until::Offsets(ends)) => {
                for queue in queues {
                    let end = ends.iter().find(|(id, _)| *id == queue.queue);
                    is_spent &= end.is_none_or(|(_, end)| has_passed(queue, *end));
                }
            }
            Some(Until::TimestampMs(until)) if *until <= now_ms => {
                for queue in queues {
                    let end = queue.end.map(|end| *self.ends.entry(queue.queue).or_insert(end));
                    is_spent &= end.is_some_and(|end| has_passed(queue, end));
                }
            }
            _ => is_spent = false,
        }
        is_spent
    }
}
