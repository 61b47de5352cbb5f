//! Inspects all partitions of a topic at once with a consumer's settings, for a service's check. It
//! joins no group and commits nothing.
//!
//! **This is not a stable API.**

use std::collections::HashMap;
use std::fmt;
use std::ops::{ControlFlow, Range};
use std::sync::Arc;
use std::time::{Duration, Instant};

use keylane_source::{
    FetchLimits, Message, Position, QueueId, ResetCause, SeekTo, Source, SourceError, SourceEvent,
};

use crate::KafkaSourceBuilder;
use crate::config::Topics;
use crate::native::{Client, Code, Event, Partition, Reply, Tag};
use crate::producer::groups;

const POLL: Duration = Duration::from_millis(20);
const LIMITS: FetchLimits = FetchLimits::new(4_096, 4 << 20);

/// A read-only client. Each method needs only a few round trips, regardless of the number of
/// partitions, and returns by the deadline.
pub struct Inspector {
    member: KafkaSourceBuilder,
    topics: Topics,
    client: Client,
    last_tag: Tag,
    /// Why the latest connection or login has failed.
    connection_error: Option<String>,
    deadline: Instant,
}

fn failed(error: impl fmt::Display) -> SourceError {
    SourceError::retryable(error.to_string())
}

impl Inspector {
    pub fn new(member: KafkaSourceBuilder, deadline: Instant) -> Result<Self, SourceError> {
        let options = member.options().map_err(failed)?;
        let tokens = options.properties.for_client(&options.servers).map_err(failed)?.tokens();
        let config = member.outside_group(Vec::new()).client_config();
        let client = Client::new(&config, Arc::default(), tokens).map_err(failed)?;
        Ok(Self {
            member,
            topics: options.topics,
            client,
            last_tag: 0,
            connection_error: None,
            deadline,
        })
    }

    /// Returns the topics that `pattern` matches, sorted. Returns `None` if only librdkafka or the
    /// broker understands the pattern's syntax.
    pub fn matching(&mut self, pattern: &str) -> Result<Option<Vec<String>>, SourceError> {
        // Match like the source's `Catalog`: the pattern must match the whole name only with
        // KIP-848.
        let end = if self.member.options().map_err(failed)?.new_protocol { "$" } else { "" };
        let Ok(regex) = regex_lite::Regex::new(&format!("(?:{pattern}){end}")) else {
            return Ok(None);
        };
        let reply = self.request(|it, left, tag| it.list_topics(None, left, tag));
        let listing = reply.and_then(|reply| match reply {
            Reply::Listing(listing) => listing.map_err(failed),
            _ => unreachable!("a reply has the kind of its request"),
        });
        let listing =
            listing.map_err(|error| self.connection_error.take().map_or(error, failed))?;
        let mut names: Vec<_> =
            listing.into_iter().map(|it| it.0).filter(|it| regex.is_match(it)).collect();
        names.sort();
        Ok(Some(names))
    }

    /// Returns the partitions of `topic` that the consumer reads.
    pub fn partitions(&mut self, topic: &str) -> Result<Vec<QueueId>, SourceError> {
        if let Topics::Assign(all) = &self.topics {
            let own = all.iter().filter(|(name, _)| name == topic);
            return Ok(own.map(|(_, index)| QueueId::new(topic, *index)).collect());
        }
        let names = vec![topic.to_owned()];
        let Reply::Topics(topics) =
            self.request(|it, left, tag| it.request_topics(names, left, tag))?
        else {
            unreachable!("a reply has the kind of its request")
        };
        let indexes = topics.and_then(|mut all| all.pop().ok_or(Code::MISSING)?.partitions);
        Ok(indexes.map_err(failed)?.into_iter().map(|index| QueueId::new(topic, index)).collect())
    }

    pub fn locate(&mut self, queues: &[QueueId], to: SeekTo) -> Result<Vec<Position>, SourceError> {
        let wanted = queues.iter().map(|queue| (*queue, to)).collect();
        let reply = self.request(|it, left, tag| it.look_up_offsets(wanted, left, tag))?;
        let found = positions(queues, reply)?.into_iter();
        found.map(|position| position.ok_or_else(|| failed(Code::MISSING))).collect()
    }

    pub fn committed(&mut self, queues: &[QueueId]) -> Result<Vec<Option<Position>>, SourceError> {
        positions(
            queues,
            self.request(|it, left, tag| it.look_up_committed(queues.into(), left, tag))?,
        )
    }

