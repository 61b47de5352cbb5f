//! Reads the broker connection from a service's own settings.

use std::fmt;
use std::path::PathBuf;
use std::sync::Arc;

use keylane::BoxError;
use keylane::source::TopicClient;

use crate::source::{Broker, Subscription};
use crate::{Error, Settings};

/// The source that a service's settings configure. All other settings are ignored.
#[derive(Clone)]
pub struct Deployment {
    broker: Arc<dyn Broker>,
    /// The consumer group, which may come from Kafka's properties file.
    pub group: Option<String>,
}

impl Deployment {
    /// Reads the source from the settings. Returns `None` if they name no source.
    pub fn read(settings: &Settings) -> Result<Option<Self>, Error> {
        const UNNAMED: &str = "keylane";
        if ["kafka", "rocketmq", "log"].iter().all(|system| settings.layer(system).is_none()) {
            return Ok(None);
        }
        let read = |mut settings: Settings| {
            let mut subscription = Subscription::read(&mut settings)?;
            Ok::<_, Error>(Self {
                broker: subscription.broker(&mut settings)?,
                group: subscription.group,
            })
        };
        // Use placeholders for a missing topic or group: the service may get them from flags, and a
        // client needs neither.
        let mut settings = settings.clone();
        if settings.layer("kafka.assign").is_none() {
            settings.built_in("topic", UNNAMED);
        }
        let unnamed = |_| {
            read(settings.clone().set_default("group", UNNAMED))
                .map(|it| Self { group: None, ..it })
        };
        read(settings.clone()).or_else(unnamed).map(Some)
    }

    /// Returns the kind of source: `kafka`, `rocketmq` or `log`.
    pub fn system(&self) -> &'static str {
        self.broker.name().kind
    }

    /// Returns the folder of the embedded log, if that is the source.
    pub fn log_folder(&self) -> Option<PathBuf> {
        let name = self.broker.name();
        (name.kind == "log").then(|| name.address.into())
    }

    pub fn client(&self) -> Result<Box<dyn TopicClient>, BoxError> {
        self.broker.client()
    }
}

impl fmt::Debug for Deployment {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Deployment").finish_non_exhaustive()
    }
}
