//! Runs the consumer: starts it as a user would, monitors it until all messages are finished, and
//! stops it.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use keylane::{Consumer, ConsumerBuilder, Event, Exhausted, FailurePolicy, Metrics, NoKey};
use keylane_source::Source;
use keylane_testkit::recorder::Recorded;
use keylane_testkit::tap::Tap;

use super::listener::{self, Shared};
use super::pace::Pace;
use super::plan::{Plan, RunPlan, engine_mode, label};
use super::progress::{Phase, Shown};
use super::result::{Counted, Sample};
use super::stage::{Producing, Stage, Stored, paced};
use super::states::LastStates;
use super::tap::Pulls;
use super::watch::Watch;
use super::workload::Workload;
use crate::flags::{Break, work_duration};
use crate::outcome::{Ended, Failure};
use crate::shape::Shape;

/// The maximum number of messages per fetch.
pub(super) const FETCH: usize = 512;
/// The interval at which the run's progress is checked.
const PROGRESS_INTERVAL: Duration = Duration::from_millis(20);
/// The maximum number of points in a chart.
const SAMPLES_MAX: usize = 600;
/// The base of the timeout after which a run without progress is aborted.
const STALLED: Duration = Duration::from_secs(30);
const SPILL_BYTES: u64 = 16 << 30;
const STOP_WITHIN: Duration = Duration::from_secs(30);

/// The inputs of a run's consuming phase.
pub(super) struct Consuming<'a> {
    pub(super) plan: &'a Plan,
    pub(super) run: RunPlan,
    pub(super) workload: &'a Workload,
    pub(super) stage: &'a Stage,
    pub(super) shared: &'a Arc<Shared>,
}

/// The observations of a run's consuming phase.
pub(super) struct Consumed {
    pub(super) start: Instant,
    pub(super) metrics: Metrics,
    pub(super) samples: Vec<Sample>,
    /// Descriptions of the errors.
    pub(super) trouble: Vec<String>,
}

