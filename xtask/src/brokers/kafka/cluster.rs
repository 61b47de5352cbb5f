//! A replicated Kafka cluster on loopback: KRaft nodes that are both broker and controller.
//!
//! Node N keeps its configuration, data, log and `broker.pid` in the subfolder `node-N`. Ports are
//! chosen once, so a restarted node has its old address. Listeners are plaintext only.

use std::fs;
use std::ops::RangeInclusive;
use std::path::{Path, PathBuf};
use std::process::Command;

use super::{CLUSTER_ID, Folder, Jars, PASSWORD, address, answers, free_ports, port_of};
use crate::brokers::jvm::{Server, check_java, create_folder, read, run, write};
use crate::brokers::{Place, remove};
use crate::folders::target_folder;
use crate::outcome::{Ended, Failure};

const PROPERTIES: &str = include_str!("node.properties");
const AUTHORIZER_PROPERTIES: &str = include_str!("authorizer.properties");
/// How many users can log in to a node with an authorizer.
const USERS: u32 = 64;
const HEAP_MEGABYTES: u32 = 400;
const NODES_MAX: u8 = 9;
/// Holds the number of nodes. Written last, so it also marks the cluster as formatted.
const SIZE_FILE: &str = "nodes";

/// A cluster's folder, and the nodes that its methods act on: all, unless [`Self::only`] picks one.
#[derive(Debug, Clone)]
pub struct KafkaCluster {
    folder: PathBuf,
    size: u8,
    selected: RangeInclusive<u8>,
    /// The template of a node's configuration.
    properties: &'static str,
}

/// A running node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct KafkaNode {
    /// The `node.id`, which starts at 1.
    pub id: u8,
    /// The node's `host:port`.
    pub address: String,
    /// The node's process id.
    pub pid: u32,
}

impl KafkaCluster {
    /// The cluster of `size` nodes in `folder`, by default below the target folder.
    pub fn new(size: u8, folder: Option<&Path>) -> Ended<Self> {
        if !(3..=NODES_MAX).contains(&size) {
            return Err(Failure::usage(format!(
                "--nodes {size}: a cluster has 3 to {NODES_MAX} nodes; omit it for one broker"
            )));
        }
        let default = || target_folder().join("brokers").join(format!("kafka-{size}-nodes"));
        let folder = folder.map_or_else(default, Path::to_owned);
        if let Ok(existing) = fs::read_to_string(folder.join(SIZE_FILE))
            && existing != size.to_string()
        {
            let folder = folder.display();
            return Err(Failure::usage(format!("--nodes {size}: {folder} has {existing} nodes")));
        }
        Ok(Self { folder, size, selected: 1..=size, properties: PROPERTIES })
    }

    /// Returns a single-node cluster that checks ACLs for the clients of its [login
    /// address](Self::login_address).
    pub fn with_authorizer(folder: &Path) -> Self {
        let (folder, properties) = (folder.to_owned(), AUTHORIZER_PROPERTIES);
        Self { folder, size: 1, selected: 1..=1, properties }
    }

    /// Returns the SASL address of a node [with an authorizer](Self::with_authorizer).
    pub fn login_address(&self) -> Ended<String> {
        let port = read(&self.node(1).properties())
            .and_then(|text| port_of(&text, "LOGIN").ok_or_else(|| "it has none".to_owned()));
        port.map(address).map_err(|error| Failure::other("find Kafka's listener for users", error))
    }

    /// Restricts the other methods to one node.
    pub fn only(self, node: u8) -> Ended<Self> {
        if !self.selected.contains(&node) {
            return Err(Failure::usage(format!("--node {node}: nodes are 1 to {}", self.size)));
        }
        Ok(Self { selected: node..=node, ..self })
    }

    /// Starts the nodes that are not running, and waits until they serve requests.
    pub fn up(&self) -> Ended<Vec<KafkaNode>> {
        self.start().map_err(|error| Failure::other("start the Kafka cluster", error))?;
        self.status()
    }

    /// Stops the nodes and keeps their data. A single node gets a controlled shutdown. When the
    /// whole cluster stops, the nodes are killed instead, because a controlled shutdown needs a
    /// controller quorum.
    pub fn down(&self) -> Ended {
        self.stop(if self.selected.len() == 1 { "-TERM" } else { "-KILL" })
    }

    /// Kills the nodes, as a crash would.
    pub fn kill(&self) -> Ended {
        self.stop("-KILL")
    }

    /// Deletes the folder of a stopped cluster.
    pub fn delete(&self) -> Ended {
        remove(&self.folder).map_err(|error| Failure::other("delete the Kafka cluster", error))
    }

    /// The nodes that are running.
    pub fn status(&self) -> Ended<Vec<KafkaNode>> {
        let nodes = self.selected.clone().filter_map(|id| self.running(id).transpose());
        let nodes: Result<_, _> = nodes.collect();
        nodes.map_err(|error| Failure::other("inspect the Kafka cluster", error))
    }

