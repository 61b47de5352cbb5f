//! Runs real brokers on loopback, each in its own folder, usually below the target folder. A
//! stopped broker keeps its data; delete the folder to get an empty one.

mod jvm;
mod kafka;
mod maven;
mod ports;
mod rocketmq;

use std::path::{Path, PathBuf};

use clap::ValueEnum;

use crate::folders::target_folder;
use crate::outcome::{Ended, Failure, say};

pub use kafka::Tls;
pub use kafka::cluster::{KafkaCluster, KafkaNode};
pub use maven::{decaton_peer, grpc_peer, jars, peers};
pub use ports::free_ports;
pub use rocketmq::{RocketmqJars, Secure, check_loopback, grpc_address};

/// Fills Maven's cache for the usual brokers and RocketMQ's Java clients.
///
/// # Errors
///
/// Maven is missing, or a download has failed.
pub fn prefetch() -> Result<(), String> {
    let folder = target_folder().join("brokers/prefetched");
    RocketmqJars::fetch(&folder.join("rocketmq"), RocketmqVersion::default().name(), false)?;
    peers(Broker::Rocketmq)?;
    kafka::fetch(&folder.join("kafka"))
}

/// The kind of broker.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum Broker {
    /// Apache Kafka.
    Kafka,
    /// Apache RocketMQ.
    Rocketmq,
}

/// The tested versions of Kafka's broker.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, ValueEnum)]
pub enum KafkaVersion {
    /// The newest release whose transactions are sound.
    #[default]
    #[value(name = "4.2.2")]
    V4_2,
    /// The newest release, which loses transaction markers at a restart (KAFKA-20734).
    #[value(name = "4.4.0")]
    V4_4,
}

impl KafkaVersion {
    /// Returns the Maven version number.
    pub fn name(self) -> &'static str {
        match self {
            Self::V4_2 => "4.2.2",
            Self::V4_4 => "4.4.0",
        }
    }
}

/// The tested versions of RocketMQ's broker, one for each release line in use.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, ValueEnum)]
pub enum RocketmqVersion {
    /// The 4.9 release line.
    #[value(name = "4.9.7")]
    Before5,
    /// The 5.3 release line.
    #[default]
    #[value(name = "5.3.3")]
    Latest,
    /// The 5.5 release line, which has lite topics.
    #[value(name = "5.5.1")]
    V5_5,
}

impl RocketmqVersion {
    /// Returns the Maven version number.
    pub fn name(self) -> &'static str {
        match self {
            Self::Before5 => "4.9.7",
            Self::Latest => "5.3.3",
            Self::V5_5 => "5.5.1",
        }
    }
}

/// How clients reach a RocketMQ broker.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Access {
    /// Directly, without TLS or authentication.
    Plain,
    /// Through TLS, with authentication.
    Secure,
    /// Two brokers, directly.
    Pair,
    /// Two brokers, through a proxy as in managed clusters, or directly.
    Proxy,
}

impl Access {
    fn has_proxy(self) -> bool {
        self == Self::Proxy
    }
}

/// The addresses and the process of a running broker.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Running {
    /// The kind of broker.
    pub broker: Broker,
    /// The address for clients: Kafka's `bootstrap.servers`, or RocketMQ's name server.
    pub address: String,
    /// Kafka's TLS listeners, if it has any.
    pub tls: Option<Tls>,
    /// The client settings of a RocketMQ broker that requires TLS and authentication.
    pub secure: Option<Secure>,
    /// The address of RocketMQ's proxy, if there is one.
    pub proxy: Option<String>,
    /// The broker's process id.
    pub pid: u32,
}

impl std::fmt::Display for Running {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let Self { broker, address, tls, secure, proxy, pid } = self;
        write!(f, "{} listens on {address}, process {pid}", broker.name())?;
        if let Some(tls) = tls {
            write!(f, "; {tls}")?;
        }
        if let Some(secure) = secure {
            write!(f, "; it requires TLS and credentials. Set:\nKEYLANE_ROCKETMQ={address}")?;
            for (name, value) in secure.variables() {
                write!(f, " {name}={value}")?;
            }
        }
        if let Some(proxy) = proxy {
            write!(f, "; its proxy listens on {proxy}")?;
        }
        Ok(())
    }
}

/// A local broker's folder and settings, with methods to start and stop it.
#[derive(Debug, Clone)]
pub struct Place {
    /// The kind of broker.
    pub broker: Broker,
    /// The folder with the broker's data, configuration and log.
    pub folder: PathBuf,
    /// The RocketMQ version to start. Ignored for Kafka.
    pub version: RocketmqVersion,
    /// The Kafka version to start. Ignored for RocketMQ.
    pub kafka_version: KafkaVersion,
    /// How clients reach a RocketMQ broker. Ignored for Kafka.
    pub access: Access,
    /// The retention of committed offsets on a new Kafka broker, in minutes.
    pub retention: u32,
}

impl Place {
    /// Returns the default broker, whose folder is below the target folder.
    pub fn usual(broker: Broker) -> Self {
        Self::of_version(broker, RocketmqVersion::default())
    }

    /// Returns the default broker of this RocketMQ version, with a folder for each version.
    pub fn of_version(broker: Broker, version: RocketmqVersion) -> Self {
        let name = match version {
            RocketmqVersion::Latest => broker.name().to_owned(),
            _ => format!("{}-{}", broker.name(), version.name()),
        };
        let folder = target_folder().join("brokers").join(name);
        Self {
            broker,
            folder,
            version,
            kafka_version: KafkaVersion::default(),
            access: Access::Plain,
            retention: kafka::RETENTION,
        }
    }

