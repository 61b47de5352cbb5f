//! Notes where the partitions end when a consumer starts with `Latest`.
//!
//! A join takes seconds, and the messages that arrive meanwhile must be read. So the ends are looked
//! up before the consumer's `start` returns. They are also committed at once, for the topics in
//! which the group has no offsets, because a member that starts later may get their partitions.
//!
//! Two members can commit at the same time. Each reads the ends first, and the group's offsets
//! afterwards. A member that finds no offsets has therefore read its ends before the other one's
//! `start` returned, and either commit is correct.
//!
//! A group with members refuses this commit, so it cannot undo their progress. The ends then wait
//! here until the [start is resolved](super::start). Without ends, the time of the start is used,
//! which depends on the producers' timestamps.

use std::collections::HashMap;
use std::time::{Duration, Instant, UNIX_EPOCH};

use keylane_source::{QueueId, SeekTo};

use super::Offsets;
use crate::config::{Options, Topics};
use crate::native::{Client, Code, Event, Reply, Tag, list_at};
use crate::source::cluster::{Catalog, Clients, Cluster, Listing};

const POLL: Duration = Duration::from_millis(2);
const RETRY_AFTER: Duration = Duration::from_millis(100);

/// The moment that `Latest` refers to. The default refers to the present.
#[derive(Debug, Default)]
pub(super) struct Latest {
    started_ms: Option<i64>,
    /// The end of each partition at the start, for the topics that may have no offsets. A topic
    /// that did not exist has no partitions.
    ends: HashMap<String, HashMap<QueueId, i64>>,
}

impl Latest {
    /// Returns the position to look up for a topic that starts at `Latest`. The result must be
    /// passed to [`raise_to_ends`](Self::raise_to_ends).
    pub(super) fn target(&self, topic: &str) -> SeekTo {
        match self.started_ms {
            _ if self.ends.contains_key(topic) => SeekTo::Earliest,
            Some(started_ms) => SeekTo::TimestampMs(started_ms),
            None => SeekTo::Latest,
        }
    }

    /// Moves each offset to its partition's noted end, if there is one.
    pub(super) fn raise_to_ends(&self, mut places: Vec<(QueueId, i64)>) -> Vec<(QueueId, i64)> {
        for (queue, offset) in &mut places {
            if let Some(end) = self.ends.get(queue.topic()).and_then(|ends| ends.get(queue)) {
                *offset = (*offset).max(*end);
            }
        }
        places
    }

    /// Drops the ends of a topic in which the group has offsets.
    pub(super) fn forget(&mut self, topic: &str) {
        self.ends.remove(topic);
    }
}

impl Offsets {
    /// Looks up the ends of the source's topics, and commits them where the group has no offsets.
    /// Blocks for at most `timeout`.
    pub(crate) fn note_ends(
        &mut self,
        options: &Options,
        clients: &Clients,
        cluster: &mut Cluster,
        timeout: Duration,
    ) {
        let now = UNIX_EPOCH.elapsed().unwrap_or_default();
        self.latest.started_ms = i64::try_from(now.as_millis()).ok();
        if timeout.is_zero() {
            return;
        }
        // The source's own client must not be polled yet, because its events would be lost.
        let Ok(client) = clients.create_with([("allow.auto.create.topics", "false")]) else {
            return;
        };
        let blocking = Blocking { client, deadline: Instant::now() + timeout };
        let Some(mut listing) = blocking.retry(|lookup| lookup.list(options, cluster.catalog()))
        else {
            return;
        };
        if cluster.catalog().request().is_none() {
            cluster.on_first_listing(Some(listing.clone()));
            listing.retain(|(topic, count)| *count > 0 && cluster.catalog().includes(topic));
        }
        blocking.retry(|lookup| lookup.look_up_ends(&mut listing, &mut self.latest));
        // No group fences fixed partitions, so a delayed commit could undo their progress.
        if matches!(options.topics, Topics::Subscribe(_)) {
            blocking.commit_ends(&mut self.latest);
        }
    }
}

/// A client whose requests wait for their responses, until a common deadline.
struct Blocking {
    client: Client,
    deadline: Instant,
}

