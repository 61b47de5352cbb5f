//! Starts a service, and stops it on a signal.

use std::fmt;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use keylane::source::{Source, SourceEvent};
use keylane::{Consumer, ConsumerBuilder, Delayed, StopReport};
use tokio::task::JoinSet;

use crate::Error;
use crate::admin::Admin;
use crate::call::ConsumerSlot;
use crate::check::rehearsal::{Finding, Rehearsal};
use crate::check::{self, Check, Format};
use crate::control::Member;
use crate::control::fetches::Fetches;
use crate::control::group::Group;
use crate::control::meters::install_recorder;
use crate::intake::Verify;
use crate::options::explain;
use crate::plan::{Concurrency, EnginePlan, Origin, Parts, Plan};
use crate::route::{Started, Wiring};
use crate::source::Observed;
use crate::state::gate::Gate;
use signals::Signals;

mod checks;
mod name;
mod signals;

type Start = Box<dyn FnOnce(ConsumerBuilder, Wiring) -> Started + Send>;

/// A service that is ready to start. Awaiting it starts it and [waits](Running::wait) until it
/// stops.
#[must_use = "a service does nothing until it is awaited or started"]
pub struct Launch {
    parts: Parts,
    concurrency: Concurrency,
    verify: Verify,
    start: Start,
}

impl Launch {
    pub(crate) fn new<F>(
        parts: Parts,
        (concurrency, verify): (Concurrency, Verify),
        start: F,
    ) -> Self
    where
        F: FnOnce(ConsumerBuilder, Wiring) -> Started + Send + 'static,
    {
        Self { parts, concurrency, verify, start: Box::new(start) }
    }

    /// Checks the settings, the login, the topics and a sample of their messages, instead of
    /// starting.
    ///
    /// It joins no group, commits nothing, opens no listener and calls no handler; the decoder does
    /// run. It blocks for less than 10 s.
    pub fn check(mut self) -> Check {
        // Consume the setting `check`, ignoring an invalid value: the caller has already requested
        // a check.
        drop(check::requested(&mut self.parts.settings));
        check::run(self.parts, self.concurrency, self.verify, None)
    }

    /// Like [`check`](Self::check), with a dry run of the handler. `more` is called after the sample
    /// was read, and returns additional findings. Used by the `keylane` command.
    #[doc(hidden)]
    pub fn rehearse(
        self,
        rehearsal: Arc<dyn Rehearsal>,
        more: impl FnOnce() -> Vec<Finding>,
    ) -> Check {
        check::run(self.parts, self.concurrency, self.verify, Some(rehearsal)).and(more())
    }

    /// Starts the consumer and the HTTP listeners on the current tokio runtime. It installs no
    /// signal handler, and blocks while it opens the source.
    ///
    /// With the setting `check`, it prints the result of [`check`](Self::check) and **ends the
    /// process** instead, with status 1 if that has found a fault. If the environment also requests
    /// the check of a service with another prefix, this returns a service that consumes nothing,
    /// and all checks run when the last of those services starts. With
    /// [`start_all`](Self::start_all), it is enough to set `check` for one service.
    ///
    /// With `start_from = "latest"`, this call blocks for up to 5 s, until the broker has responded.
    ///
    /// # Errors
    ///
    /// A setting or the rules file is invalid, an address is in use, the source cannot be opened,
    /// or there is no runtime.
    pub fn start(mut self) -> Result<Running, Error> {
        if let Some(format) = check::requested(&mut self.parts.settings)?.or_else(checks::pending) {
            checks::defer(self, format);
            return Ok(Running::idle(checks::run_or_postpone()));
        }
        log::info!("starting keylane {}", crate::version::BUILD);
        let warnings = self.parts.settings.warnings().to_vec();
        warnings.iter().for_each(|warning| log::warn!("{warning}"));
        self.consume().map_err(|error| error.with_warnings(&warnings))
    }

    /// [Starts](Self::start) several services in this order. If any has the setting `check`, all of
    /// them are checked instead, and the process ends.
    ///
    /// # Errors
    ///
    /// The first error of `start`. The services that have started by then are asked to stop.
    pub fn start_all<const N: usize>(all: [Self; N]) -> Result<[Running; N], Error> {
        if let Some(format) = all.iter().find_map(Self::requested_check) {
            all.into_iter().for_each(|launch| checks::defer(launch, format));
            checks::expect_no_more();
            checks::run_and_exit();
        }
        let running: Vec<_> = all.into_iter().map(Self::start).collect::<Result<_, _>>()?;
        Ok(running.try_into().expect("each has started"))
    }

    /// Returns the output format if a check is requested. An invalid value is left for `start` to
    /// report.
    fn requested_check(&self) -> Option<Format> {
        check::requested(&mut self.parts.settings.clone()).ok().flatten()
    }

