//! Compares the FIFO accelerator of RocketMQ's gRPC client with Keylane. Both go through the proxy,
//! which gRPC needs.
//!
//! A broker delivers at most 32 messages of a queue, and no more until all are acknowledged. The
//! accelerator runs the message groups among those 32 in parallel.

use std::process::Command;
use std::time::Duration;

use super::cluster::Cluster;
use super::report::OURS;
use super::rocketmq::{KEYS, fill, java};
use super::{Arena, Entry, Setting, contest, unique_name};
use crate::brokers::{Access, Broker, grpc_address, grpc_peer};
use crate::flags::Mode;
use crate::outcome::{Ended, Failure};

const PLAIN: &str = "Java, gRPC FIFO";
const ACCELERATED: &str = "Java, gRPC FIFO with the accelerator";
/// The longest call duration for a run without the accelerator. A queue then runs one call at a
/// time, so a run with longer calls would take minutes.
const PLAIN_WORK_MAX: Duration = Duration::from_millis(10);

pub(super) struct Fifo {
    cluster: Cluster,
    grpc: String,
}

/// Starts a local cluster with a proxy.
pub(super) fn open() -> Ended<Fifo> {
    let cluster = Cluster::start(Access::Grpc)?;
    let proxy = cluster.proxy();
    let grpc = grpc_address(proxy).ok_or_else(|| Failure::other("find the proxy", proxy))?;
    Ok(Fifo { cluster, grpc })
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
        let route = self.cluster.create_topic(&topic, setting.queues, "FIFO")?;
        fill(self.cluster.client(), route.readable(), setting)?;
        Ok(topic)
    }

    fn contestants(&self, setting: &Setting) -> Vec<String> {
        let ours = format!("{OURS}, {}", contest::mode_name(Mode::KeySharded));
        let plain = (setting.work <= PLAIN_WORK_MAX).then(|| PLAIN.to_owned());
        plain.into_iter().chain([ACCELERATED.to_owned(), ours]).collect()
    }

    /// Creates the group. The group's settings make a gRPC consumer orderly. The group also needs
    /// initial offsets, or the consumer would skip the backlog.
    fn prepare(&self, entry: &Entry<'_>) -> Ended {
        self.cluster.create_group(entry, true)
    }

    fn build_java(&self, _: Broker) -> Ended<String> {
        grpc_peer().map_err(|error| Failure::other("build the gRPC client", error))
    }

    fn command(&self, contestant: &str, entry: &Entry<'_>, class_path: &str) -> Command {
        if ![PLAIN, ACCELERATED].contains(&contestant) {
            return contest::keylane(
                Broker::Rocketmq,
                self.cluster.proxy(),
                Mode::KeySharded,
                entry,
            );
        }
        let mut command = java(class_path, "peer.FifoPeer", &self.grpc, entry);
        command.arg((contestant == ACCELERATED).to_string());
        command
    }
}
