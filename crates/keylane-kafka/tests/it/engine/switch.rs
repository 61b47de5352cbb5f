//! A running eager group changes its protocol, in the two ways that `docs/kafka/operations.md`
//! describes.

use std::collections::BTreeSet;

use keylane_kafka::KafkaSource;

use super::*;
use crate::fetch::COOPERATIVE;
use crate::observed::{Shared, wait_for_problem};

const PARTITIONS: u32 = 4;

/// A topic, and the messages that the members of its group have handled.
struct Group {
    stage: Stage,
    handled: Shared<(QueueId, Offset)>,
}

impl Group {
    fn classic(&self) -> KafkaSourceBuilder {
        self.stage.broker.source().set("session.timeout.ms", "20000")
    }

    fn start(&self, source: KafkaSourceBuilder) -> Consumer {
        let handled = self.handled.clone();
        let listener = listen::each(move |message: &Message, _| {
            handled.lock().push((message.queue(), message.offset()));
            Ok(Outcome::Done)
        });
        Consumer::builder(source.build().unwrap()).shards(2).start(listener).unwrap()
    }
}

/// Lets `switch` replace two eager members under load, and requires that no message is lost.
fn with_eager_group(switch: impl FnOnce(&Group, [Consumer; 2]) -> Vec<Consumer>) {
    let stage = Stage::new("switch", PARTITIONS.cast_signed(), &[]);
    let mut filler = Filler::new(&stage, PARTITIONS, 50);
    filler.interval = Duration::from_millis(10);
    let group = Group { stage, handled: Shared::default() };
    let members = under_load(&mut filler, || {
        let eager = [(); 2].map(|()| group.start(group.classic()));
        eager.iter().for_each(|member| until_assigned(member, 2));
        switch(&group, eager)
    });
    group.stage.until_committed(PARTITIONS);
    members.iter().for_each(|member| _ = member.stop(STOP).unwrap());
    let distinct: BTreeSet<_> = group.handled.lock().iter().copied().collect();
    assert_eq!(distinct.len() as u64, filler.sent);
}

#[test]
#[ignore = "needs KEYLANE_KAFKA"]
fn a_cooperative_member_joins_only_after_all_eager_ones_have_stopped() {
    with_eager_group(|group, eager| {
        let member = group.start(group.classic().set(COOPERATIVE.0, COOPERATIVE.1));
        wait_for_problem(&member, &["another partition.assignment.strategy"]);
        eager.iter().for_each(|old| _ = old.stop(STOP).unwrap());
        until_assigned(&member, 4);
        vec![member]
    });
}

#[test]
#[ignore = "needs KEYLANE_KAFKA"]
fn kip_848_members_replace_eager_ones_one_at_a_time() {
    with_eager_group(|group, eager| {
        let Broker { servers, topic, .. } = &group.stage.broker;
        let replace = |old: Consumer| {
            old.stop(STOP).unwrap();
            let source = KafkaSource::builder(servers, topic).subscribe([topic]);
            let new = group.start(source.set("group.protocol", "consumer"));
            until_assigned(&new, 2);
            new
        };
        eager.map(replace).into()
    });
}