impl Blocking {
    /// Lists all topics if there is a pattern, and otherwise the named ones. A named topic that does
    /// not exist has no partitions, and one with another error is omitted.
    fn list(&self, options: &Options, catalog: &Catalog) -> Option<Listing> {
        let mut names = match &options.topics {
            Topics::Assign(partitions) => Some(partitions.iter().map(|it| it.0.clone()).collect()),
            Topics::Subscribe(_) => catalog.request(),
        };
        if let Some(names) = &mut names {
            names.dedup();
        }
        let reply = self.request(|client, left, tag| match names {
            Some(names) => client.request_topics(names, left, tag),
            None => client.list_topics(None, left, tag),
        });
        let topics = match reply? {
            Reply::Topics(topics) => topics.ok()?,
            Reply::Listing(listing) => return listing.ok(),
            _ => return None,
        };
        let counted = topics.into_iter().filter_map(|topic| match topic.partitions {
            Ok(partitions) => Some((topic.name, partitions.last()? + 1)),
            Err(code) => (code == Code::UNKNOWN_TOPIC).then_some((topic.name, 0)),
        });
        Some(counted.collect())
    }

    /// Moves the topics whose ends are all found from `listing` to `latest`. Returns `None` if a
    /// topic is left.
    fn look_up_ends(&self, listing: &mut Listing, latest: &mut Latest) -> Option<()> {
        let queues = |(topic, count): &(String, u32)| -> Vec<QueueId> {
            (0..*count).map(|index| QueueId::new(topic, index)).collect()
        };
        let wanted = listing.iter().flat_map(queues).map(|it| (it, SeekTo::Latest)).collect();
        let reply = self.request(|client, left, tag| client.look_up_offsets(wanted, left, tag));
        let Reply::Offsets(Ok(found)) = reply? else { return None };
        let found = found.into_iter().filter(|one| one.accepted().is_ok());
        let found: HashMap<_, _> = found.map(|one| (one.queue, one.offset)).collect();
        for topic in std::mem::take(listing) {
            let ends = queues(&topic).into_iter().map(|queue| Some((queue, *found.get(&queue)?)));
            match ends.collect() {
                Some(ends) => _ = latest.ends.insert(topic.0, ends),
                None => listing.push(topic),
            }
        }
        listing.is_empty().then_some(())
    }

    /// Commits the ends of the topics in which the group certainly has no offsets.
    fn commit_ends(&self, latest: &mut Latest) {
        let queues: Vec<_> = latest.ends.values().flat_map(HashMap::keys).copied().collect();
        if queues.is_empty() {
            return;
        }
        let reply = self.request(|client, left, tag| client.look_up_committed(queues, left, tag));
        let Some(Reply::Committed(Ok(committed))) = reply else { return };
        if committed.iter().any(|one| one.accepted().is_err()) {
            return;
        }
        for one in committed.iter().filter(|one| one.offset >= 0) {
            latest.forget(one.queue.topic());
        }
        let ends = latest.ends.values().flatten();
        let places: Vec<_> = ends.map(|(queue, end)| (*queue, *end)).collect();
        if places.is_empty() || list_at(&places).and_then(|it| self.client.commit(&it, 0)).is_err()
        {
            return;
        }
        // The result does not matter, because the member looks up the offsets once it has joined.
        self.wait(|client| client.replies.next());
    }

    fn retry<T>(&self, mut attempt: impl FnMut(&Self) -> Option<T>) -> Option<T> {
        loop {
            let result = attempt(self);
            if result.is_some() || Instant::now() + RETRY_AFTER >= self.deadline {
                return result;
            }
            std::thread::sleep(RETRY_AFTER);
        }
    }

    /// Returns `None` only at the deadline, so a late reply is never taken for a later request's.
    fn request(&self, send: impl FnOnce(&Client, Duration, Tag)) -> Option<Reply> {
        send(&self.client, self.deadline.checked_duration_since(Instant::now())?, 0);
        self.wait(Client::next_reply).map(|(_, reply)| reply)
    }

    fn wait<T>(&self, next: impl Fn(&Client) -> Option<T>) -> Option<T> {
        while Instant::now() < self.deadline {
            if let Some(response) = next(&self.client) {
                return Some(response);
            }
            match self.client.next_event() {
                Some(Event::TokenWanted) => self.client.refresh_token(),
                Some(_) => {}
                None => std::thread::sleep(POLL),
            }
        }
        None
    }
}
