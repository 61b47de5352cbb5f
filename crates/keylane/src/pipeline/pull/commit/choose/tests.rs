//! Seeded histories of one queue with several owners, checked after each commit.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use keylane_source::{Message, Offset, QueueId};
use proptest::prelude::*;
use proptest::test_runner::RngSeed;

use super::*;
use crate::config::{Config, IsState};
use crate::pipeline::pull::commit::{Lookup, Redelivered};
use crate::pipeline::shared::epoch::Epoch;
use crate::pipeline::shared::page::{Finished, Page};
use crate::pipeline::shared::tenant::{Tenant, stable_hash};

/// Offsets below 128 encode in one byte, so a rising watermark never makes a list outgrow its room.
const MESSAGES: usize = 120;

type Offsets = BTreeSet<u64>;

/// The key and the tenant of each offset.
type Topic = BTreeMap<u64, (u64, Tenant)>;

#[derive(Debug, Clone)]
enum Step {
    /// Admits this many messages, which are then on their way to the shard.
    Read(usize),
    Receive,
    /// Finishes the first message of each key whose bit is set.
    Finish(u64),
    /// With `newest_per_key`: finishes each key's second message if a third one waits.
    Supersede,
    Commit,
    /// Commits, and lets a new owner start.
    HandOver,
}

fn step() -> impl Strategy<Value = Step> {
    const ALL_BUT_TENANT_0: u64 = 0xEEEE_EEEE_EEEE_EEEE;
    prop_oneof![
        3 => (1..80_usize).prop_map(Step::Read),
        3 => Just(Step::Receive),
        5 => Just(Step::Finish(ALL_BUT_TENANT_0)),
        1 => any::<u64>().prop_map(Step::Finish),
        1 => Just(Step::Supersede),
        2 => Just(Step::Commit),
        2 => Just(Step::HandOver),
    ]
}

struct Owner<'a> {
    topic: &'a Topic,
    start: Position,
    tracker: Tracker,
    epoch: Epoch,
    inherited: Inherited,
    keeps_inherited: bool,
    unfinished: BTreeMap<u64, (Arc<Page>, u16)>,
    received: u64,
}

impl<'a> Owner<'a> {
    fn new(topic: &'a Topic, commit: &Choice) -> Self {
        Self {
            topic,
            start: commit.watermark.into(),
            tracker: Tracker::new(commit.watermark.into()),
            epoch: Epoch::new(QueueId::new("choose", 0), 1, 0, None),
            inherited: Inherited::new(commit.list()),
            keeps_inherited: true,
            unfinished: BTreeMap::new(),
            received: 0,
        }
    }

    fn read(&mut self, messages: usize) {
        for (&at, (key, tenant)) in self.topic.range(self.tracker.position().get()..).take(messages)
        {
            let offset = Offset::new(at).unwrap();
            if !self.inherited.has_run_with(offset) {
                match self.inherited.look_up_hash(offset, *key, Some(tenant), &self.epoch) {
                    Lookup::Finished => {}
                    Lookup::Unfinished => {
                        let bit = self.tracker.register(offset, 0, crate::time::Clock.now());
                        self.unfinished.insert(at, (Arc::clone(self.tracker.page()), bit));
                    }
                    Lookup::Withdrawn(cause) => panic!("{cause:?} at {at}"),
                }
            }
            self.tracker.skip_to(offset.next());
        }
    }

    fn finish(&mut self, mut keys: u64) -> Offsets {
        self.finish_if(|key| {
            let is_next = keys & 1 << key != 0;
            keys &= !(1 << key);
            is_next
        })
    }

    fn supersede(&mut self) -> Offsets {
        let (mut waiting, mut seen) = (BTreeMap::new(), BTreeMap::new());
        for (at, _) in self.unfinished.range(..self.received) {
            *waiting.entry(self.topic[at].0).or_insert(0) += 1;
        }
        let states = self.finish_if(|key| {
            let seen = seen.entry(key).or_insert(0);
            *seen += 1;
            *seen == 2 && waiting[&key] > 2
        });
        states.iter().for_each(|_| self.epoch.supersede());
        states
    }

