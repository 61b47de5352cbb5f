//! The handler of batches.
//!
//! Each call sends one request, so that its timeout and the concurrency limit mean the same as
//! without batches. Messages that do not fit into the request are returned to the engine. To
//! preserve order, a message that is left out also excludes the later messages of its key.

use std::collections::{HashMap, HashSet};
use std::time::{Duration, Instant};

use keylane_service::keylane::{BatchHandled, Handled};
use keylane_service::{BatchCall, BatchOutcome, BoxError, Call, Outcome};

use super::endpoint::{CONTENT_TOO_LARGE, Endpoint, Reply, Request, Withheld, outcome, withhold};
use super::event::{Encoded, Event};
use super::payloads::Decoded;
use super::results::Unusable;
use super::routes::Target;
use super::statuses::Action;
use super::transport::NoResponse;

/// The status of a message that the receiver did not process because an earlier one failed.
const FAILED_DEPENDENCY: u16 = 424;
/// The outcome of a message that was not sent or not processed. It does not count as an attempt.
const NOT_SENT: Outcome = Outcome::TryLater(Duration::from_millis(1));

/// Delivers a batch in one request. If this returns an error, the engine splits the batch.
pub(super) async fn deliver(decoded: Vec<Decoded>, batch: BatchCall<Endpoint>) -> BatchHandled {
    let calls = batch.calls();
    let targets: Vec<_> = calls.iter().map(|call| batch.target(call)).collect();
    let mut results: Vec<Option<Handled>> = calls.iter().map(|_| None).collect();
    if let Some((target, indexes)) = select(calls, &targets) {
        let selected: Vec<_> = indexes.iter().map(|index| &calls[*index]).collect();
        let decoded: Vec<_> = indexes.iter().map(|index| &decoded[*index]).collect();
        for (index, result) in indexes.iter().zip(send(&batch, target, &selected, &decoded).await?)
        {
            results[*index] = Some(result);
        }
    }
    // Skip or reject the messages that are not sent only after the request. If the whole batch
    // fails, these messages are redelivered with it, and would otherwise be counted twice.
    let mut held = HeldKeys::default();
    for ((call, target), result) in calls.iter().zip(targets).zip(&mut results) {
        if let Err(reason) = target
            && !held.contains(call)
        {
            *result = Some(withhold(call, reason));
        }
        if !matches!(result, Some(Ok(Outcome::Done | Outcome::Skip(_)))) {
            held.insert(call);
        }
    }
    let done = results.iter().take_while(|it| matches!(it, Some(Ok(Outcome::Done)))).count();
    if results[done..].iter().all(Option::is_none) {
        return Ok(BatchOutcome::DoneFirst(done));
    }
    Ok(BatchOutcome::Each(results.into_iter().map(|it| it.unwrap_or(Ok(NOT_SENT))).collect()))
}

/// The keys with an unfinished message earlier in the batch.
#[derive(Default)]
struct HeldKeys(HashSet<Vec<u8>>);

impl HeldKeys {
    fn insert(&mut self, call: &Call<Endpoint>) {
        self.0.insert(call.ordering_key().unwrap_or_default().into_owned());
    }

    fn contains(&self, call: &Call<Endpoint>) -> bool {
        !self.0.is_empty() && self.0.contains(&*call.ordering_key().unwrap_or_default())
    }
}

/// Returns the target of the request, and the indexes of the messages that may be in it.
fn select<'a>(
    calls: &'a [Call<Endpoint>],
    targets: &'a [Result<Target<'a>, Withheld>],
) -> Option<(&'a Target<'a>, Vec<usize>)> {
    let (mut chosen, mut indexes, mut held) = (None, Vec::new(), HeldKeys::default());
    // Messages with different keys can be ordered as one entity, for example after a schema change.
    // The receiver cannot know that, so a request contains only one of an entity's keys.
    let mut spellings = HashMap::new();
    let mut is_respelled = |call: &'a Call<Endpoint>| {
        call.repeats_keys
            && *spellings.entry(call.ordering_key().unwrap_or_default()).or_insert(call.key())
                != call.key()
    };
    for (index, (call, target)) in calls.iter().zip(targets).enumerate() {
        match target {
            Err(Withheld::Filtered) => {}
            Ok(target)
                if !held.contains(call)
                    && !is_respelled(call)
                    && chosen.get_or_insert(target).is_same(target) =>
            {
                indexes.push(index);
            }
            _ => held.insert(call),
        }
    }
    chosen.map(|target| (target, indexes))
}

