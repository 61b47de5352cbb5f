//! Confirms the end of a backfill ([`Source::confirm_end`](keylane_source::Source::confirm_end)).
//!
//! With KIP-848 or static membership, a killed member keeps its partitions until its session expires,
//! and a new member joins without them. So a member may stop only if the partitions that it does not
//! own are committed to their ends, or if it has outlasted such a session. A survey finds out: it lists
//! the subscribed partitions, looks up their ends once, and then their commits every second.

use std::collections::HashMap;
use std::time::{Duration, Instant};

use keylane_source::{Position, QueueId, SeekTo, SourceError, SourceStatus};

use super::catalog::Listing;
use super::queues::Phase;
use super::requests::{LOOK_UP_TIMEOUT, Request, position_in};
use super::{KafkaSource, Topics};
use crate::native::Partition;

/// The time between two requests of a survey that has not succeeded.
const AGAIN: Duration = Duration::from_secs(1);

/// The longest session and heartbeat interval that a KIP-848 broker allows by default.
const SESSION_MAX: Duration = Duration::from_secs(60);
const HEARTBEAT_MAX: Duration = Duration::from_secs(15);

/// The survey of the subscribed partitions. A state machine without clock or I/O.
#[derive(Debug, Default)]
pub(super) struct Survey {
    known: Known,
    is_requested: bool,
    again_at: Option<Instant>,
    /// How long the source has been a working member of its group.
    member_for: Duration,
    has_logged: bool,
}

#[derive(Debug, Default)]
enum Known {
    #[default]
    Nothing,
    /// Why the subscription cannot be read.
    Missing(String),
    Partitions(Vec<QueueId>),
    /// The ends of the partitions that are not known to be committed to there.
    Ends(HashMap<QueueId, Position>),
}

impl Survey {
    pub(super) fn count_membership(&mut self, time: Duration) {
        self.member_for += time;
    }

    /// Returns whether to send the next request now.
    fn take_turn(&mut self, now: Instant) -> bool {
        let is_due = !self.is_requested && self.again_at.is_none_or(|at| at <= now);
        if is_due {
            (self.is_requested, self.again_at) = (true, Some(now + AGAIN));
        }
        is_due
    }

    /// Takes the subscribed topics. `None`: the request failed.
    pub(super) fn on_listing(&mut self, selected: Option<Result<Listing, String>>) {
        self.is_requested = false;
        let partitions = |(topic, count): (String, u32)| {
            (0..count).map(move |index| QueueId::new(&topic, index))
        };
        match selected {
            Some(Ok(topics)) => {
                self.advance(Known::Partitions(topics.into_iter().flat_map(partitions).collect()));
            }
            Some(Err(missing)) => self.known = Known::Missing(missing),
            None => {}
        }
    }

    /// Takes the ends or the commits, whichever were requested.
    pub(super) fn on_offsets(&mut self, result: &Result<Vec<Partition>, String>) {
        self.is_requested = false;
        match &mut self.known {
            Known::Partitions(all) => {
                let end = |queue: &QueueId| Some((*queue, position_in(result, *queue).ok()?));
                if let Some(ends) = all.iter().map(end).collect() {
                    self.advance(Known::Ends(ends));
                }
            }
            Known::Ends(ends) => {
                ends.retain(|queue, end| {
                    position_in(result, *queue).unwrap_or(Position::ZERO) < *end
                });
            }
            Known::Nothing | Known::Missing(_) => {}
        }
    }

    fn advance(&mut self, known: Known) {
        (self.known, self.again_at) = (known, None);
    }
}

impl KafkaSource {
    pub(super) fn is_backfill_complete(&mut self, now: Instant) -> Result<bool, SourceError> {
        // Only a fetch reports the end beyond an open transaction.
        let is_read = self.revoke.is_none()
            && !self.replacement.is_active()
            && self.queues.iter().all(|(_, state)| match state.phase {
                Phase::Open => state.paused || state.read.is_some(),
                Phase::Released => true,
                Phase::LookingUp | Phase::Revoking => false,
            });
        if matches!(self.options.topics, Topics::Assign(_)) {
            return Ok(is_read);
        }
        let is_foreign = |queue: &&QueueId| self.queues.get(**queue).is_none();
        let open = match &self.survey.known {
            Known::Nothing | Known::Missing(_) => None,
            Known::Partitions(all) => Some(all.iter().filter(is_foreign).count()),
            Known::Ends(ends) => Some(ends.keys().filter(is_foreign).count()),
        };
        let wait = self.dead_member_time().saturating_sub(self.survey.member_for);
        if open.is_some_and(|open| open == 0 || wait.is_zero()) {
            return Ok(is_read);
        }
        if let (Some(open), Known::Ends(_)) = (open, &self.survey.known)
            && !std::mem::replace(&mut self.survey.has_logged, true)
        {
            let group = &self.options.group;
            log::info!(
                "kafka group {group}: waiting up to {wait:.0?} for {open} partitions of other members, which may have been killed"
            );
        }
        self.continue_survey(now);
        match &self.survey.known {
            Known::Missing(what) => Err(SourceError::fatal(what.clone())),
            _ => Ok(false),
        }
    }

    /// How long after this member has joined it can still get the partitions of a killed one. A
    /// dynamic member of a classic group joins only after they have left.
    fn dead_member_time(&self) -> Duration {
        let (session, properties) = (self.options.session, &self.options.properties);
        match (self.options.new_protocol, properties.get("group.instance.id")) {
            (true, _) => session.max(SESSION_MAX) + HEARTBEAT_MAX,
            (false, Some(_)) => session + HEARTBEAT_MAX,
            (false, None) => Duration::ZERO,
        }
    }

    fn continue_survey(&mut self, now: Instant) {
        if !self.survey.take_turn(now) {
            return;
        }
        let tag = self.note(Request::Survey);
        match &self.survey.known {
            Known::Nothing | Known::Missing(_) => {
                self.client.list_topics(self.catalog.request(), LOOK_UP_TIMEOUT, tag);
            }
            Known::Partitions(all) => {
                let ends = all.iter().map(|queue| (*queue, SeekTo::Latest)).collect();
                self.client.look_up_offsets(ends, LOOK_UP_TIMEOUT, tag);
            }
            Known::Ends(ends) => self.look_up(&ends.keys().copied().collect::<Vec<_>>(), tag),
        }
    }

    pub(super) fn count_membership(&mut self, time: Duration) {
        if matches!(self.reach.status(), SourceStatus::Working) && !self.replacement.is_active() {
            self.survey.count_membership(time);
        }
    }
}