    /// `is_chosen` gets the key of each received message, in order.
    fn finish_if(&mut self, mut is_chosen: impl FnMut(u64) -> bool) -> Offsets {
        let is_next = |at: &u64, _: &mut _| is_chosen(self.topic[at].0);
        let finish = |(at, (page, bit)): (u64, (Arc<Page>, u16))| {
            self.epoch.tenants.finish(&self.topic[&at].1, Offset::new(at).unwrap());
            let mut bits = Finished::default();
            bits.add(&page, bit);
            bits.flush(&page);
            at
        };
        self.unfinished.extract_if(..self.received, is_next).map(finish).collect()
    }

    /// Chooses a commit as if it were the epoch's last one, and counts its redeliveries.
    fn commit(&mut self, stored: &Choice, room: Room, config: &Config) -> (Choice, Redelivered) {
        let mut census = Census { received: vec![self.received], ..Census::default() };
        for (at, _) in self.unfinished.range(..self.received) {
            let (key, tenant) = &self.topic[at];
            let key = census.keys.entry(*key).or_default();
            key.offsets.push(*at);
            key.tenancy.add(Some(tenant));
            census.messages += 1;
        }
        let snapshot = Snapshot {
            watermark: self.tracker.watermark(),
            start: self.start,
            is_ending: true,
            tracker: &self.tracker,
            epoch: &self.epoch,
            inherited: &self.inherited,
            census: &|| Some(&census),
        };
        let room = Room { uncommitted_max: self.keeps_inherited.then_some(u64::MAX), ..room };
        let choice = choose(&stored.list(), &snapshot, room).expect("there are no outputs");
        self.keeps_inherited &= choice.is_inherited;
        let mut count = choice.redelivered(&snapshot, config);
        if !choice.is_inherited {
            count = count.with_superseded(&choice.list(), &snapshot, config);
        }
        (choice, count)
    }
}

/// Returns the offsets that the next owner skips.
fn covered(topic: &Topic, commit: &Choice) -> Offsets {
    let mut next = Owner::new(topic, commit);
    next.read(MESSAGES);
    topic.keys().filter(|at| !next.unfinished.contains_key(at)).copied().collect()
}

/// Checks a commit against its predecessor and the redelivery `count`. `finished` holds the offsets
/// that this owner has finished or inherited. The list may omit `superseded` messages, but the
/// count must include them.
fn check(
    topic: &Topic,
    stored: &Choice,
    commit: &Choice,
    finished: &Offsets,
    superseded: &Offsets,
    count: Redelivered,
) {
    let (before, after, list) = (covered(topic, stored), covered(topic, commit), commit.list());
    assert!(commit.watermark >= stored.watermark, "{stored:?}, then {commit:?}");
    assert!(after.is_subset(finished), "{list:?} covers an unfinished message");
    let (mut repeated, mut by_tenant) = (Offsets::new(), Offsets::new());
    for (at, (key, tenant)) in topic.range(commit.watermark.get()..) {
        let tenant = stable_hash(tenant.name(), 0);
        if list.by_tenant().is_some_and(|it| *at < it.frontier && !it.is_finished(*at, tenant)) {
            by_tenant.insert(*key);
        }
        if superseded.contains(at) {
            continue;
        }
        if after.contains(at) {
            assert!(!repeated.contains(key), "{list:?} leaves key {key} on an old message");
        } else {
            repeated.insert(*key);
            let is_lost = before.contains(at) && !by_tenant.contains(key);
            assert!(!is_lost, "{list:?} drops {at} of {:?}", stored.list());
        }
    }
    let real = finished.difference(&after).count() as u64;
    let is_true = if count.is_bound { real <= count.messages } else { real == count.messages };
    assert!(is_true, "{list:?} repeats {real}, not {count:?}");
}