    /// Returns the default broker of this Kafka version. Its folder holds the jars that all brokers
    /// of that version share.
    pub fn of_kafka(kafka_version: KafkaVersion) -> Self {
        let mut place = Self { kafka_version, ..Self::usual(Broker::Kafka) };
        if kafka_version != KafkaVersion::default() {
            place.folder.set_file_name(format!("kafka-{}", kafka_version.name()));
        }
        place
    }

    /// Returns the variant of this broker with this kind of access, in a sibling folder.
    pub fn reached(mut self, access: Access) -> Self {
        let name = match (self.broker, access) {
            // Kafka always has listeners for every kind of access.
            (Broker::Kafka, _) | (_, Access::Plain) => return self,
            (_, Access::Secure) => "secure",
            (_, Access::Pair) => "pair",
            (_, Access::Proxy) => "proxy",
        };
        let usual = self.folder.file_name().unwrap_or_default().to_string_lossy();
        let name = format!("{usual}-{name}");
        self.folder.set_file_name(name);
        self.access = access;
        self
    }

    /// Starts the broker unless it is running, and waits until it responds.
    pub fn up(&self) -> Ended<Running> {
        if self.status()?.is_none() {
            say(&format!("starting {} (up to 30 s)", self.broker.name()));
        }
        match self.broker {
            Broker::Kafka => {
                let jars = Self::of_kafka(self.kafka_version).folder;
                kafka::up(&self.folder, &jars, self.kafka_version, self.retention).map(of_kafka)
            }
            Broker::Rocketmq => {
                rocketmq::up(&self.folder, self.version, self.access).map(of_rocketmq)
            }
        }
        .map_err(|error| self.failed("start", error))
    }

    /// Kills the broker as a crash would, and starts it again.
    pub fn restart(&self) -> Ended<Running> {
        match self.broker {
            Broker::Kafka => kafka::server(&self.folder).stop("-KILL"),
            Broker::Rocketmq => rocketmq::kill_broker(&self.folder),
        }
        .map_err(|error| self.failed("kill", error))?;
        self.up()
    }

    /// Stops the broker, if it is running.
    pub fn down(&self) -> Ended {
        match self.broker {
            Broker::Kafka => kafka::server(&self.folder).stop("-TERM"),
            Broker::Rocketmq => rocketmq::down(&self.folder),
        }
        .map_err(|error| self.failed("stop", error))
    }

    /// Stops the broker without waiting for a flush, and deletes its data.
    pub fn discard(&self) -> Ended {
        match self.broker {
            Broker::Kafka => self.down()?,
            Broker::Rocketmq => {
                rocketmq::kill(&self.folder).map_err(|error| self.failed("kill", error))?;
            }
        }
        self.empty()
    }

    /// Deletes the data of a stopped broker, but keeps its jars and logs.
    pub fn empty(&self) -> Ended {
        match self.broker {
            Broker::Kafka => kafka::empty(&self.folder),
            Broker::Rocketmq => rocketmq::empty(&self.folder),
        }
        .map_err(|error| self.failed("empty", error))
    }

    /// Returns the default Kafka broker's folder, which holds the jars that all Kafka brokers
    /// share.
    fn kafka_folder() -> PathBuf {
        Self::usual(Broker::Kafka).folder
    }

    /// Java's class path for Kafka's own clients.
    pub fn kafka_jars() -> PathBuf {
        Self::kafka_folder().join("lib").join("*")
    }

    /// Where Kafka's broker stores its topics.
    pub fn kafka_data(&self) -> PathBuf {
        kafka::data(&self.folder)
    }

    /// Returns the broker's addresses and process, if it is running.
    pub fn status(&self) -> Ended<Option<Running>> {
        match self.broker {
            Broker::Kafka => kafka::status(&self.folder).map(|running| running.map(of_kafka)),
            Broker::Rocketmq => {
                rocketmq::status(&self.folder).map(|running| running.map(of_rocketmq))
            }
        }
        .map_err(|error| self.failed("look for", error))
    }

    fn failed(&self, doing: &str, error: String) -> Failure {
        Failure::other(format!("{doing} {}", self.broker.name()), error)
    }
}

fn of_kafka(running: kafka::Running) -> Running {
    let kafka::Running { servers, tls, pid } = running;
    Running { broker: Broker::Kafka, address: servers, tls, secure: None, proxy: None, pid }
}

fn of_rocketmq(running: rocketmq::Running) -> Running {
    let rocketmq::Running { name_server: address, broker_pid: pid, secure, proxy, .. } = running;
    Running { broker: Broker::Rocketmq, address, tls: None, secure, proxy, pid }
}

impl Broker {
    /// Returns the broker's name on the command line.
    pub fn name(self) -> &'static str {
        match self {
            Self::Kafka => "kafka",
            Self::Rocketmq => "rocketmq",
        }
    }
}

/// Removes a folder, if it exists.
fn remove(folder: &Path) -> Result<(), String> {
    match std::fs::remove_dir_all(folder) {
        Err(error) if error.kind() != std::io::ErrorKind::NotFound => {
            Err(format!("remove {}: {error}", folder.display()))
        }
        _ => Ok(()),
    }
}
