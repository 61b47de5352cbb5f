//! The log line of each event.

use std::fmt::{self, Write};
use std::time::Duration;

use keylane_source::{ResetCause, Watermark};

use super::{Event, HeldBy, NEWS};
use crate::control::PAUSED;
use crate::pipeline::ONE_BY_ONE_MAX;
use crate::text::{OneLine, omits_keys};

impl fmt::Display for Event {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.describe(f)?;
        match self.age() {
            Some(age) if !age.is_zero() => write!(f, ", for {age:.1?}"),
            _ => Ok(()),
        }
    }
}

impl Event {
    /// Returns how long the problem has lasted, if the event's text ends with that.
    pub(crate) fn age(&self) -> Option<Duration> {
        match self {
            Self::NotRead { waiting: age, .. }
            | Self::Stalled { running_for: age, .. }
            | Self::HookStalled { running_for: age, .. }
            | Self::WaitingForLocks { lasting: age, .. }
            | Self::Paused { lasting: age }
            | Self::StillPostponed { lasting: age, .. }
            | Self::Uncommitted { lasting: age, .. }
            | Self::SourceTrouble { lasting: age, .. }
            | Self::Joining { lasting: age } => Some(*age),
            _ => None,
        }
    }

    /// Returns the event's text for health, which has a field for the age.
    pub(crate) fn without_age(&self) -> impl fmt::Display {
        fmt::from_fn(|f| self.describe(f))
    }

