//! Reads the settings of the state topic, and connects a starting service to it.

use std::sync::Arc;
use std::time::Duration;

use keylane::source::Source;

use super::controls::GroupLimits;
use super::expiry::OffsetCheck;
use super::gate::{Gate, Gated};
use super::letters::Tally;
use super::link::{self, Link};
use super::survey::Survey;
use super::{Clients, Location};
use crate::finding::Finding;
use crate::protocol::{GroupLimit, RateSpec};
use crate::settings::Time;
use crate::source::{Broker, Handover, Sink, Subscription};
use crate::{Error, Settings};

/// The settings of a service that has a state topic.
#[derive(Debug, Clone)]
pub(crate) struct StateSettings {
    topic: String,
    /// How long a starting member waits for the topic, or `None` to wait indefinitely.
    pub(crate) wait_max: Option<Duration>,
    pub(crate) limits: GroupLimits,
}

impl StateSettings {
    /// Reads the settings, or returns `None` if there is no state topic. This also sets the
    /// subscription's [handover](Subscription::handover), so it must be called before the broker is
    /// created.
    pub(crate) fn read(
        settings: &mut Settings,
        subscription: &mut Subscription,
    ) -> Result<Option<Self>, Error> {
        let topic: Option<String> = settings.take("state_topic")?;
        let wait_max: Option<Time> = settings.take("state_wait_max")?;
        let max_age: Option<Time> = settings.take("handover_max_age")?;
        let total: Option<RateSpec> = settings.take("group_rate_limit")?;
        let tenant: Option<RateSpec> = settings.take("group_tenant_rate_limit")?;
        for (name, rate) in [("group_rate_limit", total), ("group_tenant_rate_limit", tenant)] {
            GroupLimit::Total(rate).check().map_err(|problem| settings.invalid(name, problem))?;
            if rate.is_some() && topic.is_none() {
                return Err(settings.invalid(name, "needs state_topic"));
            }
        }
        let Some(topic) = topic else { return Ok(None) };
        subscription.state_topic = Some(topic.clone());
        // Passing commit metadata to a queue's next owner needs queue locks. Without them, two
        // members can read a queue at once, and neither member's list of finished messages would be
        // correct.
        let off = ["handover_max_age", "queue_locks"].into_iter().find(|it| settings.is_off(it));
        subscription.handover = Handover { off, max_age: max_age.map(|time| time.0) };
        let (wait_max, limits) = (wait_max.map(|time| time.0), GroupLimits { total, tenant });
        Ok(Some(Self { topic, wait_max, limits }))
    }
}

/// The configuration for reaching the group's state topic and listing its partitions. Creating it
/// opens no connection.
#[derive(Clone, Default)]
pub(crate) struct StatePlan {
    survey: Option<Survey>,
    topic: Option<TopicPlan>,
    metadata_setting: Option<&'static str>,
    own_topics: Vec<String>,
}

#[derive(Clone)]
struct TopicPlan {
    settings: StateSettings,
    clients: Clients,
    location: Location,
    consumed: Vec<String>,
    letters: Arc<Tally>,
}

/// A member's connection to its state topic.
pub(crate) struct Membership {
    pub(crate) settings: StateSettings,
    pub(crate) link: Arc<Link>,
    pub(crate) offset_check: Arc<OffsetCheck>,
    pub(crate) letters: Arc<Tally>,
}

impl StatePlan {
    /// Validates the settings and creates the plan. If the program provides `own_clients`, they are
    /// used instead of the broker's clients.
    pub(crate) fn new(
        state: Option<StateSettings>,
        (settings, subscription): (&Settings, &Subscription),
        broker: Option<&Arc<dyn Broker>>,
        own_clients: Option<Clients>,
    ) -> Result<Self, Error> {
        let system = broker.map_or("", |broker| broker.name().kind);
        // An embedded log has one member, and cannot be opened a second time.
        let of_broker = broker.filter(|_| system != "log").cloned();
        let of_broker = of_broker.map(|broker| Arc::new(move || broker.client()) as Clients);
        let (clients, group) = (own_clients.or(of_broker), subscription.group.clone());
        let consumed = subscription.topics.clone();
        // A group with fixed partitions may leave others unread on purpose.
        let is_assigned = system == "kafka" && settings.layer("kafka.assign").is_some();
        let survey = match (&clients, &group) {
            (Some(clients), Some(group)) if !is_assigned && !consumed.is_empty() => {
                Some(Survey::new(Arc::clone(clients), group.clone(), consumed.clone()))
            }
            _ => None,
        };
        let metadata_setting =
            (system == "rocketmq").then(|| subscription.handover.off.unwrap_or("state_topic"));
        let own_topics = subscription.excluded().cloned().collect();
        let plan = Self { survey, topic: None, metadata_setting, own_topics };
        let Some(state) = state else { return Ok(plan) };
        let invalid = |problem| settings.invalid("state_topic", problem);
        let letters = subscription.letters.all().into_iter().map(|topic| &topic.name);
        if consumed.iter().chain(letters).any(|topic| *topic == state.topic) {
            return Err(invalid("must be neither a consumed topic nor the dead-letter topic"));
        }
        let clients = clients.ok_or_else(|| match broker {
            Some(_) => invalid("needs Kafka or RocketMQ; on the embedded log, set rules_file"),
            None => invalid("a program that provides its own source must call state_client, too"),
        })?;
        let group = group.ok_or_else(|| settings.invalid("group", "state_topic needs a value"))?;
        let location = Location { topic: state.topic.clone(), group, system };
        let topic =
            TopicPlan { settings: state, clients, location, consumed, letters: Arc::default() };
        Ok(Self { topic: Some(topic), ..plan })
    }

