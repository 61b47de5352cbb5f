//! What keeps messages in order when `KEYS` does not identify the ordered entity.

use std::sync::Mutex;

use keylane_rocketmq::KeyFrom;
use keylane_source::QueueId;

use crate::broker::Put;
use crate::member::{Member, cluster, unsubscribed};

struct Warnings(Mutex<Vec<String>>);

impl log::Log for Warnings {
    fn enabled(&self, _: &log::Metadata<'_>) -> bool {
        true
    }

    fn log(&self, record: &log::Record<'_>) {
        self.0.lock().unwrap().push(record.args().to_string());
    }

    fn flush(&self) {}
}

#[test]
fn unique_keys_are_reported_once_unless_they_were_chosen() {
    static WARNINGS: Warnings = Warnings(Mutex::new(Vec::new()));
    log::set_logger(&WARNINGS).unwrap();
    log::set_max_level(log::LevelFilter::Warn);
    for (topic, property, keys, choice, expected) in [
        ("keys-unique", "KEYS", 2_000, None, 1),
        ("keys-repeated", "KEYS", 200, None, 0),
        ("keys-sharded", "__SHARDINGKEY", 2_000, None, 0),
        ("keys-chosen", "KEYS", 2_000, Some(KeyFrom::ShardingKeyOrKeys), 0),
    ] {
        let cluster = cluster(1);
        cluster.topic("a", topic, 1);
        for n in 0..2_000 {
            cluster.put("a", topic, 0, Put::new("x").with(property, &(n % keys).to_string()));
        }
        let mut config = unsubscribed(&cluster).subscribe(topic, "*");
        if let Some(key) = choice {
            config = config.key(key);
        }
        Member::reading(config, &[QueueId::on_broker(topic, "a", 0)]).read(2_000);
        let is_it = |line: &&String| line.contains(topic) && line.contains("ShardingKeyOrQueue");
        let count = WARNINGS.0.lock().unwrap().iter().filter(is_it).count();
        assert_eq!(count, expected, "{topic}");
    }
}
