//! Subscribes to topics, and keeps the assignment in line with their metadata.

use std::sync::Arc;
use std::time::Instant;

use rdkafka::ClientConfig;

use super::Group;
use crate::Error;
use crate::config::Topics;
use crate::native::{Client, Topic};
use crate::source::cluster::{Cluster, Listing, Replacement};
use crate::source::context::Context;
use crate::source::requests::{LOOK_UP_TIMEOUT, Request};

/// Returns an error if librdkafka would reject the subscription. The check uses a client without
/// servers, because librdkafka joins as soon as it is subscribed, and a source that is never polled
/// must not cause a rebalance.
pub(crate) fn check_subscription(topics: &Topics) -> Result<(), Error> {
    match topics {
        // librdkafka rejects duplicates and invalid patterns.
        Topics::Subscribe(names) if names.len() > 1 || names[0].starts_with('^') => {
            let mut config = ClientConfig::new();
            config.set("group.id", "check").set("log.queue", "true");
            subscribe_to(&Client::new(&config, Arc::default(), None)?, names)
        }
        _ => Ok(()),
    }
}

fn subscribe_to(client: &Client, topics: &[String]) -> Result<(), Error> {
    let failed = |code| Error::new(format!("subscribe to {}: {code}", topics.join(", ")));
    client.subscribe(topics).map_err(failed)
}

pub(crate) fn subscribe(cx: &Context<'_>) -> Result<(), Error> {
    let Topics::Subscribe(topics) = &cx.options.topics else { return Ok(()) };
    subscribe_to(cx.client, topics)
}

impl Group {
    /// Lists all topics if a member with a rack has to refresh its metadata.
    pub(crate) fn refresh_racks(
        &mut self,
        cx: &mut Context<'_>,
        result: &Result<Vec<Topic>, String>,
    ) {
        if let (Some(refresh), Ok(topics), false) = (&mut self.rack_refresh, result, cx.closed)
            && refresh.on_metadata(topics, Instant::now())
        {
            let tag = cx.requests.register(Request::RackRefresh);
            cx.client.list_topics(None, LOOK_UP_TIMEOUT, tag);
        }
    }

    pub(crate) fn on_rack_listing(&mut self, listing: Option<Listing>) {
        if let (Some(refresh), None) = (&mut self.rack_refresh, listing) {
            refresh.on_listing_failed(Instant::now());
        }
    }

    /// Checks the membership and the assignment after a metadata probe has ended.
    pub(crate) fn after_probe(
        &mut self,
        cx: &Context<'_>,
        cluster: &mut Cluster,
        replacement: &mut Replacement,
        has_succeeded: bool,
    ) {
        if has_succeeded {
            self.membership.on_metadata(Instant::now());
            self.repeat_incomplete_assignment(cx, cluster, replacement);
        }
        cluster.check_handover(cx.client);
        // With KIP-848, no rebalance event occurs when a member without partitions joins or is
        // fenced.
        if cx.options.new_protocol && matches!(cx.options.topics, Topics::Subscribe(_)) {
            match (cx.client.is_member(), cluster.is_joining()) {
                (true, true) => cluster.joined(),
                (false, false) => cluster.joining(),
                _ => {}
            }
        }
    }

    /// Subscribes again if the last rebalance left partitions unassigned. Replacing the client
    /// would not help, because a static member would get the same assignment.
    fn repeat_incomplete_assignment(
        &mut self,
        cx: &Context<'_>,
        cluster: &mut Cluster,
        replacement: &mut Replacement,
    ) {
        let is_leaving = cx.closed || replacement.is_active();
        let Some(topic) = self.coverage.take_gap().filter(|_| !is_leaving) else { return };
        let text =
            format!("must rejoin the group: partitions of {topic} were assigned to no member");
        log::warn!("kafka group {}: {text}", cx.options.group);
        if cx.client.unsubscribe().is_err() || subscribe(cx).is_err() {
            replacement.on_failure(text);
        }
        cluster.joining();
    }
}
