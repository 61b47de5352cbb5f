//! The options that reach a group through its broker, without its members' addresses.

use std::path::PathBuf;
use std::time::Duration;

use clap::Args;
use keylane_cli::{Failure, Result};
use keylane_service::operator::Operator;
use keylane_source::QueueId;

use crate::connection::Connection;
use crate::output::note;
use crate::process;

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
    /// Accepts a --group that has never run, which is otherwise taken for a misspelling
    #[arg(long)]
    new_group: bool,
}

/// A group on a broker.
pub(super) struct Broker {
    pub(super) connection: Connection,
    pub(super) group: String,
    pub(super) is_rocketmq: bool,
    /// Whether `--new-group` was given, so the group need not be known to the broker.
    pub(super) may_be_new: bool,
}

impl BrokerFlags {
    fn names_broker(&self) -> bool {
        self.kafka.is_some() || self.properties.is_some() || self.rocketmq.is_some()
    }

    pub(super) fn is_given(&self) -> bool {
        self.names_broker() || self.group_name.is_some()
    }

    /// Returns the broker and the group. Values that the options omit come from the process's
    /// settings.
    pub(super) fn read(&self) -> Result<Broker> {
        let Self { kafka, properties, rocketmq, group_name, new_group } = self;
        let deployment = if self.names_broker() { None } else { process::deployment()? };
        let deployment = deployment.filter(|it| it.system() != "log");
        let group = match (group_name, &deployment) {
            (Some(name), _) => Some(name.clone()),
            (None, Some(deployment)) => deployment.group.clone(),
            (None, None) => process::get("group")?,
        };
        let Some(group) = group.filter(|_| self.names_broker() || deployment.is_some()) else {
            let text = "--group goes together with --kafka, --properties or --rocketmq; --config can provide both";
            return Err(Failure::Usage(text.to_owned()));
        };
        Ok(Broker {
            connection: Connection::of_broker(kafka.clone(), properties.clone(), rocketmq.clone()),
            group,
            is_rocketmq: rocketmq.is_some()
                || deployment.is_some_and(|it| it.system() == "rocketmq"),
            may_be_new: *new_group,
        })
    }
}

impl Broker {
    pub(super) fn read_state(&self, topic: &str, timeout: Duration) -> Result<Operator> {
        // Open a client once up front, so that invalid options cause a usage error with its own
        // exit status.
        drop(self.connection.open()?);
        let connection = self.connection.clone();
        let clients = move || connection.open().map_err(|failure| failure.to_string().into());
        let system = if self.is_rocketmq { "rocketmq" } else { "kafka" };
        let operator = Operator::connect(clients, (system, topic, &self.group), timeout)
            .map_err(|error| Failure::Other(error.to_string()))?;
        match operator.knows_group() {
            Ok(true) => {}
            Err(refusal) if !self.may_be_new => {
                return Err(match self.member_count() {
                    Ok(count @ 1..) => Failure::Check(self.without_status(count)),
                    _ => unknown_group(refusal),
                });
            }
            _ => note(&format!(
                "warning: {topic} has no record of a member of group {:?}",
                self.group
            )),
        }
        Ok(operator)
    }

    /// Asks the broker how many members the group has, whether or not they publish a status.
    pub(super) fn member_count(&self) -> Result<usize> {
        let mut client = self.connection.open()?;
        let queues = match self.is_rocketmq {
            // A member's heartbeat creates this topic on each broker that the member uses.
            true => match client.queue_ids(&format!("%RETRY%{}", self.group)) {
                Err(error) if !error.is_retryable() => Vec::new(),
                queues => queues?,
            },
            false => vec![QueueId::new("any", 0)],
        };
        queues.first().map_or(Ok(0), |queue| Ok(client.members(&self.group, *queue)?.len()))
    }

    /// Describes `count` members that the broker lists and that this command cannot see.
    pub(super) fn without_status(&self, count: usize) -> String {
        format!(
            "the broker lists members of group {:?} ({count}), but they publish no status: a \
             service or a forwarder does so through its state topic or --admin, and a program on \
             the plain crate has to report its metrics and blocked keys itself",
            self.group
        )
    }
}

pub(super) fn unknown_group(evidence: impl std::fmt::Display) -> Failure {
    Failure::Check(format!("{evidence}; correct --group, or add --new-group if it has never run"))
}
