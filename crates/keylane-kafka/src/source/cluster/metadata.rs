//! Requests metadata, and records the responses.

use std::time::{Duration, Instant};

use super::Cluster;
use super::catalog::Listing;
use super::reach::PROBE_TIMEOUT;
use crate::config::Options;
use crate::native::{Tag, Topic};
use crate::source::context::Context;
use crate::source::requests::{LOOK_UP_TIMEOUT, Request};

impl Cluster {
    /// Sends a metadata probe if one is due, to check that the cluster responds and has the topics.
    pub(crate) fn send_probe(&mut self, cx: &mut Context<'_>, now: Instant) {
        if !cx.closed && self.reach.due(now).is_some_and(|due| now >= due) {
            let tag = cx.requests.next_tag();
            self.reach.on_probe_sent(tag, now);
            let topics = self.reach.next_probe_topics();
            cx.client.request_topics(topics, self.probe_timeout(cx.options, now), tag);
        }
    }

    /// Returns the timeout for a small request that can wait behind a fetch.
    pub(crate) fn probe_timeout(&self, options: &Options, now: Instant) -> Duration {
        // A quota also makes fetches slow, so the two delays do not add up.
        let delay = self.reach.throttle_delay(now).max(self.slow_fetches.delay(now));
        PROBE_TIMEOUT + options.fetch_wait + delay
    }

    /// Records that fetch responses have arrived, of which the slowest took `round_trip`.
    pub(crate) fn on_fetch_response(
        &mut self,
        options: &Options,
        round_trip: Duration,
        now: Instant,
    ) {
        self.slow_fetches.record(round_trip.saturating_sub(options.fetch_wait), now);
        self.reach.on_fetch_response();
    }

    /// Returns when the next probe is due, or `None` while one is in flight.
    pub(crate) fn probe_due(&self, now: Instant) -> Option<Instant> {
        self.reach.due(now)
    }

    pub(crate) fn on_metadata(&mut self, topics: &[Topic]) {
        self.leaders.update(topics);
        self.deletions.on_metadata(topics);
    }

    /// Records the response to the probe in flight. Returns `false` if `tag` belongs to another
    /// request.
    pub(crate) fn on_probe_response(
        &mut self,
        tag: Tag,
        result: &Result<Vec<Topic>, String>,
    ) -> bool {
        self.reach.on_probe_response(tag, result)
    }

    /// Lists the topics that exist when the source starts, if the subscription needs them.
    pub(crate) fn send_first_listing(&mut self, cx: &mut Context<'_>) {
        if !cx.closed && self.catalog.take_first_request() {
            let tag = cx.requests.register(Request::Catalog);
            cx.client.list_topics(None, LOOK_UP_TIMEOUT, tag);
        }
    }

    /// Records the first listing. `None` means that the request failed.
    pub(crate) fn on_first_listing(&mut self, listing: Option<Listing>) {
        self.catalog.set_initial(listing);
    }
}
