use std::sync::Arc;

use keylane_source::{Message, Offset, Position, QueueId, SourceWaker};

use super::*;
use crate::config::{Config, Tenants};
use crate::control::TenantState;
use crate::listener::{IntoListener, listen};
use crate::outcome::Outcome;
use crate::pipeline::pull::tracker::Tracker;
use crate::pipeline::shard::Next;
use crate::pipeline::shared::chunk::{ChunkBuilder, Extra};
use crate::pipeline::shared::effects::Effects;
use crate::pipeline::threads::Parts;
use crate::time::Clock;

#[test]
fn the_oldest_message_skips_the_backlog_unless_its_tenant_awaits_a_notice() {
    for is_denied in [false, true] {
        let config = Config { shards: 1, tenants: Some(Tenants::by_topic()), ..Config::default() };
        let factory = listen::each(|_, _| Ok(Outcome::Done)).into_factory().unwrap();
        let parts = Parts::new(&Arc::new(config), SourceWaker::noop(), false, &factory, None);
        let mut shard = parts.shard_threads[0].home().shard.lock();
        let now = Clock.now();
        shard.sync_flow(now);
        let (queues, table) = shard.by_tenant();
        let tenant = table.named(b"orders");
        queues.arrival_order.applies = true;
        if is_denied {
            queues.extend(&tenant);
            queues.deny(0, TenantState::Limited);
        }

        let queue = QueueId::new("orders", 0);
        let mut tracker = Tracker::new(Position::ZERO);
        let label = Arc::new(Extra { tenant: Some(tenant), ..Extra::default() });
        let tag = Tag::new(Route::Spread, tracker.register(Offset::ZERO, 0, now), Some(label));
        let mut chunk = ChunkBuilder::default();
        let epoch = Arc::new(Epoch::new(queue, 1, 0, None));
        chunk.push(Message::new(queue, Offset::ZERO), tag, &epoch, tracker.page());
        shard.offer(chunk.take(now).unwrap());

        let choose = |shard: &mut Shard, fill: &mut Fill<'_>| _ = shard.admit_oldest(fill);
        let next = shard.start_with(1, choose, now, &mut Arc::default(), &mut Effects::default());
        assert_eq!(next == Next::Call, !is_denied);
        assert_eq!(shard.arrivals(), Some(usize::from(is_denied)));
    }
}
