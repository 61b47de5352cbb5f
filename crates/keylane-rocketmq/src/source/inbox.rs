//! The messages that other threads send to the source thread: responses, brokers' notifications and
//! wake-ups.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Instant;

use crossbeam_channel::Sender;
use keylane_source::{Commit, Position, QueueId, ResetCause};

use super::admin::resend::Resend;
use super::admin::status::StatusRequest;
use super::fetch::budget::{Permit, Transfer};
use super::fetch::decode::Pulled;
use super::fetch::window::WindowPull;
use super::fetch::witness::Stamp;
use super::locks::requests::LockRequest;
use super::offsets::past_end::PastEnd;
use super::offsets::probe::Bound;
use super::offsets::start::{Settlement, StartRequest};
use super::queue::Generation;
use crate::Error;
use crate::client::{LinkListener, Responder, Route};
use crate::wire::body::{self, Connections, MessageQueue};
use crate::wire::{Frame, WireError, code};

pub(crate) enum Incoming {
    Woken,
    /// The members of the group have changed.
    Notified,
    Disconnected {
        address: String,
        error: Error,
        /// Whether the broker had sent anything on that connection.
        was_working: bool,
    },
    /// An operator has reset the group's offsets. Brokers before 5.2 leave it to the members to
    /// store the new offsets.
    OffsetsMoved {
        offsets: Vec<(QueueId, Position)>,
    },
    Route {
        topic: String,
        answer: Result<Option<Route>, Error>,
    },
    /// Whether a broker that left the topic's route is still registered.
    Registration {
        topic: String,
        broker: &'static str,
        found: bool,
    },
    Heartbeat {
        address: String,
        /// Whether a proxy responded.
        answer: Result<bool, Error>,
    },
    MembersPolled {
        address: String,
        members: Option<Vec<String>>,
    },
    /// A broker's member list, requested to compare it with the other brokers' lists.
    Roster {
        broker: &'static str,
        members: Option<Vec<String>>,
    },
    End {
        queue: QueueId,
        answer: Result<Position, Error>,
    },
    Members {
        topic: String,
        address: String,
        answer: Result<Vec<String>, Error>,
    },
    Subscriptions {
        address: String,
        answer: Result<Connections, Error>,
    },
    LookedUp {
        queue: QueueId,
        look_up: LookUp,
        answer: Result<Option<Position>, Error>,
    },
    SeekResolved {
        queue: QueueId,
        generation: Generation,
        answer: Result<Position, Error>,
    },
    /// The broker's search by time could skip messages that have exactly that time.
    SeekInexact {
        queue: QueueId,
        generation: Generation,
    },
    /// The broker has denied the request for a queue's first or end offset.
    SeekDenied {
        queue: QueueId,
        generation: Generation,
        bound: Bound,
    },
    /// The stored offset of a queue that is being read, if the broker has revealed one.
    Sampled {
        queue: QueueId,
        found: Option<Position>,
    },
    Pulled {
        queue: QueueId,
        generation: Generation,
        sent: Instant,
        /// The pull's share of the budget, unless it is a long poll.
        spent: Option<(Permit, Transfer)>,
        answer: Result<Pulled, Error>,
    },
    WindowPulled {
        queue: QueueId,
        generation: Generation,
        pull: WindowPull,
        spent: Option<(Permit, Transfer)>,
        answer: Result<Pulled, Error>,
    },
    /// The response to a pull that only checks for an offset reset.
    Checked {
        queue: QueueId,
        generation: Generation,
        asked: Position,
        answer: Result<Pulled, Error>,
    },
    /// The result of a check that a delivered message has not waited for.
    Verified {
        queue: QueueId,
        witness: Stamp,
        answer: Result<Pulled, Error>,
    },
    CheckLookup(super::fetch::reset_checks::Lookup),
    Committed {
        commit: Commit,
        answer: Result<(), Error>,
    },
    /// The offset that the broker has stored, looked up to verify a commit.
    ReadBack {
        commit: Commit,
        answer: Result<Option<Position>, Error>,
    },
    /// The members that a broker lists, requested before the first lock request to that broker.
    MembersBeforeLock {
        address: String,
        answer: Result<Vec<String>, Error>,
    },
    Locked {
        request: LockRequest,
        answer: Result<Vec<MessageQueue>, Error>,
    },
    ProbeLocked {
        request: LockRequest,
        answer: Result<Vec<MessageQueue>, Error>,
    },
    /// The queues that a probe has locked and unlocked again.
    ProbeUnlocked {
        request: LockRequest,
        answer: Result<Vec<MessageQueue>, Error>,
    },
    Unlocked {
        queues: Vec<QueueId>,
        answer: Result<(), Error>,
    },
    /// The result of resolving and storing the group's start positions for these queues.
    Settled {
        asked: Vec<StartRequest>,
        answer: Result<Settlement, Error>,
    },
    Examined {
        case: PastEnd,
        cause: Option<ResetCause>,
    },
    Status {
        request: StatusRequest,
        responder: Responder,
    },
    Resend {
        address: String,
        resend: Result<Resend, WireError>,
        responder: Responder,
    },
    Unregistered {
        answer: Result<(), Error>,
    },
}

