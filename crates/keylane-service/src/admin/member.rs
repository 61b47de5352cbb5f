//! What the admin API knows about its process, besides the consumer.

use std::hash::{BuildHasher, RandomState};
use std::sync::Arc;

use serde_json::{Value, json};

use super::group::Group;
use crate::keys::KeyWatch;
use crate::source::{Broker, Subscription};
pub(super) use crate::state::now_ms;
use crate::state::plan::Membership;
use crate::state::survey::Survey;

/// The optional parts are unknown for a plain consumer.
pub(crate) struct Member {
    /// Identifies this process among the members of its group.
    pub(super) identity: Value,
    pub(super) has_sink: Option<bool>,
    /// Also unknown if the program provides the source.
    pub(super) broker: Option<Arc<dyn Broker>>,
    pub(super) watch: Option<Arc<KeyWatch>>,
    /// Finds the partitions that nobody owns.
    pub(super) survey: Option<Survey>,
    /// `None` without a state topic.
    pub(super) group: Option<Group>,
}

impl Member {
    pub(super) fn of_consumer() -> Self {
        let identity = identity(&Subscription::default(), None);
        Self { identity, has_sink: None, broker: None, watch: None, survey: None, group: None }
    }

    pub(crate) fn of_service(
        subscription: &Subscription,
        has_sink: bool,
        broker: Option<Arc<dyn Broker>>,
        watch: Arc<KeyWatch>,
    ) -> Self {
        let identity = identity(subscription, broker.as_deref());
        let (has_sink, watch) = (Some(has_sink), Some(watch));
        Self { identity, has_sink, broker, watch, survey: None, group: None }
    }

    pub(crate) fn in_group(mut self, survey: Option<Survey>, state: Option<Membership>) -> Self {
        if let Some(state) = &state {
            self.identity["id"] = state.link.id().into();
        }
        Self { survey, group: state.map(Group::new), ..self }
    }

    /// Returns the number of messages without the key field or header.
    pub(super) fn keys_missing(&self) -> u64 {
        self.watch.as_ref().map_or(0, |watch| watch.missing())
    }
}

fn identity(subscription: &Subscription, broker: Option<&dyn Broker>) -> Value {
    json!({
        "id": format!("{:016x}", RandomState::new().hash_one(std::process::id())),
        "host": host(),
        "pid": std::process::id(),
        "source": broker.map(Broker::name),
        "group": subscription.group,
        "topics": subscription.topics,
        "version": env!("CARGO_PKG_VERSION"),
        "started_ms": now_ms(),
    })
}

pub(crate) fn host() -> String {
    let host = std::env::var("HOSTNAME").or_else(|_| std::fs::read_to_string("/etc/hostname"));
    host.as_deref().unwrap_or_default().trim().to_owned()
}
