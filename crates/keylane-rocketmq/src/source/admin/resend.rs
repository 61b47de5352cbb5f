//! The console's "resend" (`CONSUME_MESSAGE_DIRECTLY`): an operator requests that one message be
//! handled again.
//!
//! Java's client calls the listener on its network thread, concurrently with the queue's own calls.
//! This member asks the broker to copy the message to the group's retry topic instead. The copy
//! then waits for its key, follows the failure policy and survives a restart, like any other
//! message. The response therefore reports that the message is queued, not the listener's result.

use keylane_source::QueueId;
use serde_json::json;

use crate::client::Responder;
use crate::source::Member;
use crate::source::fetch::decode::message_id;
use crate::wire::message::{self, Stop};
use crate::wire::{Frame, WireError, properties, reply, request};
use crate::{Error, SendBack};

/// The shortest of the broker's delay levels, by default 1 s.
const DELAY_LEVEL: i32 = 1;

/// Where the broker stores the message that is to be resent.
pub(crate) struct Resend {
    queue: QueueId,
    commit_log_offset: i64,
    message_id: String,
}

impl Resend {
    /// Reads the broker's request, whose body is the stored message.
    pub(crate) fn read(request: &Frame) -> Result<Self, WireError> {
        let decoded = message::decode(request.body.clone(), 0, true);
        let stored = match (decoded.messages.first(), decoded.stop) {
            (Some(stored), _) => stored,
            (None, Some(Stop::Damaged(error))) => return Err(error),
            (None, _) => return Err(WireError::new("the request has no message")),
        };
        let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
        let index = u32::try_from(stored.queue_id)
            .map_err(|_| WireError::new(format!("a message of queue {}", stored.queue_id)))?;
        let mut properties = properties::decode(&stored.properties);
        let unique_id = properties.find(|(name, _)| *name == properties::UNIQUE_ID.as_bytes());
        Ok(Self {
            queue: QueueId::on_broker(&text(&stored.topic), request.field("brokerName")?, index),
            commit_log_offset: stored.commit_log_offset,
            message_id: unique_id.map_or_else(|| message_id(stored), |(_, id)| text(id)),
        })
    }
}

impl Member {
    /// Handles a resend request. `address` is the broker or proxy that sent the request, so the
    /// message can be reached through that address.
    pub(crate) fn resend(
        &self,
        address: &str,
        resend: Result<Resend, WireError>,
        responder: Responder,
    ) {
        let retry_topic = self.config.retry_topic();
        let Resend { queue, commit_log_offset, message_id } = match resend {
            Ok(resend) if self.config.retries => resend,
            Ok(_) => {
                let error = format!(
                    "this member does not read {retry_topic}; set rocketmq.retries, or in code \
                     Config::retries, to true"
                );
                return respond(responder, Err(Error::configuration(error)));
            }
            Err(error) => return respond(responder, Err(error.into())),
        };
        let copy = SendBack {
            topic: queue.topic(),
            commit_log_offset,
            message_id: &message_id,
            delay_level: DELAY_LEVEL,
            // The broker would dead-letter a message that has reached this limit.
            reconsume_times_max: i32::MAX,
        };
        let request = request::send_back(&self.config.group, queue, &copy);
        self.client.ask(address, request, reply::done, move |result| {
            let queued = |()| {
                format!(
                    "message {message_id:?} of {queue} is queued in {retry_topic}; the listener \
                     has not been called yet"
                )
            };
            respond(responder, result.map(queued));
        });
    }
}

/// Responds with the fields of Java's `ConsumeMessageDirectlyResult`.
fn respond(responder: Responder, queued: Result<String, Error>) {
    let (result, remark, level) = match queued {
        Ok(remark) => ("CR_SUCCESS", remark, log::Level::Info),
        Err(error) => ("CR_THROW_EXCEPTION", error.to_string(), log::Level::Warn),
    };
    log::log!(level, "an operator's resend: {remark}");
    let body = json!({
        "consumeResult": result,
        "remark": remark,
        "order": true,
        "autoCommit": true,
        "spentTimeMills": 0, // The protocol's spelling.
    });
    responder.respond(body.to_string().as_bytes());
}
