//! The options that reach a group through its broker, without its members' addresses.

use std::path::PathBuf;
use std::time::Duration;

use clap::Args;
use keylane_cli::{Failure, Result};
use keylane_service::operator::Operator;

use crate::connection::Connection;

#[derive(Debug, Args)]
pub(super) struct BrokerFlags {
    /// Kafka bootstrap servers, separated by commas
    #[arg(long, value_name = "HOST:PORT", conflicts_with = "rocketmq")]
    kafka: Option<String>,
    /// A Kafka client.properties file; --kafka overrides its servers [default with --kafka:
    /// $KEYLANE_KAFKA_PROPERTIES]
    #[arg(long, value_name = "FILE", conflicts_with = "rocketmq")]
    properties: Option<PathBuf>,
    /// RocketMQ name servers, separated by semicolons. Set KEYLANE_ROCKETMQ_KEYS=ACCESS:SECRET to
    /// authenticate, and KEYLANE_ROCKETMQ_CA=FILE for TLS
    #[arg(long, value_name = "HOST:PORT")]
    rocketmq: Option<String>,
    /// The consumer group, with --kafka, --properties or --rocketmq
    #[arg(long = "group", value_name = "NAME")]
    group_name: Option<String>,
}

/// A group on a broker.
pub(super) struct Broker {
    pub(super) connection: Connection,
    pub(super) group: String,
    pub(super) is_rocketmq: bool,
}

impl BrokerFlags {
    /// `None` if none of these options is given.
    pub(super) fn read(&self) -> Result<Option<Broker>> {
        let Self { kafka, properties, rocketmq, group_name } = self;
        match (kafka.is_some() || properties.is_some() || rocketmq.is_some(), group_name) {
            (false, None) => Ok(None),
            (true, Some(group)) => Ok(Some(Broker {
                connection: Connection::of_broker(
                    kafka.clone(),
                    properties.clone(),
                    rocketmq.clone(),
                ),
                group: group.clone(),
                is_rocketmq: rocketmq.is_some(),
            })),
            _ => Err(Failure::Usage(
                "--group goes together with --kafka, --properties or --rocketmq".to_owned(),
            )),
        }
    }
}

impl Broker {
    pub(super) fn read_state(&self, topic: &str, timeout: Duration) -> Result<Operator> {
        // Invalid options get their own exit status.
        drop(self.connection.open()?);
        let connection = self.connection.clone();
        let clients = move || connection.open().map_err(|failure| failure.to_string().into());
        let system = if self.is_rocketmq { "rocketmq" } else { "kafka" };
        Operator::connect(clients, (system, topic, &self.group), timeout)
            .map_err(|error| Failure::Other(error.to_string()))
    }
}