    /// Visits the messages in these ranges, and returns whether all ranges were read to their end.
    pub fn read(
        &self,
        ranges: &[(QueueId, Range<Position>)],
        visit: &mut dyn FnMut(Message) -> ControlFlow<()>,
    ) -> Result<bool, SourceError> {
        let mut unread: HashMap<_, _> =
            ranges.iter().filter(|it| !it.1.is_empty()).cloned().collect();
        if unread.is_empty() {
            return Ok(true);
        }
        let partitions = unread.keys().map(|it| (it.topic().to_owned(), it.index())).collect();
        let mut source = self.member.outside_group(partitions).build().map_err(failed)?;
        let (mut events, mut last_error) = (Vec::new(), None);
        'reading: while !unread.is_empty() && Instant::now() < self.deadline {
            last_error = source.poll(LIMITS, POLL, &mut events).err().or(last_error);
            for event in events.drain(..) {
                let queue = event.queue();
                let Some(Range { start, end }) = unread.get(&queue).cloned() else { continue };
                match event {
                    SourceEvent::Assigned { .. } => source.seek(queue, SeekTo::Position(start)),
                    SourceEvent::Reset { cause: ResetCause::OutOfRange { begin, .. }, .. } => {
                        source.seek(queue, SeekTo::Position(begin));
                    }
                    SourceEvent::Fetched(fetch) => {
                        let mut wanted =
                            fetch.messages.into_iter().filter(|it| it.offset().next() <= end);
                        if wanted.try_for_each(&mut *visit).is_break() {
                            break 'reading;
                        }
                        if fetch.position >= end {
                            unread.remove(&queue);
                            source.pause(queue);
                        }
                    }
                    SourceEvent::QueueError { error, .. } => last_error = Some(error),
                    _ => {}
                }
            }
            if last_error.as_ref().is_some_and(SourceError::is_fatal) {
                break;
            }
        }
        // Ignore errors: this source has no commits and no group membership.
        _ = source.close(Duration::from_millis(200), &mut events);
        last_error.filter(|_| !unread.is_empty()).map_or(Ok(unread.is_empty()), Err)
    }

    fn request(&mut self, send: impl FnOnce(&Client, Duration, Tag)) -> Result<Reply, SourceError> {
        self.last_tag += 1;
        send(&self.client, self.deadline.saturating_duration_since(Instant::now()), self.last_tag);
        while Instant::now() < self.deadline {
            match (self.client.next_event(), self.client.next_reply()) {
                (None, None) => std::thread::sleep(POLL / 4),
                (event, reply) => {
                    match event {
                        Some(Event::TokenWanted) => self.client.refresh_token(),
                        // When a broker closes a connection, librdkafka only logs it.
                        Some(Event::Log { level: ..=6, facility, text }) if facility == "FAIL" => {
                            self.connection_error = Some(text)
                        }
                        Some(Event::Error { code, text, .. }) if code != Code::ALL_DOWN => {
                            self.connection_error = Some(text)
                        }
                        _ => {}
                    }
                    if let Some((_, reply)) = reply.filter(|(tag, _)| *tag == self.last_tag) {
                        return Ok(reply);
                    }
                }
            }
        }
        Err(failed("the broker did not respond in time"))
    }
}

fn positions(queues: &[QueueId], reply: Reply) -> Result<Vec<Option<Position>>, SourceError> {
    let (Reply::Offsets(found) | Reply::Committed(found)) = reply else {
        unreachable!("a reply has the kind of its request")
    };
    let found: HashMap<_, Partition> =
        found.map_err(failed)?.into_iter().map(|it| (it.queue, it)).collect();
    let position = |queue| {
        let one = found.get(queue).ok_or(Code::MISSING)?;
        one.accepted().map(|()| Position::from_i64(one.offset))
    };
    queues.iter().map(|it| position(it).map_err(|code| failed(format!("{it}: {code}")))).collect()
}

/// Returns the assignor that the group's live members use, if this member does not support that
/// assignor. Returns `None` if the assignor is supported or unknown.
pub fn foreign_assignor(member: &KafkaSourceBuilder, timeout: Duration) -> Option<String> {
    let options = member.options().ok()?;
    if options.new_protocol || matches!(options.topics, Topics::Assign(_)) {
        return None;
    }
    let properties = options.properties.for_client(&options.servers).ok()?;
    let list =
        groups::describe(member.client_config(), &properties, &*options.group, timeout).ok()?;
    let live = list.groups().iter().find(|group| !group.members().is_empty())?;
    let theirs = Some(live.protocol().to_owned()).filter(|name| !name.is_empty())?;
    let own = properties.get("partition.assignment.strategy").unwrap_or("range,roundrobin");
    own.split(',').all(|name| name.trim() != theirs).then_some(theirs)
}

/// Returns the client ids of the members of the group that `member` would join.
pub(crate) fn members(
    member: &KafkaSourceBuilder,
    timeout: Duration,
) -> Result<Vec<String>, SourceError> {
    let options = member.options().map_err(failed)?;
    let properties = options.properties.for_client(&options.servers).map_err(failed)?;
    let list = groups::describe(member.client_config(), &properties, &*options.group, timeout);
    let list = list.map_err(failed)?;
    let Some(group) = list.groups().first() else { return Ok(Vec::new()) };
    // The broker lists a group of the new protocol, but this request describes it as absent.
    if matches!(group.state(), "Dead" | "") {
        return Err(failed("the members of a group with group.protocol=consumer cannot be listed"));
    }
    Ok(group.members().iter().map(|member| member.client_id().to_owned()).collect())
}

/// Lists the groups that the member's login may describe.
pub(crate) fn all_groups(
    member: &KafkaSourceBuilder,
    timeout: Duration,
) -> Result<rdkafka::groups::GroupList, SourceError> {
    let options = member.options().map_err(failed)?;
    let properties = options.properties.for_client(&options.servers).map_err(failed)?;
    let list = groups::describe(member.client_config(), &properties, None, timeout);
    list.map_err(|error| failed(format_args!("list the groups: {error}")))
}

impl fmt::Debug for Inspector {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Inspector").finish_non_exhaustive()
    }
}
