//! Applies this member's [slots](crate::state::slots) of the limits on the group's concurrent calls.

use std::collections::BTreeMap;
use std::num::NonZeroU32;

use keylane::Consumer;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use crate::state::link::Link;
use crate::state::record::Pulse;
use crate::state::slots::{Claim, Round, Slots};

/// How often the members' order changes. That order decides who gets the slots that do not divide
/// evenly, so no member starves under a limit that is smaller than the group.
const ROTATE_MS: i64 = 10_000;

/// The limits on a group's concurrent calls, by route. `None` stands for the whole service.
#[derive(Debug, Clone, Default)]
pub(crate) struct CallLimits(Vec<(Option<String>, NonZeroU32)>);

impl CallLimits {
    pub(crate) fn add(&mut self, route: Option<&str>, calls: NonZeroU32) {
        self.0.push((route.map(str::to_owned), calls));
    }

    /// Gives the whole limits to the only member of its group.
    pub(super) fn apply_alone(&self, consumer: &Consumer) {
        for (route, calls) in &self.0 {
            consumer.cap_calls(route.as_deref(), calls.get() as usize);
        }
    }
}

pub(super) struct GroupCalls {
    limits: Vec<(Option<String>, Slots)>,
}

/// Returns the name of a limit in a pulse.
fn name(route: Option<&str>) -> &str {
    route.unwrap_or_default()
}

fn claims(peers: &[Pulse], route: Option<&str>) -> Vec<Claim> {
    peers.iter().map(|peer| peer.calls.get(name(route)).copied().unwrap_or_default()).collect()
}

impl GroupCalls {
    pub(super) fn new(limits: &CallLimits) -> Self {
        let slots =
            |(route, calls): &(_, NonZeroU32)| (Option::clone(route), Slots::new(calls.get()));
        Self { limits: limits.0.iter().map(slots).collect() }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.limits.is_empty()
    }

    /// Lowers this member's caps to its new shares, and adds its claims to the `pulse`. `part` is the
    /// fraction of each limit that the member divides with its `peers`.
    pub(super) fn finish_round(
        &mut self,
        consumer: &Consumer,
        part: f64,
        mut peers: Option<Vec<Pulse>>,
        pulse: &Pulse,
    ) -> BTreeMap<String, Claim> {
        let seed = (pulse.time_ms / ROTATE_MS).cast_unsigned();
        let place = |pulse: &Pulse| xxh3_64_with_seed(pulse.member.as_bytes(), seed);
        let rank = peers.as_mut().map_or(0, |peers| {
            peers.sort_by_key(place);
            peers.partition_point(|peer| place(peer) < place(pulse))
        });
        let mut all = BTreeMap::new();
        for (route, slots) in &mut self.limits {
            let route = route.as_deref();
            let peers = peers.as_deref().map(|peers| claims(peers, route));
            let has_partitions = pulse.partitions > 0;
            let round = Round {
                time_ms: pulse.time_ms,
                part,
                peers: peers.as_deref(),
                rank,
                has_partitions,
            };
            let mut claim = slots.finish_round(consumer.take_call_usage(route), round);
            let running = consumer.cap_calls(route, slots.granted() as usize);
            claim.slots = claim.slots.max(u32::try_from(running).unwrap_or(u32::MAX));
            all.insert(name(route).to_owned(), claim);
        }
        all
    }

    /// Raises the caps, as far as the pulse that was last read back allows.
    pub(super) fn confirm(
        &mut self,
        consumer: &Consumer,
        link: &Link,
        peers: impl FnOnce() -> Vec<Pulse>,
    ) {
        if self.is_empty() || !link.is_current() {
            return;
        }
        let read_ms = link.view().roster.get(link.id()).map(|own| own.pulse.time_ms);
        let Some(read_ms) = read_ms else { return };
        let peers = peers();
        for (route, slots) in &mut self.limits {
            let before = slots.granted();
            slots.confirm(read_ms, &claims(&peers, route.as_deref()));
            if slots.granted() > before {
                consumer.cap_calls(route.as_deref(), slots.granted() as usize);
            }
        }
    }
}