impl Consuming<'_> {
    /// Consumes until every queue's watermark is at its end, or until the consumer stalls.
    pub(super) fn until_done(&self, before: &[Stored]) -> Ended<Consumed> {
        let plan = self.plan;
        let source = self.stage.source()?;
        let start = Instant::now();
        let pace = plan.rate.map(|rate| Pace::new(start, rate, plan.shape.map_or(0, Shape::head)));
        let writer = match pace {
            Some(_) => self.stage.writer()?,
            None => None,
        };
        let source = match (pace, &writer) {
            (Some(pace), None) => paced(source, pace, &self.shared.produced),
            _ => source,
        };
        let consumer = self.start(source)?;
        let is_written = AtomicBool::new(writer.is_none());
        thread::scope(|scope| {
            let writing = writer.map(|writer| {
                let is_written = &is_written;
                let produce = move || {
                    let written = writer.write(&self.producing(pace), vec![0; before.len()]);
                    is_written.store(true, Ordering::Release);
                    written
                };
                thread::Builder::new().name("producer".to_owned()).spawn_scoped(scope, produce)
            });
            let (samples, mut trouble) = self.watch(&consumer, start, before, &is_written)?;
            if let Err(error) = consumer.stop(STOP_WITHIN) {
                trouble.push(format!("shutdown failed: {error}"));
            }
            if let Some(writing) = writing {
                let writing =
                    writing.map_err(|error| Failure::other("start the producer", error))?;
                let written = writing.join();
                written.map_err(|_| Failure::Other("the producer panicked".to_owned()))??;
            }
            Ok(Consumed { start, metrics: consumer.metrics(), samples, trouble })
        })
    }

    /// Checks each key's last state after a run with `--newest-per-key`.
    pub(super) fn last_states(
        &self,
        queues: &[Stored],
        counted: &mut Counted,
    ) -> Ended<Option<LastStates>> {
        let Some(states) = &self.shared.states else { return Ok(None) };
        let latency = counted.end_to_end.as_mut();
        states.compare(self.workload, queues, &self.shared.produced, latency).map(Some)
    }

    fn producing(&self, pace: Option<Pace>) -> Producing<'_> {
        let (recorder, produced) = (&self.shared.recorder, &*self.shared.produced);
        Producing { workload: self.workload, recorder, produced, pace, written: &|_| {} }
    }

    /// Starts the engine as a user would, with a recorder and a tap around the source.
    fn start(&self, source: Box<dyn Source>) -> Ended<Consumer> {
        let plan = self.plan;
        let recorded = Recorded::new(source, &self.shared.recorder);
        let commits_too_much = plan.break_on_purpose == Some(Break::Commit);
        let pulled = Arc::clone(&self.shared.pulled);
        let is_resumable = plan.dir.is_some();
        let pulls = Pulls { pulled, commits_too_much, is_resumable, ends: HashMap::new() };
        let source = pulls.on(recorded);
        match &plan.spill {
            Some(folder) => self.configure(Consumer::builder(source).spill(folder, SPILL_BYTES)),
            None if plan.spreads_keyless => {
                let builder = Consumer::builder(source).no_key(NoKey::Spread);
                self.configure(match self.run.newest_per_key {
                    true => builder.newest_per_key(|_| true),
                    false => builder,
                })
            }
            None => self.configure(Consumer::in_mode(engine_mode(self.run.mode), source)),
        }
    }

    fn configure(&self, builder: ConsumerBuilder) -> Ended<Consumer> {
        let plan = self.plan;
        let failure = FailurePolicy::default()
            .backoff(super::BACKOFF_MIN, super::BACKOFF_MAX)
            .then(Exhausted::Stop);
        let builder = builder.shards(plan.shards as usize).fetch_max(FETCH).failure(failure);
        let builder = match plan.in_flight {
            Some(limit) => builder.in_flight_max(limit as usize),
            None => builder,
        };
        let builder = match plan.outage {
            Some(_) => builder.adaptive_concurrency(keylane::Adaptive::default()),
            None => builder,
        };
        let builder = match &self.shared.watched {
            None => builder,
            Some(watched) => {
                let watched = Arc::clone(watched);
                builder.observer(move |event: &Event| watched.event(event))
            }
        };
        let started = match plan.batch {
            None => builder.start(listener::each(self.shared)),
            Some(batch) => builder.batch_max(batch as usize).start(listener::batches(self.shared)),
        };
        started.map_err(|error| match error.is_config() {
            true => Failure::Usage(error.to_string()),
            false => Failure::other("start the consumer", error),
        })
    }

    /// Monitors the consumer until it is done. Returns the progress samples and the errors.
    fn watch(
        &self,
        consumer: &Consumer,
        start: Instant,
        before: &[Stored],
        is_written: &AtomicBool,
    ) -> Ended<(Vec<Sample>, Vec<String>)> {
        let finished: u64 =
            before.iter().filter_map(|stored| stored.committed).map(|m| m.get()).sum();
        let owed = self.workload.messages.saturating_sub(finished);
        let what = format!("consuming {}", label(self.run.mode, self.run.newest_per_key));
        let watched = self.shared.watched.as_ref();
        let mut watch = watched.map(|watched| Watch::begin(watched, what.clone(), owed));
        let shown = if watch.is_some() { Shown::Hidden } else { self.plan.shown };
        let mut phase = Phase::begin(shown, what, owed);
        let mut samples = Samples::default();
        let mut trouble = Vec::new();
        let mut moved = (Instant::now(), 0, 0);
        loop {
            let ends_are_final = is_written.load(Ordering::Acquire);
            let metrics = consumer.metrics();
            let done = metrics.succeeded + metrics.superseded;
            let flow = self.shared.service.as_ref().zip(metrics.flow.concurrency_limit);
            let flow = flow.map(|(service, limit)| [limit as f64, service.capacity() as f64]);
            samples.add(Sample { at: start.elapsed(), done, flow });
            watch.iter_mut().for_each(|watch| watch.at(&metrics));
            let committed = metrics.queues.iter().filter_map(|queue| queue.committed);
            phase.set_progress(done, committed.map(|mark| mark.get()).sum::<u64>().max(finished));
            let reached: u64 =
                metrics.queues.iter().filter_map(|queue| queue.watermark).map(|m| m.get()).sum();
            if ends_are_final && reached >= self.workload.messages {
                break;
            }
            if !consumer.health().live {
                trouble.push("the consumer stopped unexpectedly".to_owned());
                break;
            }
            if (done, reached) != (moved.1, moved.2) {
                moved = (Instant::now(), done, reached);
            }
            if done >= self.workload.others || moved.0.elapsed() > self.stall_timeout() / 3 {
                self.shared.keys_fail.store(false, Ordering::Relaxed);
            }
            if moved.0.elapsed() > self.stall_timeout() {
                trouble.push(format!("no progress for {:.0?}", moved.0.elapsed()));
                trouble.extend(consumer.holding().iter().map(ToString::to_string));
                break;
            }
            thread::sleep(PROGRESS_INTERVAL);
        }
        drop(watch); // It may have the screen.
        trouble.iter().for_each(|what| phase.note(what));
        let metrics = consumer.metrics();
        phase.end(metrics.succeeded + metrics.superseded, start.elapsed());
        Ok((samples.points, trouble))
    }

    /// Returns how long a run may make no progress before it is aborted.
    fn stall_timeout(&self) -> Duration {
        let call = work_duration(self.plan.work) * self.plan.batch.unwrap_or(1);
        let pause = self.plan.rate.map_or(0.0, |rate| 10.0 / rate);
        STALLED + call * 10 + Duration::from_secs_f64(pause)
    }
}

/// Evenly spaced progress samples. The spacing doubles whenever there are too many.
#[derive(Default)]
struct Samples {
    points: Vec<Sample>,
    /// One sample in this many is kept.
    every: usize,
    looks: usize,
}

impl Samples {
    fn add(&mut self, sample: Sample) {
        self.looks += 1;
        if !(self.looks - 1).is_multiple_of(self.every.max(1)) {
            return;
        }
        self.points.push(sample);
        if self.points.len() > SAMPLES_MAX {
            let mut index = 0;
            self.points.retain(|_| {
                index += 1;
                index % 2 == 1
            });
            self.every = self.every.max(1) * 2;
        }
    }
}
