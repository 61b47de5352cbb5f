//! The control plane's information about this process, apart from the consumer.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use super::fetches::Fetches;
use super::group::Group;
use super::group_calls::CallLimits;
use super::routes::RouteCounts;
use crate::keys::{KeyWatch, Watches};
use crate::problem::Problem;
use crate::protocol::{Identity, SourceName};
use crate::source::{Broker, Subscription};
use crate::state::gate::Gate;
use crate::state::survey::Survey;
use crate::state::{host, now_ms, random};
use crate::version::{COMMIT, VERSION};

/// Describes this member. The optional fields are `None` for a consumer that no service has
/// started.
#[derive(Default)]
pub(crate) struct Member {
    pub(crate) identity: Identity,
    pub(crate) has_sink: Option<bool>,
    /// The broker, or `None` if the program provides its own source or started the consumer itself.
    pub(crate) broker: Option<Arc<dyn Broker>>,
    pub(crate) watches: Option<Arc<Watches>>,
    pub(crate) routes: RouteCounts,
    pub(crate) gate: Option<Arc<Gate>>,
    pub(crate) fetches: Option<Arc<Fetches>>,
    /// Finds the partitions that no member owns.
    pub(crate) survey: Option<Survey>,
    /// The member's connection to its group, or `None` without a state topic.
    pub(crate) group: Option<Group>,
    pub(crate) call_limits: CallLimits,
    pub(crate) reports: Reports,
}

/// Status data that the forwarder supplies, because the service cannot observe it.
#[derive(Default)]
pub(crate) struct Reports {
    pub(crate) filtered: Arc<AtomicU64>,
    pub(crate) problems: Option<Detector>,
}

type Detector = Box<dyn Fn() -> Vec<Problem> + Send + Sync>;

impl Member {
    pub(crate) fn new(
        subscription: &Subscription,
        broker: Option<Arc<dyn Broker>>,
        group: Option<Group>,
    ) -> Self {
        let source = broker.as_ref().map(|it| it.name()).map(|name| SourceName {
            kind: name.kind.to_owned(),
            address: name.address,
            ..SourceName::default()
        });
        let id = group.as_ref().map(|group| group.link().id().to_owned());
        let identity = Identity {
            id: id.unwrap_or_else(|| format!("{:016x}", random())),
            host: host(),
            pid: std::process::id(),
            source,
            group: subscription.group.clone(),
            topics: subscription.topics.clone(),
            version: VERSION.to_owned(),
            commit: Some(COMMIT.to_owned()),
            started_ms: now_ms(),
            ..Identity::default()
        };
        Self { identity, broker, group, ..Self::default() }
    }

    /// Returns the number of messages without the key field or header.
    pub(super) fn keys_missing(&self) -> u64 {
        self.key_watches().map(KeyWatch::missing).sum()
    }

    pub(super) fn key_watches(&self) -> impl Iterator<Item = &KeyWatch> {
        self.watches.iter().flat_map(|watches| watches.in_use())
    }

    pub(super) fn filtered(&self) -> u64 {
        self.reports.filtered.load(Ordering::Relaxed)
    }
}
