//! Refuses to start a new group whose selected key the producers spread over partitions.
//!
//! A group that has run before always starts, because a refusal would turn its next restart into an
//! outage. Its health reports the problem instead.

use std::collections::BTreeMap;
use std::ops::ControlFlow;
use std::time::{Duration, Instant};

use keylane::{BoxError, Position};

use super::reader::{self, Ranges, Reader};
use crate::Error;
use crate::field::Field;
use crate::keys::{Spread, Watches};
use crate::plan::EnginePlan;
use crate::source::{Broker, Subscription};

/// The longest delay of a start. It allows for a TLS handshake, a login and a few fetches.
const TIME_MAX: Duration = Duration::from_secs(5);
/// The number of each topic's newest messages that are read.
const SAMPLE_MAX: u64 = 10_000;

/// Samples the topics that have a selected key. If they cannot be read, the service starts, as it
/// does whenever its broker is down. The source must not be open yet, because it locks an embedded
/// log.
pub(crate) fn refuse_new_group(broker: &dyn Broker, plan: &EnginePlan) -> Result<(), Error> {
    let EnginePlan { subscription, watches, .. } = plan;
    // A sample would include the messages that the broker's filter excludes.
    if broker.has_filter() || !watches.in_use().any(|watch| watch.keys().expects_partitioning()) {
        return Ok(());
    }
    // The schema registry's client blocks, which the caller's async runtime may forbid.
    let sampled = std::thread::scope(|scope| {
        let thread = std::thread::Builder::new().name("keylane-check".to_owned());
        let thread = thread.spawn_scoped(scope, || sample(broker, subscription, watches))?;
        thread.join().unwrap_or_else(|_| Err("the sampling has panicked".into()))
    });
    let topics = sampled.unwrap_or_else(|error| {
        log::info!("the keys were not sampled before the start: {error}");
        BTreeMap::new()
    });
    for (topic, spread) in topics {
        if let Some(what) = spread.problem() {
            let keys = watches.of_topic(topic).keys();
            let is_header = matches!(keys.routing.key, Some(Field::Header(_)));
            let setting = if is_header { "key_header" } else { "key_field" };
            let fix = keys.fix_for_spread();
            return Err(Error::settings(format!("{setting} does not fit {topic}: {what}; {fix}")));
        }
    }
    Ok(())
}

/// Returns each topic's evidence, or none if the group has finished any message.
fn sample(
    broker: &dyn Broker,
    subscription: &Subscription,
    watches: &Watches,
) -> Result<BTreeMap<&'static str, Spread>, BoxError> {
    let deadline = Instant::now() + TIME_MAX;
    let mut reader = Reader::open(broker, deadline)?;
    let mut queues = Vec::new();
    let mut newest = Ranges::new();
    for topic in broker.expand(subscription, deadline).0 {
        if Instant::now() >= deadline {
            return Err("the broker did not respond in time".into());
        }
        // The embedded log creates a missing topic at the start.
        let ranges = match reader.ranges(&topic) {
            Err(_) if broker.name().kind == "log" => continue,
            ranges => ranges?,
        };
        queues.extend(ranges.iter().map(|(queue, _)| *queue));
        if ranges.len() > 1 && watches.of_topic(&topic).keys().expects_partitioning() {
            newest.extend(reader::newest(&ranges, SAMPLE_MAX));
        }
    }
    let mut topics = BTreeMap::<_, Spread>::new();
    let group = subscription.group.as_deref().unwrap_or_default();
    if reader::length(&newest) == 0
        || reader.committed(group, &queues)?.into_iter().flatten().any(|at| at != Position::ZERO)
    {
        return Ok(topics);
    }
    reader.read(&newest, &mut |message| {
        let topic = message.queue().topic();
        let watch = watches.of_topic(topic);
        let registry = watch.keys().routing.registry.as_ref();
        if Instant::now() >= deadline
            || registry.is_some_and(|client| client.fetch(&message).is_err())
        {
            return ControlFlow::Break(());
        }
        if !watch.is_skipped(&message) {
            topics.entry(topic).or_default().add(watch.keys(), &message);
        }
        ControlFlow::Continue(())
    })?;
    Ok(topics)
}