    #[expect(clippy::too_many_lines, reason = "one line a variant")]
    fn describe(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let f = &mut OneLine(f);
        match self {
            Self::Started { queue, epoch, position: Some(position) } => {
                write!(f, "{queue}: reads from {position}, epoch {epoch}")
            }
            Self::Started { queue, epoch, position: None } => {
                write!(f, "{queue}: starts reading, epoch {epoch}")
            }
            Self::LookUpFailed { queue, error, failures, again_in } => write!(
                f,
                "{queue}: committed offset lookup failed: {error} (failure {failures}, retrying in {again_in:?})"
            ),
            Self::NotRead { queue, waits_for, error, .. } => {
                write!(f, "{queue}: has waited for {waits_for}")?;
                error.as_ref().map_or(Ok(()), |error| write!(f, ": {error}"))
            }
            Self::LockRefused { queue, error: None } => {
                write!(f, "{queue}: locked by another member")
            }
            Self::LockRefused { queue, error: Some(error) } => write!(f, "{queue}: lock: {error}"),
            Self::WaitingForLocks { queues, advice, .. } => {
                let queues = counted(*queues as u64, "queue");
                write!(f, "not consuming {queues}, locked by another member")?;
                advice.map_or(Ok(()), |advice| write!(f, " ({advice})"))
            }
            Self::UnsuitableKeys { topic, what } => write!(f, "{topic}: {what}"),
            Self::MetadataTruncated { queue, from, limit } => write!(
                f,
                "{queue}: commit metadata exceeds {limit} characters; a restart would redeliver from offset {from}"
            ),
            Self::StartIgnored { topic } => write!(
                f,
                "{topic}: resuming at the group's committed offsets, which take precedence over start_from; \
                 to replay, use a new group, a seek, or `keylane reset --to TIME`"
            ),
            Self::RoutingChanged { queue } => {
                write!(f, "{queue}: routing has changed; ignoring commit metadata")
            }
            Self::SourceThreadSaturated { is_routing } => {
                let remedy = match is_routing {
                    true => {
                        "if the key is costly to extract, set route_threads; otherwise add members"
                    }
                    false => "add members to the group",
                };
                write!(f, "the source thread uses a whole core and limits throughput; {remedy}")
            }
            Self::SpillFailed { error } => f.write_str(error),
            Self::Unblocked { queue, offset, key, action, messages } => {
                let messages = counted(*messages, "message");
                write!(f, "{queue}: offset {offset}, key {key}: {action:?} of {messages} requested")
            }
            Self::QueuePaused { queue } => write!(f, "{queue}: paused on request"),
            Self::QueueResumed { queue } => write!(f, "{queue}: resumed on request"),
            Self::Sought { queue, to } => write!(f, "{queue}: seeking to {to:?} on request"),
            Self::Paused { .. } => f.write_str(PAUSED),
            Self::Resumed { lasted } => write!(f, "resumed on request after {lasted:.1?}"),
            Self::StillPostponed { queue, offset, key, keys, .. } => write!(
                f,
                "{queue}: offset {offset}, key {key}: postponed ({} in all)",
                counted(*keys, "key")
            ),
            Self::CrashDetected { queue, crashes } => {
                write!(f, "{queue}: its last owner did not release it ({crashes} in a row)")?;
                f.write_str(if *crashes > 1 { "; recording calls to find the cause" } else { "" })
            }
            Self::CrashSuspected { queue, offset, key } => write!(
                f,
                "{queue}: offset {offset}, key {key}: was running in two crashes; it will be tried once more, alone"
            ),
            Self::CrashBlamed { queue, offset, key } => write!(
                f,
                "{queue}: offset {offset}, key {key}: crashed the process twice while running alone"
            ),
            Self::Ready => f.write_str("ready"),
            Self::NotReady { why } => write!(f, "not ready: {why}"),
            // Only RocketMQ's queues name a broker. Kafka has no locks.
            Self::LockLost { queue } => match queue.broker() {
                Some(_) => write!(f, "{queue}: lock lost"),
                None => write!(f, "{queue}: calls are suspended, because its lease has ended"),
            },
            Self::Revoking { queue } => write!(f, "{queue}: revoking"),
            Self::Revoked { queue, watermark, committed, unfinished } => {
                write!(f, "{queue}: revoked at ")?;
                shown(f, *watermark)?;
                match committed {
                    committed if committed >= watermark => {}
                    None => f.write_str(", nothing committed")?,
                    Some(committed) => write!(f, ", committed at {committed}")?,
                }
                write!(f, ", {unfinished} unfinished")
            }
            Self::RevokeTimedOut { queue, shard, offset, key } => write!(
                f,
                "{queue}: the call for offset {offset}, key {key}, still runs on \
                 shard {shard}; its result is ignored, and it may overlap with the next owner's"
            ),
            Self::RevokeWaitEnded { queue, setting } => {
                write!(
                    f,
                    "{queue}: the wait for running calls has reached its limit; raise {setting}"
                )
            }
            Self::StopWaiting { waits_for, remaining } => {
                write!(f, "the stop waits for {waits_for}; at most {remaining:.0?} are left")
            }
            Self::StopHookTimedOut { shard } => write!(
                f,
                "shard {shard}: stopped before on_stop has returned; its state may be unsaved"
            ),
            Self::HookTimedOut { queue, shard } => write!(
                f,
                "{queue}: released before on_revoked has returned on shard {shard}; the next owner may miss what it stores"
            ),
            Self::RevokeWaitTooShort { call_timeout, allowed, setting } => write!(
                f,
                "call_timeout is {call_timeout:?}, but a rebalance waits only {allowed:.1?} for running calls; \
                 raise {setting}, or a longer call can overlap with the next owner's"
            ),
            Self::Uncommitted { queue, offset, key, .. } => write!(
                f,
                "{queue}: offset {offset}, key {key}, was handled with auto-commit off and blocks the queue's \
                 commit; Commit covers only its own key, so commit every key or turn auto-commit on"
            ),
            Self::WillRedeliver { queue, messages, is_bound, option } => {
                queue.map_or(Ok(()), |queue| write!(f, "{queue}: "))?;
                f.write_str(if *is_bound { "at most " } else { "" })?;
                write!(f, "{} will be redelivered", counted(*messages, "finished message"))?;
                option.map_or(Ok(()), |option| write!(f, "; set {option} to avoid that"))
            }
            Self::Lost { queue, unfinished } => write!(f, "{queue}: lost, {unfinished} unfinished"),
            Self::Reset { queue, cause: cause @ ResetCause::OutOfRange { asked, begin, .. } }
                if asked < begin =>
            {
                let offsets = counted(begin.get() - asked.get(), "unfinished offset");
                write!(f, "{queue}: reset: {cause:?}; the broker has deleted {offsets}")
            }
            Self::Reset { queue, cause } => write!(f, "{queue}: reset: {cause:?}"),
            Self::QueueFailed { queue, error } => write!(f, "{queue}: failed: {error}"),
            Self::QueueTrouble { queue, error } => write!(f, "{queue}: {error}"),
            Self::Held { queue, by, offset, key, lag, lasting } => {
                let place = if *by == HeldBy::Size { "at" } else { "behind" };
                write!(f, "{queue}: {by}, {place} offset {offset}")?;
                key.as_ref().map_or(Ok(()), |key| write!(f, ", key {key}"))?;
                lag.map_or(Ok(()), |lag| write!(f, ", lag {lag}"))?;
                if *lasting < NEWS { Ok(()) } else { write!(f, ", for {lasting:.0?}") }
            }
            Self::Failed { queue, offset, key, shard, attempts, error, panicked, again_in } => {
                let how = if *panicked { "panicked" } else { "failed" };
                write!(
                    f,
                    "{queue}: offset {offset}, key {key}, shard {shard}: attempt {attempts} {how}: {error}"
                )?;
                again_in.map_or(Ok(()), |delay| write!(f, "; retrying in {delay:?}"))
            }
            Self::BatchFailed { shard, messages, error, panicked } => {
                let how = if *panicked { "panicked" } else { "failed" };
                let parts =
                    if *messages > ONE_BY_ONE_MAX { "in smaller batches" } else { "one by one" };
                write!(
                    f,
                    "shard {shard}: a batch of {messages} {how} as a whole: {error}; retrying its messages {parts}"
                )
            }
            Self::Skipped { queue, offset, key, attempts, reason } => {
                write!(
                    f,
                    "{queue}: offset {offset}, key {key}: skipped after {}: {reason}",
                    counted(u64::from(*attempts), "attempt")
                )
            }
            Self::DeadLettered { queue, offset, key, attempts, reason } => {
                write!(
                    f,
                    "{queue}: offset {offset}, key {key}: dead-lettered after {}: {reason}",
                    counted(u64::from(*attempts), "attempt")
                )
            }
            Self::DeadLetterFailed { queue, offset, key, error, again_in } => {
                write!(f, "{queue}: offset {offset}, key {key}: dead letter: {error}")?;
                match again_in {
                    Some(delay) => write!(f, "; retrying in {delay:?}"),
                    None => f.write_str("; rejected permanently"),
                }
            }
            Self::Stalled { queue, offset, key, is_ticket: true, .. } => {
                write!(f, "the ticket for {queue} offset {offset}, key {key}, is not settled")
            }
            Self::Stalled { queue, offset, key, shard, .. } => write!(
                f,
                "the call for {queue} offset {offset}, key {key}, on shard {shard} does not return"
            ),
            Self::HookStalled { what, shard, .. } => {
                write!(f, "{what} of shard {shard} does not return")
            }
            Self::CommitFailed { queue, watermark, error, failures } => {
                write!(f, "{queue}: commit {watermark}: {error} (failure {failures})")
            }
            Self::CommitRecovered { queue, watermark } => {
                write!(f, "{queue}: commits recovered, {watermark} is stored")
            }
            Self::SourceTrouble { error, .. } => write!(f, "source: {error}"),
            Self::SourceRecovered { lasted } => {
                write!(f, "source: recovered after {lasted:.1?}")
            }
            Self::Joining { .. } => f.write_str("waiting for a queue assignment"),
            Self::Idle => f.write_str("idle: other members of the group have all queues"),
            Self::StaleCompletions { queues } => {
                let messages = queues.iter().map(|(_, messages)| messages).sum();
                let (messages, all) = (counted(messages, "message"), queues.len());
                write!(f, "{messages} finished after revocation and will be redelivered: ")?;
                for (index, (queue, messages)) in queues.iter().take(NAMED).enumerate() {
                    let comma = if index > 0 { ", " } else { "" };
                    write!(f, "{comma}{messages} of {queue}")?;
                }
                if all > NAMED { write!(f, ", and {} more queues", all - NAMED) } else { Ok(()) }
            }
            Self::NoListener { shard, error, failures, again_in } => write!(
                f,
                "shard {shard}: the listener's factory {error} (failure {failures}, retrying in {again_in:?}); its messages wait"
            ),
            Self::Cancelled { queue, offset, key, error, .. } => write!(
                f,
                "{queue} offset {offset}, key {key}: cancelled, will be redelivered: {error:?}"
            ),
            Self::Postponed { queue, offset, key, delay } => {
                write!(f, "{queue}: offset {offset}, key {key}: postponed by {delay:?}")
            }
            Self::Excused { queue, offset, key, error, .. } => write!(
                f,
                "{queue}: offset {offset}, key {key}: failed during an outage, will be retried: {error:?}"
            ),
            Self::OverBudget { queue, offset, key, again_in, error } => write!(
                f,
                "{queue} offset {offset}, key {key}: the dead-letter budget is used up, retrying in {again_in:.1?}: {error:?}"
            ),
            Self::BreakerOpened { error } => write!(f, "circuit breaker opened: {error:?}"),
            Self::BreakerClosed { open_for } => {
                write!(f, "circuit breaker closed after {open_for:.1?}")
            }
            Self::TenantFailing { tenant, error } => {
                let noun = tenant.tenant_noun();
                write!(f, "{noun} {tenant}: circuit breaker opened: {error:?}")
            }
            Self::TenantRecovered { tenant, open_for } => {
                let noun = tenant.tenant_noun();
                write!(f, "{noun} {tenant}: circuit breaker closed after {open_for:.1?}")
            }
            Self::HoldStarted { tenant: Some(tenant), delay } => {
                let noun = tenant.tenant_noun();
                write!(f, "{noun} {tenant}: held for {delay:.1?} at the listener's request")
            }
            Self::HoldStarted { tenant: None, delay } => {
                write!(f, "all calls are held for {delay:.1?} at the listener's request")
            }
            Self::HoldReleased { tenant: Some(tenant) } => {
                let noun = tenant.tenant_noun();
                write!(f, "{noun} {tenant}: hold released")
            }
            Self::HoldReleased { tenant: None } => f.write_str("hold of all calls released"),
            Self::RulesChanged { rules: 0, .. } => f.write_str("no rules in force"),
            Self::RulesChanged { rules, .. } if omits_keys() => {
                write!(f, "rules in force: {rules}")
            }
            Self::RulesChanged { summary, .. } => write!(f, "rules in force: {summary}"),
            Self::BreakerExpired { open_for } => {
                write!(
                    f,
                    "circuit breaker expired after {open_for:.1?}; the failure policy applies"
                )
            }
            Self::HookPanicked { what, error } => write!(f, "{what} panicked: {error}"),
            Self::Stopping { reason } => write!(f, "stopping: {reason}"),
            Self::Stopped { summary } => write!(f, "{summary}"),
        }
    }
}