    /// Registers a callback that receives the consumer once it has started. Used by the `keylane`
    /// command.
    #[doc(hidden)]
    pub fn on_start(mut self, started: impl FnOnce(&Arc<Consumer>) + Send + 'static) -> Self {
        self.parts.on_start = Some(Box::new(started));
        self
    }

    fn consume(mut self) -> Result<Running, Error> {
        let (reports, on_start) =
            (std::mem::take(&mut self.parts.reports), self.parts.on_start.take());
        tokio::runtime::Handle::try_current()
            .map_err(|error| Error::start("start the service", error))?;
        #[cfg(feature = "opentelemetry")]
        let traces = self.parts.traces.take();
        let name = name::Name::claim(&mut self.parts.settings)?;
        let Plan { origin, listeners, stop_timeout, levels, delay, mut engine } =
            Plan::read(self.parts, self.concurrency)?;
        log_doubts(&origin, &engine);
        let listeners = listeners.bind(&engine.settings)?;
        // A process has only one metrics recorder. Install ours only if a listener will serve it,
        // so that the program can otherwise install its own.
        if engine.settings.layer("probes.address").is_some() {
            install_recorder();
        }

        let (source, sink, broker) = match origin {
            Origin::Program(source) => (source, None, None),
            Origin::Settings(broker) => {
                check::spread::refuse_new_group(&*broker, &engine)?;
                let (source, sink) = broker.open(&engine.settings)?;
                log::info!("source: {}", broker.name());
                (source, sink, Some(broker))
            }
        };
        let source = with_delay(source, delay);
        let gate = Arc::new(Gate::new(source.waker()));
        let (mut source, membership) = engine.state.start(source, Arc::clone(&gate))?;
        if let Some(registry) = &engine.watches.common().keys().routing.registry {
            source = registry.gate(source)?;
        }
        let fetches = Arc::new(Fetches::default());
        let watches = Arc::clone(&engine.watches);
        let observer = Arc::clone(&fetches);
        watches.set_decoder(&self.verify);
        let mut start = check::start::StartReport::new(broker.as_ref(), &engine)?;
        let source = Observed::new(source, move |event| {
            start.observe(event);
            observer.observe(event);
            if let SourceEvent::Fetched(fetch) = event {
                watches.observe(&fetch.messages);
            }
        });
        let builder = engine.builder(Box::new(source), sink)?;
        let watches = Arc::clone(&engine.watches);
        let builder = builder.decodable(move |message| !watches.of(message).is_malformed(message));
        let slot = ConsumerSlot::default();
        let wiring = Wiring {
            watches: Arc::clone(&engine.watches),
            consumer: slot.clone(),
            stack_size: engine.settings.get("stack_size")?,
            #[cfg(feature = "opentelemetry")]
            traces,
        };
        let consumer = (self.start)(builder, wiring);
        let consumer = Arc::new(consumer.map_err(|error| explain(error, &engine.settings))?);
        slot.fill(&consumer);
        on_start.into_iter().for_each(|started| started(&consumer));

        let group = membership.map(|membership| Group::new(membership, Arc::clone(&gate)));
        let member = Member {
            has_sink: Some(engine.has_sink),
            watches: Some(engine.watches),
            routes: engine.route_counts,
            gate: Some(gate),
            fetches: Some(fetches),
            survey: engine.state.survey(),
            call_limits: engine.call_limits,
            reports,
            ..Member::new(&engine.subscription, broker, group)
        };
        let admin = listeners.restrict(Admin::of(consumer, member, engine.controls));
        admin.watch()?;
        admin.join_group()?;
        let mut servers = JoinSet::new();
        let (admin_address, probes_address) = listeners.serve(&admin, &mut servers);
        let _claim = Box::new(name);
        Ok(Running { admin, admin_address, probes_address, stop_timeout, levels, servers, _claim })
    }
}

fn log_doubts(origin: &Origin, engine: &EnginePlan) {
    for warning in engine.settings.ignored() {
        log::warn!("{warning}");
    }
    if let Some((what, fix)) = origin.doubt(&engine.settings) {
        log::warn!("{what}; {fix}");
    }
    if !engine.has_sink {
        log::info!("without dead_letter_topic, a failing or malformed message blocks its key");
    }
}

fn with_delay(source: Box<dyn Source>, delay: Option<Duration>) -> Box<dyn Source> {
    let Some(delay) = delay else { return source };
    let age = jiff::SignedDuration::try_from(delay).unwrap_or(jiff::SignedDuration::MAX);
    log::info!("delay: each message waits until it is {age:#} old");
    Box::new(Delayed::new(source, delay))
}

impl IntoFuture for Launch {
    type Output = Result<StopReport, Error>;
    type IntoFuture = Pin<Box<dyn Future<Output = Self::Output> + Send>>;

