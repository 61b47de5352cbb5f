//! Counts the subscribed partitions before the first join, to size their parts of a response.
//!
//! A client's fetch sizes are fixed when it is created, and only a client that has not joined can be
//! replaced without a rebalance. So the count is that of the topics, not of this member's assignment.

use std::sync::Arc;

use rdkafka::ClientConfig;

use super::catalog::Listing;
use super::requests::Request;
use super::{Fetching, KafkaSource, Topics, reach};
use crate::Error;
use crate::native::Client;

/// Reports what the later join would reject, by subscribing a client that has no servers.
pub(super) fn check_subscription(topics: &Topics) -> Result<(), Error> {
    match topics {
        // librdkafka rejects duplicates and invalid patterns.
        Topics::Subscribe(names) if names.len() > 1 || names[0].starts_with('^') => {
            let mut config = ClientConfig::new();
            config.set("group.id", "check").set("log.queue", "true");
            super::clients::subscribe(&Client::new(&config, Arc::default(), None)?, names)
        }
        _ => Ok(()),
    }
}

impl KafkaSource {
    pub(super) fn count_partitions(&mut self) {
        if matches!(self.options.topics, Topics::Subscribe(_)) && !self.closed {
            let tag = self.note(Request::PartitionCount);
            self.client.list_topics(self.catalog.request(), reach::PATIENCE, tag);
        }
    }

    /// Joins the group. Without a listing, the client keeps its sizes.
    pub(super) fn on_partition_count(&mut self, listing: Option<Listing>) {
        if self.closed {
            return;
        }
        if listing.is_none() {
            let group = &self.options.group;
            log::info!(
                "kafka group {group}: cannot count the partitions; fetch sizes do not follow them"
            );
        }
        let count = listing.as_ref().map_or(0, |listing| self.catalog.count_partitions(listing));
        if let Err(error) = self.resize_client(count).and_then(|()| self.subscribe()) {
            self.replacement.on_failure(error.to_string());
        }
        // A replaced client may not have delivered the first listing.
        self.catalog.offer_initial(listing);
        self.signal.activity();
    }

    fn resize_client(&mut self, partitions: usize) -> Result<(), Error> {
        let sized = self.options.prefetch.for_partitions(partitions);
        if std::mem::replace(&mut self.options.prefetch, sized) != sized {
            let (client, reader) = self.clients.create(&self.options)?;
            (self.reader, self.fetching) = (reader, Fetching::new(&client, &self.options));
            self.client = client;
            self.abandon_requests();
            self.reach.on_replaced(None);
        }
        Ok(())
    }
}