#[test]
fn a_last_commit_lists_no_more_keys_than_the_next_owner_can_commit() {
    // Every second message is unfinished, so that ranges outgrow any room sooner than keys do.
    const MESSAGES: u64 = 40_000;
    let key = |at: u64| match at % 2 {
        0 if at < MESSAGES / 2 => 1,
        0 => 2 + at / 2 % 40,
        _ => 0,
    };
    let topic: Topic = (0..MESSAGES).map(|at| (at, (key(at), Tenant::new(None, 0)))).collect();
    let periodic = Room {
        characters: 200,
        key_characters: 200,
        split: None,
        codes: RoutingCodes::default(),
        routing: Config::default().routing(),
        tenants: None,
        uncommitted_max: None,
        is_withdrawing: false,
    };
    let (watermark, text) = (Watermark::ZERO, String::new());
    let empty = Choice { watermark, text, truncated_at: None, is_inherited: false };
    let mut owner = Owner::new(&topic, &empty);
    owner.read(topic.len());
    owner.received = MESSAGES;
    owner.finish_if(|key| key == 0);
    let config = Config::default();
    let (last, _) = owner.commit(&empty, Room { characters: 2_400, ..periodic }, &config);
    assert!(last.list().by_key().is_some() && last.reach() >= MESSAGES / 2, "{last:?}");

    let (first, _) = Owner::new(&topic, &last).commit(&last, periodic, &config);
    assert!(first.list().frontier() >= MESSAGES / 2, "{first:?}");
}

proptest! {
    #![proptest_config(ProptestConfig {
        rng_seed: RngSeed::Fixed(1),
        ..ProptestConfig::with_cases(700)
    })]

    #[test]
    fn a_commit_covers_only_finished_messages_keeps_its_predecessors_and_counts_the_rest(
        messages in prop::collection::vec(
            (0..24_u64, any::<bool>(), prop::bool::weighted(0.01)),
            MESSAGES,
        ),
        characters in prop_oneof![Just(0), 20..140_usize, 73..105_usize],
        (lists_keys, lists_tenants) in (prop::bool::weighted(0.9), prop::bool::weighted(0.7)),
        supersedes in prop::bool::weighted(0.3),
        steps in prop::collection::vec(step(), 60),
    ) {
        let message = |(at, (key, is_regular, is_guest)): (u64, (u64, bool, bool))| {
            // Tenant 0 alternates with the others, so that runs take much room.
            let alternating = key / 4 * 4 + at % 2 * (1 + key % 3);
            let key = if is_regular || at % 8 > 0 { alternating } else { key };
            // With few keys the lanes are long, so listing keys is cheaper than listing runs.
            let key = if supersedes { key % 8 } else { key };
            let tenant = (key + u64::from(is_guest)) % 4;
            (at, (key, Tenant::new(Some(&tenant.to_le_bytes()), tenant * 0x1_0001)))
        };
        let topic: Topic = (0..).zip(messages).map(message).collect();
        let room = Room {
            characters,
            key_characters: characters,
            split: None,
            codes: RoutingCodes::default(),
            routing: Config::default().routing().filter(|_| lists_keys),
            tenants: lists_tenants.then_some(1),
            uncommitted_max: None,
            is_withdrawing: false,
        };
        let (watermark, text) = (Watermark::ZERO, String::new());
        let mut stored = Choice { watermark, text, truncated_at: None, is_inherited: false };
        let (mut owner, mut finished) = (Owner::new(&topic, &stored), Offsets::new());
        let newest_per_key = supersedes.then(|| Arc::new(|_: &Message| true) as IsState);
        let config = Config { newest_per_key, ..Config::default() };
        let mut superseded = Offsets::new();
        for step in steps {
            match step {
                Step::Read(messages) => owner.read(messages),
                Step::Receive => owner.received = owner.tracker.position().get(),
                Step::Finish(keys) => finished.extend(owner.finish(keys)),
                Step::Supersede if supersedes => {
                    let states = owner.supersede();
                    finished.extend(&states);
                    superseded.extend(states);
                }
                Step::Supersede => {}
                Step::Commit | Step::HandOver => {
                    let (commit, count) = owner.commit(&stored, room, &config);
                    prop_assert!(commit.text.len() <= characters);
                    check(&topic, &stored, &commit, &finished, &superseded, count);
                    stored = commit;
                }
            }
            if matches!(step, Step::HandOver) {
                (owner, finished) = (Owner::new(&topic, &stored), covered(&topic, &stored));
            }
        }
    }
}
