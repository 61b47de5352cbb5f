//! The webhook service beside Parallel Consumer, on JSON messages of many tenants.
//!
//! The service finds key and tenant in the payload and decodes it. Parallel Consumer orders by the
//! message key, which has the same value, and does not read the payload.

use std::process::Command;
use std::time::Duration;

use keylane_harness::workload::{Keys, Prng};
use serde_json::json;

use super::kafka::{self, JAVA, Kafka, OURS, PARTITIONS};
use super::{Arena, Entry, Setting};
use crate::outcome::Ended;

const SERVICE: &str = "Keylane, service at its defaults";
const KEYS: u32 = 10_000;
const TENANTS: u64 = 500;
/// With the other fields, a payload has about 300 bytes.
const BODY_BYTES: usize = 240;

pub(super) struct Hooks {
    kafka: Kafka,
    /// The topic that all settings share, once it is written.
    topic: Option<String>,
}

pub(super) fn open(servers: &str) -> Hooks {
    Hooks { kafka: kafka::open(servers), topic: None }
}

impl Arena for Hooks {
    /// The thread counts apply only to Parallel Consumer. They are high enough for 100,000 msg/s,
    /// so its bottleneck is the CPU and not the number of threads.
    fn settings(&self, quick: bool) -> Vec<Setting> {
        let setting = |millis, threads| Setting {
            queues: PARTITIONS,
            keys: KEYS,
            skew: 0.0,
            threads,
            work: Duration::from_millis(millis),
            messages: if quick { 10_000 } else { 100_000 },
        };
        vec![setting(1, 100), setting(10, 1_000)]
    }

    fn topic(&mut self, setting: &Setting) -> Ended<String> {
        if let Some(topic) = &self.topic {
            return Ok(topic.clone());
        }
        let topic = self.kafka.empty_topic(setting.queues)?;
        let tenants = Keys::zipf(TENANTS, 1.0);
        let body = json!("x".repeat(BODY_BYTES));
        self.kafka.write(&topic, setting, |key| {
            // A key belongs to one tenant.
            let tenant = tenants.pick(Prng::new(key).next_u64());
            let key = json!(String::from_utf8_lossy(&Keys::name(key)));
            format!(r#"{{"endpoint":{key},"customer":"tenant-{tenant}","body":{body}}}"#).into()
        })?;
        Ok(self.topic.insert(topic).clone())
    }

    fn contestants(&self, _: &Setting) -> Vec<String> {
        vec![JAVA.to_owned(), SERVICE.to_owned()]
    }

    fn command(&self, contestant: &str, entry: &Entry<'_>, class_path: &str) -> Command {
        if contestant != SERVICE {
            return self.kafka.command(contestant, entry, class_path);
        }
        let mut command = self.kafka.command(OURS, entry, class_path);
        command.arg("--service");
        command
    }
}
