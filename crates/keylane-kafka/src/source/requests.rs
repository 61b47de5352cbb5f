//! The requests in flight.

use std::collections::HashMap;
use std::time::Duration;

use keylane_source::{QueueId, SeekTo};

use super::commit::Pending;
use super::offsets::{Range, Start};
use super::queues::Epoch;
use crate::native::Tag;

/// The timeout of a lookup.
pub(super) const LOOK_UP_TIMEOUT: Duration = Duration::from_secs(10);

/// A request in flight, with the context needed to handle its response.
#[derive(Debug)]
pub(crate) enum Request {
    Commits(Vec<Pending>),
    /// A lookup of committed offsets, to learn the outcome of a transaction.
    Outcome(Vec<Pending>),
    /// A lookup of committed offsets. `first` means that the partitions are not yet reported to the
    /// engine.
    Committed {
        requested: Vec<(QueueId, Epoch)>,
        first: bool,
    },
    /// A step in choosing and committing the group's start position for a topic.
    Start(Start),
    /// A lookup that resolves seek targets to offsets.
    SeekTargets(Vec<(QueueId, Epoch, SeekTo)>),
    /// A lookup of end offsets.
    Ends(Vec<(QueueId, Epoch)>),
    /// A lookup of the first offsets of partitions with a blocked message.
    Begins(Vec<QueueId>),
    /// A lookup of the first or last offsets of partitions whose position was rejected.
    Ranges(Vec<Range>),
    /// A listing of the topics that exist when the source starts.
    Catalog,
    /// A listing of the subscribed partitions, for a backfill.
    PartitionScan,
    /// A listing that refreshes the metadata of a member with a rack.
    RackRefresh,
}

impl Request {
    /// Returns the partitions whose transaction outcome this request looks up.
    pub(super) fn in_doubt(&self) -> impl Iterator<Item = QueueId> {
        let commits = if let Self::Outcome(commits) = self { &commits[..] } else { &[] };
        commits.iter().map(Pending::queue)
    }

    /// Returns the partitions that wait for this request, if it is a commit.
    pub(super) fn committing(&self) -> Vec<QueueId> {
        match self {
            Self::Commits(commits) => commits.iter().map(Pending::queue).collect(),
            Self::Start(start) => start.committing(),
            _ => Vec::new(),
        }
    }
}

/// The requests in flight, by the tag that their response carries.
#[derive(Debug, Default)]
pub(crate) struct Requests {
    in_flight: HashMap<Tag, Request>,
    last_tag: Tag,
}

impl Requests {
    pub(super) fn register(&mut self, request: Request) -> Tag {
        let tag = self.next_tag();
        self.in_flight.insert(tag, request);
        tag
    }

    /// Returns an unused tag, without registering a request for it.
    pub(super) fn next_tag(&mut self) -> Tag {
        self.last_tag += 1;
        self.last_tag
    }

    pub(super) fn last_tag(&self) -> Tag {
        self.last_tag
    }

    pub(super) fn get_mut(&mut self, tag: Tag) -> Option<&mut Request> {
        self.in_flight.get_mut(&tag)
    }

    pub(super) fn remove(&mut self, tag: Tag) -> Option<Request> {
        self.in_flight.remove(&tag)
    }

    pub(super) fn take_all(&mut self) -> impl Iterator<Item = Request> + use<> {
        std::mem::take(&mut self.in_flight).into_values()
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = (&Tag, &Request)> {
        self.in_flight.iter()
    }

    pub(super) fn values(&self) -> impl Iterator<Item = &Request> {
        self.in_flight.values()
    }

    pub(super) fn values_mut(&mut self) -> impl Iterator<Item = &mut Request> {
        self.in_flight.values_mut()
    }
}
