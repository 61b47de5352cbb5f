//! Lists of keys, when the rule that selects the keys changes. For these messages, `KeyFrom::Keys`
//! selects what the default of 0.1.7 does. The records name no stream, as in earlier releases.

use keylane_rocketmq::KeyFrom;
use keylane_testkit::tap::Tap;

use super::*;

const PAIRS: u64 = 2_500;

/// Leaves a queue's last commit no more room than the others, as any tap that changes the limit does.
struct SmallCommits;

impl Tap for SmallCommits {
    fn metadata_max(&self, source: &dyn Source) -> usize {
        source.info().metadata_max.saturating_sub(1)
    }
}

/// A queue with too many gaps for a list of offsets.
struct Backlog(Cluster);

impl Backlog {
    /// Fills the queue with pairs of a stuck and a fine message. The first stuck message has the
    /// same key under every rule, so the engine cannot notice a change. From the pair `first` on,
    /// the stuck messages also have this sharding key, as the Go client writes it.
    fn new(first: u64, sharding_key: &str) -> Self {
        let cluster = member::cluster(1);
        cluster.topic("a", "state", 1);
        let stuck = || Put::new("m").with("KEYS", "stuck");
        cluster.put("a", "t", 0, stuck());
        for pair in 0..PAIRS {
            let put =
                if pair < first { stuck() } else { stuck().with("SHARDING_KEY", sharding_key) };
            cluster.put("a", "t", 0, put);
            cluster.put("a", "t", 0, Put::new("m").with("KEYS", "fine"));
        }
        Self(cluster)
    }

    fn of_crate(&self, key: KeyFrom) -> Config {
        member::config(&self.0).state_topic("state").key(key)
    }

    fn of_service(&self, key: KeyFrom) -> Config {
        share_state_topic(member::config(&self.0).key(key), "state")
    }

    /// Adds a message and consumes up to it. Returns the number of successful calls before that
    /// one.
    fn run(&self, config: &Config, is_stuck: bool) -> u64 {
        let last = self.0.put("a", "t", 0, Put::new("m").with("KEYS", "fine")).unsigned_abs();
        let (sender, ended) = std::sync::mpsc::channel();
        let listener = listen::each(move |message, _| match message.offset().get() {
            0 if is_stuck => Ok(Outcome::RetryAfter(Duration::from_secs(3_600))),
            offset if offset == last => Ok(sender.send(()).map(|()| Outcome::Done)?),
            _ => Ok(Outcome::Done),
        });
        let builder =
            Consumer::builder(SmallCommits.on(RocketMqSource::new(config.clone()).unwrap()));
        let member = builder.shards(1).in_flight_max(10_000).start(listener).unwrap();
        until_so("the last message is handled", || ended.try_recv().is_ok());
        assert!(member.stop(STOP).unwrap().all_committed());
        downgrade_records(&self.0);
        member.metrics().succeeded - 1
    }

    /// Stores the lists without their rule's name, as services did before 0.2.0.
    fn make_plain(&self) {
        member::on_broker(&self.0, |broker| {
            for put in broker.topics.get_mut("state").unwrap()[0].messages.iter_mut().flatten() {
                let mut record = parse(put).unwrap();
                if let Some(by_key) = record["body"].as_object_mut().unwrap().remove("by_key") {
                    record["body"]["metadata"] = by_key["metadata"].clone();
                    put.body = record.to_string().into_bytes();
                }
            }
        });
    }

    fn is_plain(&self) -> bool {
        let mut all = records(&self.0, "a", "state").into_iter();
        let last = all.rfind(|it| it["kind"] == "queue").unwrap();
        last["body"]["metadata"].as_str().unwrap().starts_with("keylane2:")
    }
}

#[test]
fn a_list_by_key_skips_nothing_after_the_key_has_changed() {
    let (of_crate, of_service) = (Backlog::of_crate, Backlog::of_service);
    for (was_service, is_service) in [(false, false), (false, true), (true, false), (true, true)] {
        let backlog = Backlog::new(0, "go");
        let before = if was_service { of_service } else { of_crate }(&backlog, KeyFrom::Keys);
        assert_eq!([backlog.run(&before, true), backlog.run(&before, true)], [PAIRS, 0]);
        assert!(!backlog.is_plain());
        if was_service {
            backlog.make_plain();
        }
        let after =
            if is_service { of_service } else { of_crate }(&backlog, KeyFrom::ShardingKeyOrKeys);
        assert_eq!(backlog.run(&after, false), 2 * PAIRS + 3);
    }
}

/// `ShardingKeyOrKeys` was the default of release 0.1.11.
#[test]
fn a_list_by_keys_stays_readable_when_the_queues_order_becomes_the_default() {
    for of in [Backlog::of_crate, Backlog::of_service] {
        let backlog = Backlog::new(PAIRS, "");
        assert_eq!(backlog.run(&of(&backlog, KeyFrom::ShardingKeyOrKeys), true), PAIRS);
        assert_eq!(backlog.run(&of(&backlog, KeyFrom::default()), false), PAIRS + 1);
    }
}

#[test]
fn a_service_discards_a_list_of_0_1_7_once_if_it_covers_a_changed_key() {
    let backlog = Backlog::new(PAIRS - 1, "go");
    let [old, new] = [KeyFrom::Keys, KeyFrom::ShardingKeyOrKeys].map(|key| backlog.of_service(key));
    assert_eq!(backlog.run(&old, true), PAIRS);
    backlog.make_plain();
    assert_eq!([&new, &new].map(|config| backlog.run(config, true)), [PAIRS + 2, 0]);
    assert!(!backlog.is_plain());
}

#[test]
fn a_service_trusts_a_plain_list_with_unchanged_keys_and_names_it() {
    let backlog = Backlog::new(PAIRS / 2, "stuck");
    let [old, new] = [KeyFrom::Keys, KeyFrom::ShardingKeyOrKeys].map(|key| backlog.of_service(key));
    assert_eq!(backlog.run(&old, true), PAIRS);
    backlog.make_plain();
    assert!(backlog.is_plain());
    assert_eq!(backlog.run(&new, true), 0);
    assert!(!backlog.is_plain());
    backlog.0.put("a", "t", 0, Put::new("m").with("KEYS", "event").with("SHARDING_KEY", "fine"));
    assert_eq!([&new, &new].map(|it| backlog.run(it, true)), [1, 0]);
    assert!(!backlog.is_plain());
}
