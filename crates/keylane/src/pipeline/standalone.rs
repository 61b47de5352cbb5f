//! Builds the context of a single listener call without a running consumer, for users' unit tests.

use std::sync::Arc;

use keylane_source::{Message, SourceWaker};

use super::shared::chunk::{Route, Tag};
use super::shared::epoch::Epoch;
use super::shared::gate::GateState;
use super::threads::Parts;
use super::{Call, Flow, Run, ShardCell, Shared};
use crate::config::Config;
use crate::listener::{IntoListener, listen};
use crate::outcome::Outcome;

pub(crate) struct Standalone {
    pub(crate) call: Call,
    pub(crate) cell: Arc<ShardCell>,
    pub(crate) shared: Arc<Shared>,
    pub(crate) flow: Arc<Flow>,
}

impl Standalone {
    pub(crate) fn new(messages: impl IntoIterator<Item = Message>) -> Self {
        let config = Arc::new(Config { shards: 1, channel_capacity: 1, ..Config::default() });
        let factory = listen::each(|_, _| Ok(Outcome::Done)).into_factory();
        let factory = factory.expect("a closure needs no runtime");
        let parts = Parts::new(&config, SourceWaker::noop(), false, &factory, None);
        let mut call = Call::default();
        for message in messages {
            let epoch = Arc::new(Epoch::new(message.queue(), 1, 0, None));
            call.runs.push(Run { epoch, page: Arc::default(), len: 1 });
            call.tags.push(Tag::new(Route::Key, 0, None));
            call.messages.push(message);
        }
        let cell = Arc::clone(parts.shard_threads[0].home());
        Self { call, cell, shared: parts.shared, flow: Arc::clone(parts.source_loop.flow()) }
    }

    pub(crate) fn cancel(&self) {
        self.shared.gate.move_to(GateState::Closed);
    }
}
