//! Sends commands between members through the state topic, so that they need no direct connections.

use std::fmt::Display;
use std::sync::Arc;
use std::sync::mpsc::RecvTimeoutError;
use std::time::Duration;

use super::{Node, Target, execute, group};
use crate::protocol::{Command, Refusal, Reply};
use crate::state::record::{self, Record, Request};
use crate::state::{directory, spawn};

const TIMEOUT: Duration = Duration::from_secs(8);
/// The interval at which an idle thread checks whether the node was dropped.
const IDLE: Duration = Duration::from_secs(1);
const REPLY_BYTES_MAX: usize = record::BYTES_MAX - (4 << 10);

/// Executes a request, or forwards it to the member that it is addressed to.
pub(crate) fn call(node: &Node, request: Request, sender: &dyn Display) -> Result<Reply, Refusal> {
    let Request { member, route, body } = request;
    let (link, command) = (group::of(node).link(), Command::parse(&route, body)?);
    if member == link.id() {
        return execute(Target::Member(node), &command, sender);
    }
    if command.is_change() {
        log::info!("admin API, from {sender}: passing {route:?} to member {member:?}");
    }
    directory::call(link, &[&member], &command, TIMEOUT).remove(0)
}

/// Starts the thread that serves the requests to this member, one at a time.
pub(super) fn serve(node: &Arc<Node>) -> std::io::Result<()> {
    let Some(requests) = group::of(node).link().take_requests() else { return Ok(()) };
    let weak = Arc::downgrade(node);
    spawn("keylane-calls", move || {
        loop {
            let (id, request) = match requests.recv_timeout(IDLE) {
                Ok(received) => received,
                Err(RecvTimeoutError::Timeout) if weak.strong_count() > 0 => continue,
                Err(_) => return,
            };
            let Some(node) = weak.upgrade() else { return };
            let (mut status, mut body) = Reply::encode(&call(&node, request, &"the state topic"));
            if body.to_string().len() > REPLY_BYTES_MAX {
                let text = "the response is too large for the state topic; lower the limit";
                (status, body) = Reply::encode(&Err(Refusal::new(413, "too_large", text)));
            }
            group::of(&node).link().send(&Record::Reply(record::Reply {
                request: id,
                status,
                body,
            }));
        }
    })
}