    pub(crate) fn survey(&self) -> Option<Survey> {
        self.survey.clone()
    }

    /// Wraps the sink to count its dead letters, if there is a state topic to report them to.
    pub(crate) fn watch_sink(&self, sink: Sink) -> Sink {
        match &self.topic {
            Some(topic) => topic.letters.watch(sink),
            None => sink,
        }
    }

    /// Starts reading the state topic, if there is one. The returned source is not polled until
    /// `gate` is opened.
    pub(crate) fn start(
        &self,
        source: Box<dyn Source>,
        gate: Arc<Gate>,
    ) -> Result<(Box<dyn Source>, Option<Membership>), Error> {
        let source = Gated::new(source, gate, self.metadata_setting, self.own_topics.clone());
        let Some(TopicPlan { settings, clients, location, consumed, letters }) = self.topic.clone()
        else {
            return Ok((Box::new(source), None));
        };
        let failed = |error| Error::start("read the state topic", error);
        let link = Arc::new(Link::open(Arc::clone(&clients), location).map_err(failed)?);
        let offset_check = OffsetCheck::start(&link, clients, consumed).map_err(failed)?;
        let source = source.with_offset_check(Arc::clone(&offset_check));
        Ok((Box::new(source), Some(Membership { settings, link, offset_check, letters })))
    }

    /// Checks that the state topic exists and is configured correctly. This call blocks.
    pub(crate) fn probe(&self) -> Option<Finding> {
        let TopicPlan { clients, location, .. } = self.topic.as_ref()?;
        let checked = link::connect(clients).and_then(|mut it| link::validate(&mut *it, location));
        Some(match checked {
            Ok((_, None)) => Finding::passed("state_topic", format!("{} is fit", location.topic)),
            Ok((_, Some(doubt))) => {
                Finding::warning("state_topic", doubt, "make sure that cleanup.policy is compact")
            }
            Err(error) => Finding::fault("state_topic", error, "correct that, or state_topic"),
        })
    }
}

#[cfg(all(test, feature = "rocketmq"))]
mod tests {
    use super::*;

    #[test]
    fn the_source_stores_metadata_or_names_the_setting_that_it_lacks() {
        let topic = ("state_topic", "state");
        for (more, expected) in [
            (&[][..], Some("state_topic")),
            (&[topic], None),
            (&[topic, ("handover_max_age", "false")], Some("handover_max_age")),
            (&[topic, ("queue_locks", "false")], Some("queue_locks")),
        ] {
            let base = [("rocketmq.servers", "127.0.0.1:1"), ("topic", "t"), ("group", "g")];
            let set = |all: Settings, (name, value): &(&str, &str)| all.set_default(name, *value);
            let settings = &mut base.iter().chain(more).fold(Settings::new(), set);
            let mut subscription = Subscription::read(settings).unwrap();
            let state = StateSettings::read(settings, &mut subscription).unwrap();
            let broker = subscription.broker(settings).unwrap();
            let plan =
                StatePlan::new(state, (settings, &subscription), Some(&broker), None).unwrap();
            let (source, _) = broker.open(settings).unwrap();
            let gate = Arc::new(Gate::new(source.waker()));
            let (source, _) = plan.start(source, gate).unwrap();
            assert_eq!(source.info().metadata_option, expected);
            assert_eq!(source.info().metadata_max > 0, expected.is_none());
        }
    }
}