impl Incoming {
    /// Returns the error and the affected queues if this is a failed offset or unlock request.
    ///
    /// `Settled` is left out because it does not identify the broker that failed. That broker's
    /// failure is detected instead when the end offsets of its queues are polled.
    pub(super) fn failure(&self) -> Option<(&Error, Vec<QueueId>)> {
        match self {
            Self::LookedUp { queue, answer: Err(error), .. }
            | Self::SeekResolved { queue, answer: Err(error), .. } => Some((error, vec![*queue])),
            Self::Committed { commit, answer: Err(error) }
            | Self::ReadBack { commit, answer: Err(error) } => Some((error, vec![commit.queue])),
            // An unlock times out only after a whole lease, which is no news about its broker.
            Self::Unlocked { queues, answer: Err(error) } if !error.is_timeout() => {
                Some((error, queues.clone()))
            }
            _ => None,
        }
    }
}

/// Identifies a lookup of a queue's committed offset. The results of earlier lookups are ignored,
/// because they were requested while another member could still commit.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum LookUp {
    /// The first lookup after an assignment. Its result announces the queue to the engine.
    First(Generation),
    /// A later lookup, requested by the engine.
    Again(Generation),
}

/// Forwards the requests and notifications that brokers initiate to the source's inbox.
pub(crate) struct RequestHandler {
    pub(crate) group: String,
    pub(crate) outbox: Sender<Incoming>,
}

impl LinkListener for RequestHandler {
    fn request(&self, address: &str, frame: &Frame, responder: Responder) -> bool {
        let incoming = match frame.code {
            code::NOTIFY_CONSUMER_IDS_CHANGED => Incoming::Notified,
            code::RESET_CONSUMER_CLIENT_OFFSET => match offsets_moved(&frame.body) {
                Ok(offsets) if frame.field("group") == Ok(&self.group) => {
                    Incoming::OffsetsMoved { offsets }
                }
                Ok(_) => return true,
                Err(error) => {
                    log::error!("{address}: an operator moved the group's offsets, but: {error}");
                    return false;
                }
            },
            code::GET_CONSUMER_RUNNING_INFO if frame.field("consumerGroup") == Ok(&self.group) => {
                Incoming::Status { request: StatusRequest::RunningInfo, responder }
            }
            code::GET_CONSUMER_STATUS_FROM_CLIENT if frame.field("group") == Ok(&self.group) => {
                let topic = frame.field("topic").unwrap_or_default().to_owned();
                Incoming::Status { request: StatusRequest::Offsets { topic }, responder }
            }
            code::CONSUME_MESSAGE_DIRECTLY if frame.field("consumerGroup") == Ok(&self.group) => {
                let address = address.to_owned();
                Incoming::Resend { address, resend: Resend::read(frame), responder }
            }
            // This request is meant for producers, and needs no response.
            code::CHECK_TRANSACTION_STATE => return true,
            _ => return false,
        };
        // Sending fails only if the source has been dropped.
        let _ = self.outbox.send(incoming);
        true
    }

