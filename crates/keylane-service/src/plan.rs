//! Reads all settings of a service, for its start or its check.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use keylane::source::Source;
use keylane::{Consumer, ConsumerBuilder};

use crate::control::Reports;
use crate::control::group_calls::CallLimits;
use crate::control::routes::RouteCounts;
use crate::keys::{Barrier, KeySettings, KeyWatch, Skips, Watches};
use crate::listeners::Listeners;
use crate::memory::Budgets;
use crate::options::{EngineOptions, explain};
use crate::per_route::PerRoute;
use crate::route::{Declared, OPEN_MAX, RoutePlans, SHARDS};
use crate::rules::{Controls, Limits};
use crate::schema::Schemas;
use crate::settings::Time;
use crate::source::{Amend, Broker, SYSTEMS, Sink, Subscription, amended};
use crate::state::plan::{StatePlan, StateSettings};
use crate::{Error, Settings};

/// The engine's default.
const STOP_TIMEOUT: Duration = Duration::from_secs(25);

type Customize = Box<dyn FnOnce(ConsumerBuilder) -> ConsumerBuilder + Send>;
type IsState = Box<dyn Fn(&keylane::Message) -> bool + Send + Sync>;
type OnStart = Box<dyn FnOnce(&Arc<Consumer>) + Send>;

/// The parts of a service that do not depend on its handler.
#[derive(Default)]
pub(crate) struct Parts {
    pub(crate) settings: Settings,
    pub(crate) source: Option<Box<dyn Source>>,
    pub(crate) sink: Option<Sink>,
    pub(crate) engine: Option<Customize>,
    pub(crate) barrier: Option<Barrier>,
    pub(crate) is_state: Option<IsState>,
    pub(crate) skips: Option<Skips>,
    pub(crate) amend: Option<Amend>,
    pub(crate) schemas: Schemas,
    pub(crate) clients: Option<crate::state::Clients>,
    pub(crate) reports: Reports,
    pub(crate) on_start: Option<OnStart>,
    pub(crate) routes: Vec<Declared>,
    #[cfg(feature = "opentelemetry")]
    pub(crate) traces: Option<keylane::Traces>,
}

/// Whether a handler's calls run as futures or on threads.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Concurrency {
    Futures,
    Threads,
}

/// Whether the source is supplied by the program or built from the settings.
pub(crate) enum Origin {
    Program(Box<dyn Source>),
    Settings(Arc<dyn Broker>),
}

impl Origin {
    /// Returns a warning and its fix if a broker client is compiled in but the settings select no
    /// source, so that the embedded log is used by default.
    pub(crate) fn doubt(&self, settings: &Settings) -> Option<(String, &'static str)> {
        let Self::Settings(broker) = self else { return None };
        let is_named = |system| settings.layer(system).is_some() || settings.is_off(system);
        let has_client = cfg!(any(feature = "kafka", feature = "rocketmq"));
        (has_client && !SYSTEMS.into_iter().any(is_named)).then(|| {
            let name = broker.name();
            let what = format!("no broker is set, so this service reads the embedded {name}");
            (what, "set kafka.servers or rocketmq.servers; if the log is intended, set log.folder")
        })
    }
}

/// A service's parsed settings. Nothing is opened, bound or connected yet.
pub(crate) struct Plan {
    pub(crate) origin: Origin,
    pub(crate) listeners: Listeners<Vec<std::net::SocketAddr>>,
    pub(crate) stop_timeout: Duration,
    pub(crate) levels: bool,
    pub(crate) delay: Option<Duration>,
    pub(crate) engine: EnginePlan,
}

/// The inputs for creating the engine's builder.
pub(crate) struct EnginePlan {
    pub(crate) settings: Settings,
    pub(crate) subscription: Subscription,
    pub(crate) has_sink: bool,
    pub(crate) routes: RoutePlans,
    pub(crate) route_counts: RouteCounts,
    pub(crate) watches: Arc<Watches>,
    pub(crate) controls: Controls,
    pub(crate) state: StatePlan,
    pub(crate) call_limits: CallLimits,
    /// The value of `open_max` or `shards` in the settings. The program may override it in the
    /// builder.
    pub(crate) workers: usize,
    options: EngineOptions,
    /// The predicate of `newest_per_key`, or `None` if that setting is off.
    pub(crate) is_state: Option<Arc<States>>,
    sink: Option<Sink>,
    amend: Option<Amend>,
    customize: Option<Customize>,
}

/// Selects the messages to which `newest_per_key` applies.
pub(crate) struct States {
    is_on: PerRoute<bool>,
    function: Option<IsState>,
}

impl States {
    /// Returns `None` if the setting is off everywhere.
    fn new(is_on: PerRoute<bool>, function: Option<IsState>) -> Option<Self> {
        let is_used = is_on.in_use().any(|is_on| *is_on);
        is_used.then_some(Self { is_on, function })
    }

    pub(crate) fn applies_to(&self, topic: &str) -> bool {
        *self.is_on.of_topic(topic)
    }

    pub(crate) fn accepts(&self, message: &keylane::Message) -> bool {
        *self.is_on.of(message) && self.function.as_ref().is_none_or(|is_state| is_state(message))
    }
}