/// The maximum number of queues listed in one log line.
const NAMED: usize = 5;

/// Formats a count with a singular or plural noun: "1 attempt", "2 attempts".
fn counted(n: u64, what: &str) -> String {
    format!("{n} {what}{}", if n == 1 { "" } else { "s" })
}

impl fmt::Display for HeldBy {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Budget => "backpressure from in_flight_max or in_flight_bytes_max",
            Self::Failure => "blocked by a failing message",
            Self::Key => "head-of-line blocking",
            Self::Barrier => "waiting at a barrier",
            Self::ShardingChange => {
                "waiting where messages with and without a sharding key meet (if they never \
                 concern the same entity, select the key sharding_key_or_queue)"
            }
            Self::Span => "backpressure from span_max",
            Self::Uncommitted => "backpressure from uncommitted messages",
            Self::Size => "a message exceeds the free part of in_flight_bytes_max",
        })
    }
}

fn shown(f: &mut impl Write, watermark: Option<Watermark>) -> fmt::Result {
    match watermark {
        None => f.write_str("its start"),
        Some(watermark) => write!(f, "{watermark}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_queue_on_a_named_broker_loses_a_lock_and_not_a_lease() {
        let queue = keylane_source::QueueId::on_broker("it", "a", 0);
        assert_eq!(Event::LockLost { queue }.to_string(), format!("{queue}: lock lost"));
    }
}