    fn disconnected(&self, address: &str, error: &Error, was_working: bool) {
        let (address, error) = (address.to_owned(), error.clone());
        let _ = self.outbox.send(Incoming::Disconnected { address, error, was_working });
    }
}

/// Parses `{"offsetTable":{{"brokerName":..,"queueId":..,"topic":..}:17,..}}`. The broker writes a
/// map with objects as keys, which JSON parsers reject.
fn offsets_moved(body: &[u8]) -> Result<Vec<(QueueId, Position)>, WireError> {
    let error = |what: &str| WireError::new(format!("moved offsets: {what}"));
    let start = br#"{"offsetTable":{"#;
    let mut rest = body.strip_prefix(start).ok_or_else(|| error("no offsetTable"))?;
    let mut offsets = Vec::new();
    while rest.first() == Some(&b'{') {
        let end = rest.iter().position(|byte| *byte == b'}').ok_or_else(|| error("no end"))?;
        let (queue, after) = rest.split_at(end + 1);
        let queue: MessageQueue = body::from_json(queue)?;
        let number = after.strip_prefix(b":").ok_or_else(|| error("no offset"))?;
        let end = number.iter().position(|byte| b",}".contains(byte));
        let (number, after) = number.split_at(end.ok_or_else(|| error("no end"))?);
        let number = std::str::from_utf8(number).ok().and_then(|number| number.parse().ok());
        let offset = number.and_then(Position::from_i64).ok_or_else(|| error("not an offset"))?;
        let index = u32::try_from(queue.queue_id).map_err(|_| error("not a queue"))?;
        offsets.push((QueueId::on_broker(&queue.topic, &queue.broker_name, index), offset));
        rest = after.strip_prefix(b",").unwrap_or(after);
    }
    Ok(offsets)
}

/// Interrupts the source's poll. Repeated wake-ups are coalesced until the source takes them.
#[derive(Clone)]
pub(crate) struct Waker {
    pub(crate) woken: Arc<AtomicBool>,
    pub(crate) outbox: Sender<Incoming>,
}

impl Waker {
    pub(crate) fn wake(&self) {
        if !self.woken.swap(true, Ordering::AcqRel) {
            let _ = self.outbox.send(Incoming::Woken);
        }
    }

    /// Returns whether a wake-up is pending, and clears it.
    pub(crate) fn take(&self) -> bool {
        self.woken.swap(false, Ordering::AcqRel)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn moved_offsets_as_java_writes_them() {
        let body = br#"{"offsetTable":{{"brokerName":"a","queueId":0,"topic":"t"}:5,{"brokerName":"a","queueId":1,"topic":"t"}:0}}"#;
        let queue = |index| QueueId::on_broker("t", "a", index);
        let at = |number| Position::new(number).unwrap();
        assert_eq!(offsets_moved(body).unwrap(), [(queue(0), at(5)), (queue(1), at(0))]);
        assert_eq!(offsets_moved(br#"{"offsetTable":{}}"#).unwrap(), []);
        for end in 1..body.len() - 3 {
            // Truncated input returns an error or fewer offsets, and never panics.
            let _ = offsets_moved(&body[..end]);
        }
        let bad = br#"{"offsetTable":{{"brokerName":"a","queueId":0,"topic":"t"}:-5}}"#;
        assert_eq!(offsets_moved(bad).unwrap_err().to_string(), "moved offsets: not an offset");
    }
}