impl Plan {
    pub(crate) fn read(parts: Parts, concurrency: Concurrency) -> Result<Self, Error> {
        let Parts {
            mut settings,
            source,
            sink,
            engine: customize,
            barrier,
            mut schemas,
            clients,
            ..
        } = parts;
        let routes = RoutePlans::read(&parts.routes, &mut settings)?;
        let mut subscription = Subscription::read(&mut settings)?;
        routes.add_letters(&mut subscription, sink.is_some(), &settings)?;
        subscription.budgets = Budgets::read(&mut settings)?;
        let has_sink = sink.is_some() || !subscription.letters.is_empty();
        let state = StateSettings::read(&mut settings, &mut subscription)?;
        let origin = match source {
            None => Origin::Settings(subscription.broker(&mut settings)?),
            Some(_) if has_sink && sink.is_none() => {
                let problem = "a program that provides its own source must provide the sink, too";
                return Err(settings.invalid("dead_letter_topic", problem));
            }
            Some(source) => Origin::Program(source),
        };
        // Kafka's own settings can add a pattern or partitions.
        routes.require_routes(&subscription.topics, &settings)?;
        subscription.budgets.fit_engine(&mut settings);
        let is_rocketmq = matches!(&origin, Origin::Settings(it) if it.name().kind == "rocketmq");
        let broker = if let Origin::Settings(broker) = &origin { Some(broker) } else { None };
        let is_alone = broker.is_some_and(|broker| broker.name().kind == "log");
        let call_limits = read_call_limits(&mut settings, &routes, state.is_some() || is_alone)?;
        let state = StatePlan::new(state, (&settings, &subscription), broker, clients)?;
        let listeners = Listeners::read(&mut settings)?;
        let rules_file: Option<PathBuf> = settings.take("rules_file")?;
        let levels = settings.take("level_on_stop")? != Some(false);
        let delay = read_delay(&mut settings)?;
        let keeps_newest = routes.newest_per_key(&mut settings, parts.is_state.is_some())?;
        let is_state = States::new(keeps_newest, parts.is_state);
        if routes.has_key_field() {
            schemas.require();
        }
        let registry = schemas.open(&mut settings)?;
        let keys = KeySettings::read(&mut settings, barrier, registry.clone())?;
        let options =
            EngineOptions::read(&mut settings, has_sink, broker.is_none(), registry, &routes)?;
        let watches = options.routings.map(|routing| {
            let keys = keys.clone().with(Arc::clone(routing), is_rocketmq);
            KeyWatch::new(keys, parts.skips.clone())
        });
        let stop_timeout = settings.duration("stop_timeout")?.unwrap_or(STOP_TIMEOUT);
        let workers = match concurrency {
            Concurrency::Futures => settings.get("open_max")?.unwrap_or(OPEN_MAX),
            Concurrency::Threads => settings.get("shards")?.unwrap_or(SHARDS),
        };
        let mut controls = Controls::new(Limits::read(&mut settings, "")?);
        rules_file.map_or(Ok(()), |path| controls.open(path))?;
        let engine = EnginePlan {
            settings,
            subscription,
            has_sink,
            route_counts: RouteCounts::new(&routes),
            routes,
            watches: Arc::new(watches),
            controls,
            state,
            call_limits,
            workers,
            options,
            is_state: is_state.map(Arc::new),
            sink,
            amend: parts.amend,
            customize,
        };
        Ok(Self { origin, listeners, stop_timeout, levels, delay, engine })
    }
}

/// Reads the limits on the group's concurrent calls. `knows_group` tells whether the member can find
/// out who else makes such calls.
fn read_call_limits(
    settings: &mut Settings,
    routes: &RoutePlans,
    knows_group: bool,
) -> Result<CallLimits, Error> {
    let of_service = settings.take("group_concurrency_limit")?;
    let of_service = of_service.map(|calls| (None, (calls, "group_concurrency_limit".to_owned())));
    let of_routes =
        routes.iter().filter_map(|route| Some((Some(route.topic()), route.group_concurrency()?)));
    let mut limits = CallLimits::default();
    for (route, (calls, name)) in of_service.into_iter().chain(of_routes) {
        if !knows_group {
            let problem = "needs state_topic, through which the members divide the limit";
            return Err(settings.invalid(&name, problem));
        }
        limits.add(route, calls);
    }
    Ok(limits)
}

fn read_delay(settings: &mut Settings) -> Result<Option<Duration>, Error> {
    // Claim the setting `delay` only if it is set. Otherwise a program's own variable, such as
    // `HOOKS_RELAY`, would be reported as a misspelling of `delay`.
    if settings.layer("delay").is_none() && !settings.is_off("delay") {
        return Ok(None);
    }
    let delay = settings.take("delay")?;
    Ok(delay.map(|Time(delay)| delay).filter(|delay| !delay.is_zero()))
}

impl EnginePlan {
    /// Creates and validates the engine's builder. Call it only once. A sink that the program has
    /// supplied takes precedence over `sink`.
    pub(crate) fn builder(
        &mut self,
        source: Box<dyn Source>,
        sink: Option<Sink>,
    ) -> Result<ConsumerBuilder, Error> {
        let mut builder = self.options.builder(source, &self.watches);
        if let Some(is_state) = self.is_state.clone() {
            let watches = Arc::clone(&self.watches);
            builder = builder.newest_per_key(move |message| {
                is_state.accepts(message) && watches.of(message).may_be_state(message)
            });
        }
        if let Some(sink) = self.sink.take().or(sink) {
            // The state topic counts letters by their reasons, which must not be the amended ones.
            let sink = amended(self.route_counts.watch_sink(sink), self.amend.take());
            builder = builder.dead_letters(self.state.watch_sink(sink));
        }
        let mut certain_workers = self.workers;
        if let Some(customize) = self.customize.take() {
            let changes;
            (builder, changes) = builder.customize(customize);
            for watch in self.watches.in_use().chain([self.watches.common()]) {
                watch.keys().set_changes(changes);
            }
            certain_workers = 1;
        }
        let routes = self.routes.for_engine(&builder, self.has_sink)?;
        let builder = builder.independent_topics(routes);
        builder.check().map_err(|error| explain(error, &self.settings))?;
        self.controls.prepare(builder, certain_workers)
    }
}