    fn into_future(self) -> Self::IntoFuture {
        if let Some(format) = self.requested_check() {
            checks::defer(self, format);
            return Box::pin(async {
                let _checks = checks::run_or_postpone();
                std::future::pending().await
            });
        }
        Box::pin(async {
            // Install the handlers first, so that a signal during startup still leads to a graceful
            // stop.
            let signals = Signals::install()?;
            self.start()?.run_until(signals).await
        })
    }
}

impl fmt::Debug for Launch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Launch").finish_non_exhaustive()
    }
}

/// A running service. Dropping it closes the HTTP listeners, and requests a stop without waiting
/// once no other handle of the consumer is left.
#[derive(Debug)]
#[must_use = "a service that is dropped stops"]
pub struct Running {
    admin: Admin,
    admin_address: Option<SocketAddr>,
    probes_address: Option<SocketAddr>,
    stop_timeout: Duration,
    /// The setting `level_on_stop`.
    levels: bool,
    servers: JoinSet<()>,
    /// A guard: dropping it frees the service's name, or runs its postponed check.
    _claim: Box<dyn fmt::Debug + Send + Sync>,
}

impl Running {
    /// Creates a placeholder for a service whose check is postponed until the program's other
    /// services start.
    fn idle(check: checks::Postponed) -> Self {
        let listener = keylane::listen::each(|_, _| Ok(keylane::Outcome::Retry));
        let Ok(consumer) =
            Consumer::builder(keylane::source::wrapper::EmptySource).shards(1).start(listener)
        else {
            checks::run_and_exit()
        };
        Self {
            admin: Admin::new(Arc::new(consumer)),
            admin_address: None,
            probes_address: None,
            stop_timeout: Duration::ZERO,
            levels: false,
            servers: JoinSet::new(),
            _claim: Box::new(check),
        }
    }

    /// Returns the engine's handle.
    pub fn consumer(&self) -> &Arc<Consumer> {
        self.admin.consumer()
    }

    /// Returns the admin API and the probes, to mount them in the program's own server.
    pub fn admin(&self) -> &Admin {
        &self.admin
    }

    /// Returns the address of the admin listener, unless it is off.
    pub fn admin_address(&self) -> Option<SocketAddr> {
        self.admin_address
    }

    /// Returns the address of the probes listener, unless it is off.
    pub fn probes_address(&self) -> Option<SocketAddr> {
        self.probes_address
    }

    /// Runs until SIGTERM or SIGINT and then [stops gracefully](Self::stop_gracefully), or until
    /// the consumer stops by itself. A second signal ends the stop. The signal handlers are
    /// installed before this returns its future.
    ///
    /// # Errors
    ///
    /// Those of [`stop`](Self::stop).
    pub fn wait(self) -> impl Future<Output = Result<StopReport, Error>> + Send {
        let signals = Signals::install();
        async { self.run_until(signals?).await }
    }

    async fn run_until(self, mut signals: Signals) -> Result<StopReport, Error> {
        tokio::select! {
            // Ignore the result here, because `stop` returns it again.
            _ = self.consumer().stopped() => {}
            () = signals.next() => log::info!("stopping on a signal, within {:?}", self.stop_timeout),
        }
        let stopper = self.consumer().stopper();
        if !self.levels {
            stopper.stop();
        }
        stopper.interrupt();
        let mut stopped = std::pin::pin!(self.stop_gracefully());
        tokio::select! {
            result = &mut stopped => return result,
            () = signals.next() => stopper.interrupt(),
        }
        stopped.await
    }

    /// Stops as SIGTERM does, so that a restart repeats no finished message.
    ///
    /// If the source cannot store finished offsets, as on RocketMQ without a state topic, it first
    /// [levels](Consumer::stop_gracefully) each partition, unless the setting `level_on_stop` is
    /// off. Then it continues as [`stop`](Self::stop) does, within the same `stop_timeout`.
    ///
    /// # Errors
    ///
    /// Those of [`stop`](Self::stop).
    pub async fn stop_gracefully(self) -> Result<StopReport, Error> {
        let levels = self.levels;
        self.shut_down(levels).await
    }

    /// Cancels running calls, waits for them up to `stop_timeout`, commits, and leaves the group.
    /// The listeners respond until then.
    ///
    /// # Errors
    ///
    /// Calls were still running at the timeout, the last commit failed, or the consumer had stopped
    /// with an error. Unfinished messages are redelivered in every case.
    pub async fn stop(self) -> Result<StopReport, Error> {
        self.shut_down(false).await
    }

    async fn shut_down(mut self, levels: bool) -> Result<StopReport, Error> {
        let (consumer, timeout) = (self.consumer(), self.stop_timeout);
        let stopped = match levels {
            true => self.admin.leave_group(consumer.shut_down_gracefully(timeout)).await,
            false => self.admin.leave_group(consumer.shut_down(timeout)).await,
        };
        self.admin.log_last_problems();
        self.servers.shutdown().await;
        stopped.map_err(Error::engine)
    }
}
