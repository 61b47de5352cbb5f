//! Real brokers on loopback, each in a folder of its own, usually below the target folder. One that is
//! stopped keeps what it holds; for an empty one delete the folder.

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

/// Whose broker it is.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum Broker {
    /// Apache Kafka.
    Kafka,
    /// Apache RocketMQ.
    Rocketmq,
}

/// The versions of RocketMQ's broker that are tested: one of each line that is in use.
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
    /// As Maven knows it.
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
    /// Whoever asks is answered.
    Plain,
    /// They have to say who they are, through TLS.
    Secure,
    /// Two brokers, through a proxy as in managed clusters, or directly.
    Proxy,
    /// The same, with brokers that also serve gRPC consumers, at the cost of more threads and files.
    Grpc,
}

impl Access {
    fn has_proxy(self) -> bool {
        matches!(self, Self::Proxy | Self::Grpc)
    }
}

/// A broker that answers.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Running {
    /// Which one.
    pub broker: Broker,
    /// What a client takes: Kafka's `bootstrap.servers`, RocketMQ's name server.
    pub address: String,
    /// The same through TLS, where it has that.
    pub tls: Option<Tls>,
    /// Where clients have to say who they are: RocketMQ's, where it was started so.
    pub secure: Option<Secure>,
    /// Where a proxy answers for it, if there is one.
    pub proxy: Option<String>,
    /// The process of the broker itself.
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

/// A broker and the folder that it lives in.
#[derive(Debug, Clone)]
pub struct Place {
    /// Which one.
    pub broker: Broker,
    /// Where its data, its configuration and its log lie.
    pub folder: PathBuf,
    /// Which one to start, where it is RocketMQ's.
    pub version: RocketmqVersion,
    /// How clients reach it, where it is RocketMQ's.
    pub access: Access,
    /// For how many minutes a new broker of Kafka's keeps commits that are not repeated.
    pub retention: u32,
}

impl Place {
    /// The one below the target folder.
    pub fn usual(broker: Broker) -> Self {
        Self::of_version(broker, RocketmqVersion::default())
    }

    /// The one of this version below the target folder.
    pub fn of_version(broker: Broker, version: RocketmqVersion) -> Self {
        let name = match version {
            RocketmqVersion::Latest => broker.name().to_owned(),
            _ => format!("{}-{}", broker.name(), version.name()),
        };
        let folder = target_folder().join("brokers").join(name);
        Self { broker, folder, version, access: Access::Plain, retention: kafka::RETENTION }
    }

    /// The one beside it that is reached in this way.
    pub fn reached(mut self, access: Access) -> Self {
        let name = match (self.broker, access) {
            // Has ports for everything in any case.
            (Broker::Kafka, _) | (_, Access::Plain) => return self,
            (_, Access::Secure) => "secure",
            (_, Access::Proxy) => "proxy",
            (_, Access::Grpc) => "grpc",
        };
        let usual = self.folder.file_name().unwrap_or_default().to_string_lossy();
        let name = format!("{usual}-{name}");
        self.folder.set_file_name(name);
        self.access = access;
        self
    }

    /// Starts it, or finds the one that runs, and waits until it answers.
    pub fn up(&self) -> Ended<Running> {
        if self.status()?.is_none() {
            say(&format!("starting {} (up to 30 s)", self.broker.name()));
        }
        match self.broker {
            Broker::Kafka => {
                let jars = Self::kafka_folder();
                kafka::up(&self.folder, &jars, self.retention).map(of_kafka)
            }
            Broker::Rocketmq => {
                rocketmq::up(&self.folder, self.version, self.access).map(of_rocketmq)
            }
        }
        .map_err(|error| self.failed("start", error))
    }

    /// Kills it as a crash would, and starts it again.
    pub fn restart(&self) -> Ended<Running> {
        match self.broker {
            Broker::Kafka => kafka::server(&self.folder).stop("-KILL"),
            Broker::Rocketmq => rocketmq::kill_broker(&self.folder),
        }
        .map_err(|error| self.failed("kill", error))?;
        self.up()
    }

    /// Stops it, if it runs.
    pub fn down(&self) -> Ended {
        match self.broker {
            Broker::Kafka => kafka::server(&self.folder).stop("-TERM"),
            Broker::Rocketmq => rocketmq::down(&self.folder),
        }
        .map_err(|error| self.failed("stop", error))
    }

    /// Stops it without waiting for a flush, and deletes its data.
    pub fn discard(&self) -> Ended {
        match self.broker {
            Broker::Kafka => self.down()?,
            Broker::Rocketmq => {
                rocketmq::kill(&self.folder).map_err(|error| self.failed("kill", error))?;
            }
        }
        self.empty()
    }

    /// Throws away what it stored; its jars and its logs stay. It must not run.
    pub fn empty(&self) -> Ended {
        match self.broker {
            Broker::Kafka => kafka::empty(&self.folder),
            Broker::Rocketmq => rocketmq::empty(&self.folder),
        }
        .map_err(|error| self.failed("empty", error))
    }

    /// Every broker of Kafka's has the same jars: they lie in the folder of the usual one.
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

    /// The one that runs, if one does.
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
    /// As it is written on the command line.
    pub fn name(self) -> &'static str {
        match self {
            Self::Kafka => "kafka",
            Self::Rocketmq => "rocketmq",
        }
    }
}

/// Removes a folder, unless there is none.
fn remove(folder: &Path) -> Result<(), String> {
    match std::fs::remove_dir_all(folder) {
        Err(error) if error.kind() != std::io::ErrorKind::NotFound => {
            Err(format!("remove {}: {error}", folder.display()))
        }
        _ => Ok(()),
    }
}
