//! Passes each response to the part that has sent the request.

use std::time::Instant;

use super::KafkaSource;
use super::cluster::Listing;
use super::context::context;
use super::offsets::{on_ends, on_start_recheck, on_start_stored, on_start_topics};
use super::requests::Request;
use crate::acl;
use crate::native::{Code, Event, Partition, Reply, Tag, Topic};

impl KafkaSource {
    pub(super) fn serve_replies(&mut self, now: Instant) {
        self.committer.serve_outputs(&mut context!(self), &mut self.cluster);
        if let Some(time) = self.signal.take_throttle() {
            self.cluster.on_throttle(time, now);
        }
        if let Some(round_trip) = self.signal.take_slowest_fetch() {
            self.cluster.on_fetch_response(&self.options, round_trip, now);
        }
        let text = |code: Code| code.to_string();
        while let Some((tag, reply)) =
            self.client.next_reply().or_else(|| self.clients.stable()?.next_reply())
        {
            match reply {
                Reply::Topics(result) => {
                    let error = result.as_ref().err().copied();
                    self.clients.rebootstrap_after(&self.client, &mut self.replacement, error, now);
                    self.on_topics(tag, result.map_err(text));
                }
                Reply::Listing(result) => self.on_listing(tag, result.ok()),
                Reply::Committed(result) => {
                    let result = result.map_err(|code| {
                        self.cluster.leaders().describe_coordinator(code, now)
                            + &acl::to_join(code, &self.options.group)
                    });
                    self.on_committed(tag, &result, now);
                }
                Reply::Offsets(result) => self.on_offsets(tag, &result.map_err(text), now),
                Reply::GroupSetting(value) => {
                    self.group.on_session_setting(&mut self.options, value, now);
                }
            }
        }
        while let Some(event) = self.client.replies.next() {
            if let Event::Stored { tag, result, partitions } = event {
                self.on_stored(tag, result, &partitions, now);
            }
        }
    }

    fn on_topics(&mut self, tag: Tag, result: Result<Vec<Topic>, String>) {
        let cx = &mut context!(self);
        self.cluster.on_metadata(result.as_deref().unwrap_or_default());
        self.group.refresh_racks(cx, &result);
        if self.cluster.on_probe_response(tag, &result) {
            self.group.after_probe(cx, &mut self.cluster, &mut self.replacement, result.is_ok());
        } else if let Some(Request::Start(start)) = cx.requests.remove(tag) {
            on_start_topics(cx, start, result);
        }
    }

    fn on_listing(&mut self, tag: Tag, listing: Option<Listing>) {
        match self.requests.remove(tag) {
            Some(Request::Catalog) => {
                if listing.is_none() {
                    self.offsets.retry_later();
                }
                self.cluster.on_first_listing(listing);
            }
            Some(Request::RackRefresh) => self.group.on_rack_listing(listing),
            Some(Request::PartitionScan) => self.offsets.on_partition_scan(&self.cluster, listing),
            _ => {}
        }
    }

    fn on_committed(&mut self, tag: Tag, result: &Result<Vec<Partition>, String>, now: Instant) {
        let cx = &mut context!(self);
        let cluster = &mut self.cluster;
        let (requested, first) = match cx.requests.remove(tag) {
            Some(Request::Committed { requested, first }) => (requested, first),
            Some(Request::Start(start)) if start.is_rechecking() => {
                return on_start_recheck(cx, cluster, &mut self.committer, tag, start, result, now);
            }
            Some(Request::Start(start)) => {
                return self.offsets.on_start_offsets(cx, cluster.leaders(), start, result, now);
            }
            Some(Request::Outcome(commits)) => {
                return self.committer.on_outcome(cx, cluster, commits, result, now);
            }
            _ => return,
        };
        for (queue, epoch) in requested {
            let cx = &mut context!(self);
            let cluster = &mut self.cluster;
            let found = self.offsets.on_committed(cx, cluster, (queue, epoch), first, result, now);
            let Some(found) = found else { continue };
            if first {
                self.group.on_partition_opened();
            }
            if found.is_recreated {
                self.report_recreated(queue);
            }
        }
    }

    fn on_offsets(&mut self, tag: Tag, result: &Result<Vec<Partition>, String>, now: Instant) {
        let cx = &mut context!(self);
        match cx.requests.remove(tag) {
            Some(Request::Ends(requested)) => {
                on_ends(cx, tag, requested, result);
                self.fetcher.plan_soon();
            }
            Some(request) => {
                self.offsets.on_offsets(cx, self.cluster.leaders(), request, result, now);
            }
            None => {}
        }
    }

    fn on_stored(
        &mut self,
        tag: Tag,
        whole: Result<(), Code>,
        partitions: &[Partition],
        now: Instant,
    ) {
        let cx = &mut context!(self);
        self.committer.on_response(tag, now);
        match cx.requests.remove(tag) {
            Some(Request::Commits(commits)) => {
                self.committer.on_stored(cx, &mut self.cluster, commits, whole, partitions, now);
            }
            Some(Request::Start(start)) => {
                on_start_stored(cx, self.cluster.leaders(), &start, whole, partitions);
            }
            _ => {}
        }
    }
}
