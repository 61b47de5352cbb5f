//! The options that select a source.

use std::path::PathBuf;

use clap::Args;
use keylane_cli::{Failure, Result};
use keylane_service::operator::Deployment;
use keylane_source::TopicClient;

#[derive(Debug, Clone, Args)]
#[command(next_help_heading = "Source")]
pub(crate) struct Connection {
    /// Kafka bootstrap servers, separated by commas
    #[arg(long, value_name = "HOST:PORT", conflicts_with_all = ["rocketmq", "log"])]
    kafka: Option<String>,
    /// A Kafka client.properties file; --kafka overrides its servers [default with --kafka:
    /// $KEYLANE_KAFKA_PROPERTIES]
    #[arg(long, value_name = "FILE", conflicts_with_all = ["rocketmq", "log"])]
    properties: Option<PathBuf>,
    /// RocketMQ name servers, separated by semicolons. Set KEYLANE_ROCKETMQ_KEYS=ACCESS:SECRET to
    /// authenticate, and KEYLANE_ROCKETMQ_CA=FILE for TLS
    #[arg(long, value_name = "HOST:PORT", conflicts_with = "log")]
    rocketmq: Option<String>,
    /// The RocketMQ property that is the key [default: the sharding key, else KEYS]
    #[arg(long, value_name = "NAME", conflicts_with_all = ["kafka", "properties", "log"])]
    key_property: Option<String>,
    /// The group to name for access control; it is not joined, and nothing is committed
    #[arg(long, value_name = "NAME", conflicts_with = "log")]
    group: Option<String>,
    /// The folder of an embedded log that no process has open
    #[arg(long, value_name = "FOLDER")]
    log: Option<PathBuf>,
}

impl Connection {
    pub(crate) fn of_broker(
        kafka: Option<String>,
        properties: Option<PathBuf>,
        rocketmq: Option<String>,
    ) -> Self {
        Self { kafka, properties, rocketmq, key_property: None, group: None, log: None }
    }

    pub(crate) fn open(&self) -> Result<Box<dyn TopicClient>> {
        if let Some(folder) = &self.log {
            // Do not upgrade the log's format: an older release that writes to the log could then
            // no longer open it.
            let options = keylane_log::Options::new().existing_only(true).upgrade(false);
            return Ok(Box::new(options.open(folder)?));
        }
        if let Some(deployment) = self.redirected()? {
            return deployment.client().map_err(|error| Failure::Other(error.to_string()));
        }
        let feature = match (&self.rocketmq, self.kafka.is_some() || self.properties.is_some()) {
            (Some(_), _) => "rocketmq",
            (None, true) => "kafka",
            (None, false) => {
                let missing = || {
                    usage("select a source: --kafka, --properties, --rocketmq, --log or --config")
                };
                let deployment = crate::process::deployment()?.ok_or_else(missing)?;
                if self.key_property.is_some() {
                    return Err(usage(
                        "--key-property needs --rocketmq; with --config, set rocketmq.key",
                    ));
                }
                return deployment.client().map_err(|error| Failure::Other(error.to_string()));
            }
        };
        match feature {
            #[cfg(feature = "kafka")]
            "kafka" => self.open_kafka(),
            #[cfg(feature = "rocketmq")]
            "rocketmq" => self.open_rocketmq(),
            _ => Err(usage(format!(
                "this build lacks that client; install it with `--features {feature}`"
            ))),
        }
    }

    /// Returns the folder of the embedded log, if that is the source.
    pub(crate) fn log_folder(&self) -> Option<PathBuf> {
        let is_broker =
            self.kafka.is_some() || self.properties.is_some() || self.rocketmq.is_some();
        if self.log.is_some() || is_broker {
            return self.log.clone();
        }
        crate::process::deployment().ok()??.log_folder()
    }

    /// Returns the source that `--config` or `--env-prefix` configures, but with the broker address
    /// from `--kafka` or `--rocketmq`, so that the configured login is reused. Returns `None`
    /// unless both kinds of options are given for the same kind of broker.
    fn redirected(&self) -> Result<Option<Deployment>> {
        let (system, servers) = match (&self.kafka, &self.rocketmq) {
            _ if !crate::process::is_named()
                || self.properties.is_some()
                || self.key_property.is_some() =>
            {
                return Ok(None);
            }
            (Some(servers), _) => ("kafka", servers),
            (_, Some(servers)) => ("rocketmq", servers),
            _ => return Ok(None),
        };
        if crate::process::get::<serde::de::IgnoredAny>(system)?.is_none() {
            return Ok(None);
        }
        let settings = crate::process::settings()?.set(
            &format!("{system}.servers"),
            servers,
            &format!("--{system}"),
        );
        Deployment::read(&settings).map_err(usage)
    }

    /// Returns the path of the Kafka `client.properties` file, if one is configured.
    #[cfg(any(feature = "kafka", feature = "schemas"))]
    pub(crate) fn properties_file(&self) -> Option<PathBuf> {
        let variable = || self.kafka.as_ref().and(std::env::var_os("KEYLANE_KAFKA_PROPERTIES"));
        self.properties.clone().or_else(|| variable().map(PathBuf::from))
    }

    #[cfg(feature = "kafka")]
    fn open_kafka(&self) -> Result<Box<dyn TopicClient>> {
        use keylane_kafka::{ClientProperties, KafkaTopics};

        let properties = self.properties_file().map(ClientProperties::read);
        let properties = properties.transpose().map_err(usage)?.unwrap_or_default();
        let mut topics =
            KafkaTopics::new(self.kafka.clone().unwrap_or_default(), &properties).map_err(usage)?;
        if let Some(group) = &self.group {
            topics = topics.group(group);
        }
        Ok(Box::new(topics))
    }

    #[cfg(feature = "rocketmq")]
    fn open_rocketmq(&self) -> Result<Box<dyn TopicClient>> {
        use keylane_rocketmq::{Client, KeyFrom, RocketMqTopics};

        let client = Client::with_access(&self.rocketmq, keylane_cli::rocketmq::access()?);
        let key = self.key_property.clone().map(KeyFrom::Property).unwrap_or_default();
        let mut topics = RocketMqTopics::new(client.map_err(usage)?).key_from(key);
        if let Some(group) = &self.group {
            topics = topics.group(group);
        }
        Ok(Box::new(topics))
    }
}

fn usage(error: impl ToString) -> Failure {
    Failure::Usage(error.to_string())
}