/// Sends the longest prefix of `calls` that fits the size limit, at least one message, and returns
/// the results of that prefix.
async fn send(
    endpoint: &Endpoint,
    target: &Target<'_>,
    mut calls: &[&Call<Endpoint>],
    decoded: &[&Decoded],
) -> Result<Vec<Handled>, BoxError> {
    let limit = &target.route.batch_limit;
    loop {
        let events = fill(endpoint, calls, decoded, limit.bytes(Instant::now()));
        calls = &calls[..events.len()];
        let encoded = Encoded::batch(&events);
        drop(events);
        let (request, reply) = match endpoint.send(target, &encoded, Some(calls.len())).await {
            Ok(exchange) => exchange,
            Err(NoResponse::Broken(error)) => return Err(error.into()),
            Err(NoResponse::Unreachable(error)) => {
                return Ok(calls.iter().map(|_| Ok(Outcome::unavailable(&error, None))).collect());
            }
        };
        if (200..300).contains(&reply.status) {
            limit.accepted(encoded.body.len());
        } else if reply.status == CONTENT_TOO_LARGE
            && !matches!(reply.action, Action::Later | Action::Hold)
        {
            limit.refused(encoded.body.len(), calls.len(), Instant::now());
            if calls.len() > 1 {
                // Retry with at least one message fewer, so that the loop terminates even if
                // another call resets the size limit.
                calls = &calls[..calls.len() - 1];
                continue;
            }
        }
        return results(calls, &request, &reply);
    }
}

fn fill(
    endpoint: &Endpoint,
    calls: &[&Call<Endpoint>],
    decoded: &[&Decoded],
    bytes_max: usize,
) -> Vec<Event> {
    let mut events = Vec::new();
    let mut bytes = Event::BATCH_BYTES;
    for (call, decoded) in calls.iter().zip(decoded) {
        let event = endpoint.encoder.event(call, decoded);
        bytes += event.bytes();
        if bytes > bytes_max && !events.is_empty() {
            break;
        }
        events.push(event);
    }
    events
}

fn results(
    calls: &[&Call<Endpoint>],
    request: &Request<'_>,
    reply: &Reply,
) -> Result<Vec<Handled>, BoxError> {
    match &request.results {
        Ok(Some(results)) => return Ok(outcomes(calls, request, results)),
        Ok(None) => {}
        Err(Unusable) => {
            let status = reply.status;
            return Err(
                format!("HTTP {status} without a JSON array of one status per event").into()
            );
        }
    }
    let may_concern_one_message = match reply.action {
        Action::DeadLetter | Action::Retry => true,
        // An error status that is mapped to `done`, such as 409, may concern only one message of
        // the batch, while the other messages were not processed.
        Action::Done => reply.status >= 300,
        // One tenant's throttling or outage must not delay the others.
        Action::Later | Action::Hold => {
            let first = calls[0].tenant().unwrap_or_default();
            calls.iter().any(|call| call.tenant().unwrap_or_default() != first)
        }
        Action::Outage => false,
    };
    if may_concern_one_message && calls.len() > 1 {
        return Err(request.describe(calls[0], reply).into());
    }
    Ok(calls.iter().map(|call| outcome(call, request, reply)).collect())
}

/// Returns the outcomes for a response that has one status per message.
///
/// After a message fails, the engine ignores only the results of later messages with the same key
/// and partition. A receiver may leave more messages unprocessed, because it does not know about
/// `no_key`, partitions, or a failure status that is mapped to `done`. It reports such messages
/// with status 424, and they use no attempt. The first failure always uses an attempt, so each
/// request makes progress.
fn outcomes(calls: &[&Call<Endpoint>], request: &Request<'_>, results: &[Reply]) -> Vec<Handled> {
    // A 424 without an earlier failure counts as an ordinary error. The 424s after it count as "not
    // processed" only if they are for the same key.
    let (mut has_failure, mut held) = (false, HeldKeys::default());
    let judge = |(call, reply): (&&Call<Endpoint>, &Reply)| {
        match reply.status {
            200..300 => {}
            FAILED_DEPENDENCY if has_failure || held.contains(call) => return Ok(NOT_SENT),
            FAILED_DEPENDENCY => held.insert(call),
            _ => has_failure = true,
        }
        outcome(call, request, reply)
    };
    calls.iter().zip(results).map(judge).collect()
}
