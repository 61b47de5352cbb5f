//! The gRPC client's FIFO accelerator beside Keylane. Both go through the proxy, which gRPC needs.
//!
//! A broker hands out at most 32 messages of a queue, and no more until all are acknowledged. The
//! accelerator runs the message groups of those in parallel.

use std::process::Command;
use std::sync::Arc;
use std::time::{Duration, Instant};

use keylane_rocketmq::{Client, Route};
use keylane_source::Watermark;
use serde_json::json;

use super::report::OURS;
use super::rocketmq::{KEYS, failed, fill, java};
use super::{Arena, Entry, Setting, contest, unique_name};
use crate::brokers::{Access, Broker, Place, grpc_address, grpc_peer};
use crate::flags::Mode;
use crate::outcome::{Ended, Failure, say};

const PLAIN: &str = "Java, gRPC FIFO";
const ACCELERATED: &str = "Java, gRPC FIFO with the accelerator";
/// Without the accelerator, a queue has one call at a time, so longer work would take minutes.
const PLAIN_WORK_MAX: Duration = Duration::from_millis(10);
const CREATE_TOPIC: i32 = 17;
const CREATE_GROUP: i32 = 200;

/// A cluster that is killed and emptied at the end, because `brokers down` does not know it.
struct Temporary(Place);

impl Drop for Temporary {
    fn drop(&mut self) {
        if let Err(failure) = self.0.discard() {
            say(&failure.to_string());
        }
    }
}

pub(super) struct Fifo {
    /// Bypasses the proxy, which serves no administrative requests.
    client: Client,
    /// Has every broker.
    cluster: Arc<Route>,
    proxy: String,
    grpc: String,
    _servers: Temporary,
}

/// Starts a local cluster with a proxy, or adopts that of an interrupted run.
pub(super) fn open() -> Ended<Fifo> {
    let servers = Temporary(Place::usual(Broker::Rocketmq).reached(Access::Grpc));
    let running = servers.0.up()?;
    say(&running.to_string());
    let proxy = running.proxy.unwrap_or_default();
    let grpc = grpc_address(&proxy).ok_or_else(|| Failure::other("find the proxy", &proxy))?;
    let client = Client::new([running.address]).map_err(failed("connect"))?;
    let cluster = client.route("DefaultCluster").map_err(failed("find the brokers"))?;
    Ok(Fifo { client, cluster, proxy, grpc, _servers: servers })
}

impl Fifo {
    fn operate(
        &self,
        address: &str,
        code: i32,
        fields: Vec<(&'static str, String)>,
        body: Vec<u8>,
    ) -> Ended {
        let doing = format!("request {code} to {address}");
        match self.client.operate(address, code, fields, body).map_err(failed(&doing))? {
            (0, _) => Ok(()),
            (refusal, _) => Err(Failure::other(doing, format!("refused with code {refusal}"))),
        }
    }

    /// Creates a FIFO topic on one broker, as in the other comparison, and waits for its route.
    fn create_topic(&self, topic: &str, queues: u32) -> Ended<Arc<Route>> {
        let queues = queues.to_string();
        let fields = [
            ("topic", topic),
            ("defaultTopic", "TBW102"),
            ("readQueueNums", &queues),
            ("writeQueueNums", &queues),
            ("perm", "6"),
            ("topicFilterType", "SINGLE_TAG"),
            ("order", "false"),
            ("attributes", "+message.type=FIFO"),
        ];
        let fields = fields.map(|(name, value)| (name, value.to_owned())).to_vec();
        let address = self.cluster.master("broker-a").unwrap_or_default();
        self.operate(address, CREATE_TOPIC, fields, Vec::new())?;
        let deadline = Instant::now() + Duration::from_secs(60);
        loop {
            match self.client.route(topic) {
                Err(_) if Instant::now() < deadline => {
                    std::thread::sleep(Duration::from_millis(50));
                }
                found => return found.map_err(failed("create the topic")),
            }
        }
    }
}

impl Arena for Fifo {
    fn settings(&self, quick: bool) -> Vec<Setting> {
        let setting = |threads, millis| Setting {
            queues: 4,
            keys: KEYS,
            skew: 0.0,
            threads,
            work: Duration::from_millis(millis),
            messages: if quick { 1_280 } else { 6_400 },
        };
        vec![setting(64, 10), setting(64, 100), setting(256, 100)]
    }

    fn topic(&mut self, setting: &Setting) -> Ended<String> {
        let topic = unique_name("t");
        let route = self.create_topic(&topic, setting.queues)?;
        // Both route by the message group. Keylane's tally checks order by the message key.
        fill(&self.client, route.readable(), setting, |it, key| it.key(&key).sharding_key(key))?;
        Ok(topic)
    }

    fn contestants(&self, setting: &Setting) -> Vec<String> {
        let ours = format!("{OURS}, {}", contest::mode_name(Mode::KeySharded));
        let plain = (setting.work <= PLAIN_WORK_MAX).then(|| PLAIN.to_owned());
        plain.into_iter().chain([ACCELERATED.to_owned(), ours]).collect()
    }

    /// The group's settings make a gRPC consumer orderly, and without offsets it would skip the backlog.
    fn prepare(&self, entry: &Entry<'_>) -> Ended {
        let group = json!({"groupName": entry.group, "consumeMessageOrderly": true});
        for (_, address) in self.cluster.masters() {
            self.operate(address, CREATE_GROUP, Vec::new(), group.to_string().into())?;
        }
        let route = self.client.route(entry.topic).map_err(failed("find the topic"))?;
        let commit = |queue: &_| self.client.commit(entry.group, *queue, Watermark::ZERO);
        route.readable().iter().try_for_each(commit).map_err(failed("store the start"))
    }

    fn build_java(&self, _: Broker) -> Ended<String> {
        grpc_peer().map_err(|error| Failure::other("build the gRPC client", error))
    }

    fn command(&self, contestant: &str, entry: &Entry<'_>, class_path: &str) -> Command {
        if ![PLAIN, ACCELERATED].contains(&contestant) {
            return contest::keylane(Broker::Rocketmq, &self.proxy, Mode::KeySharded, entry);
        }
        let mut command = java(class_path, "peer.FifoPeer", &self.grpc, entry);
        command.arg((contestant == ACCELERATED).to_string());
        command
    }
}
