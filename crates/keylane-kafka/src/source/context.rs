//! What every part of the source works with.

use std::time::Duration;

use keylane_source::{QueueId, SeekTo};

use super::outbox::Outbox;
use super::queues::Queues;
use super::requests::{LOOK_UP_TIMEOUT, Request, Requests};
use crate::config::Options;
use crate::native::{Client, Tag};
use crate::signal::Signal;

/// The state that the parts share, borrowed from the source for one step. It holds no part: a
/// method that needs another part takes it as an argument.
pub(crate) struct Context<'a> {
    pub(super) options: &'a Options,
    pub(super) client: &'a Client,
    /// See [`Clients::stable`](super::cluster::Clients::stable()).
    pub(super) stable: Option<&'a Client>,
    pub(super) signal: &'a Signal,
    pub(super) queues: &'a mut Queues,
    pub(super) requests: &'a mut Requests,
    pub(super) outbox: &'a mut Outbox,
    pub(super) closed: bool,
}

/// Borrows a [`Context`] from a source. A method would borrow the whole source, including the part
/// that is to be called.
macro_rules! context {
    ($source:expr) => {
        $crate::source::context::Context {
            options: &$source.options,
            client: &$source.client,
            stable: $source.clients.stable(),
            signal: &$source.signal,
            queues: &mut $source.queues,
            requests: &mut $source.requests,
            outbox: &mut $source.outbox,
            closed: $source.closed,
        }
    };
}
pub(super) use context;

impl Context<'_> {
    pub(super) fn look_up(&self, queues: &[QueueId], tag: Tag) {
        let client = self.stable.unwrap_or(self.client);
        client.look_up_committed(queues.to_vec(), LOOK_UP_TIMEOUT, tag);
    }

    pub(super) fn request_offsets(
        &mut self,
        request: Request,
        wanted: Vec<(QueueId, SeekTo)>,
        timeout: Duration,
    ) {
        let tag = self.requests.register(request);
        self.client.look_up_offsets(wanted, timeout, tag);
    }
}