    /// The `bootstrap.servers` of these nodes.
    pub fn bootstrap_servers(nodes: &[KafkaNode]) -> String {
        nodes.iter().map(|node| &*node.address).collect::<Vec<_>>().join(",")
    }

    fn node(&self, id: u8) -> Folder {
        let folder = fs::canonicalize(&self.folder).unwrap_or_else(|_| self.folder.clone());
        Folder(folder.join(format!("node-{id}")))
    }

    fn server(&self, id: u8) -> Server {
        let node = self.node(id);
        Server::new(&node.0, "broker", &node.properties().display().to_string())
    }

    fn running(&self, id: u8) -> Result<Option<KafkaNode>, String> {
        let Some(pid) = self.server(id).pid()? else { return Ok(None) };
        Ok(Some(KafkaNode { id, address: self.node(id).running(pid)?.servers, pid }))
    }

    fn stop(&self, signal: &str) -> Ended {
        let stopped = self.selected.clone().try_for_each(|id| self.server(id).stop(signal));
        stopped.map_err(|error| Failure::other("stop the Kafka cluster", error))
    }

    fn start(&self) -> Result<(), String> {
        let mut quorum = 0;
        for id in 1..=self.size {
            quorum += u8::from(self.selected.contains(&id) || self.running(id)?.is_some());
        }
        if quorum <= self.size / 2 {
            return Err("a node cannot start while most others are down; omit --node".to_owned());
        }
        check_java()?;
        let jars = Jars(create_folder(&Place::kafka_folder())?);
        jars.fetch(crate::brokers::KafkaVersion::default())?;
        if !self.folder.join(SIZE_FILE).exists() {
            self.format(&jars)?;
        }
        // No node serves requests without a quorum, so spawn all before waiting for any.
        let mut spawned = Vec::new();
        for id in self.selected.clone() {
            if self.running(id)?.is_none() {
                let (node, mut broker) = (self.node(id), java(&jars));
                broker.arg("kafka.Kafka").arg(node.properties()).current_dir(&node.0);
                self.server(id).spawn(&mut broker)?;
                spawned.push((self.server(id), node.running(0)?.servers));
            }
        }
        let ready = spawned
            .iter()
            .try_for_each(|(server, address)| server.wait_until(|| answers(address)).map(drop));
        if ready.is_err() {
            spawned.iter().for_each(|(server, _)| drop(server.stop("-KILL")));
        }
        ready
    }

    fn format(&self, jars: &Jars) -> Result<(), String> {
        create_folder(&self.folder)?;
        let [login, ports @ ..] = free_ports::<{ 1 + 2 * NODES_MAX as usize }>()?;
        let users: Vec<_> = (0..USERS).map(|n| format!("user_user{n}=\"{PASSWORD}\"")).collect();
        let nodes = || (1..=self.size).zip(ports.as_chunks::<2>().0);
        let voters: Vec<_> =
            nodes().map(|(id, [_, controller])| format!("{id}@127.0.0.1:{controller}")).collect();
        for (id, [port, controller]) in nodes() {
            let node = self.node(id);
            create_folder(&node.0)?;
            let properties = self
                .properties
                .replace("{login}", &login.to_string())
                .replace("{users}", &users.join(" "))
                .replace("{id}", &id.to_string())
                .replace("{voters}", &voters.join(","))
                .replace("{port}", &port.to_string())
                .replace("{controller}", &controller.to_string())
                .replace("{data}", &node.data().display().to_string());
            write(&node.properties(), &properties)?;
            let mut format = java(jars);
            format.args(["kafka.tools.StorageTool", "format", "--ignore-formatted"]);
            format.args(["-t", CLUSTER_ID, "-c"]).arg(node.properties()).current_dir(&node.0);
            run(&mut format, "format the node's storage")?;
        }
        write(&self.folder.join(SIZE_FILE), &self.size.to_string())
    }
}

/// Returns a Java command tuned for start-up time, because tests restart nodes often and send
/// little.
fn java(jars: &Jars) -> Command {
    let mut java = jars.java(HEAP_MEGABYTES);
    java.args(["-XX:TieredStopAtLevel=1", "-Xms256m", "-Xmn128m", "-XX:MetaspaceSize=128m"]);
    if jars.classes().exists() {
        java.arg(format!("-XX:SharedArchiveFile={}", jars.classes().display()));
    }
    java
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn impossible_sizes_and_nodes_are_rejected() {
        let folder = tempfile::tempdir().unwrap();
        let cluster = |size| KafkaCluster::new(size, Some(folder.path()));
        let error = |result: Ended<KafkaCluster>| result.unwrap_err().to_string();
        assert!(error(cluster(2)).contains("3 to 9 nodes"));
        assert!(error(cluster(3).unwrap().only(4)).contains("nodes are 1 to 3"));
        let alone = cluster(3).unwrap().only(1).unwrap().up();
        assert!(alone.unwrap_err().to_string().contains("most others are down"));
        fs::write(folder.path().join(SIZE_FILE), "3").unwrap();
        assert!(error(cluster(5)).contains("has 3 nodes"));
    }
}
