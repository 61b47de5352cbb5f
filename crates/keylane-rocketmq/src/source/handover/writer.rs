//! The thread that writes records to the state topic in order, and knows whether it is available.
//!
//! In an outage, records fail at once, so that no commit waits, and the thread probes the topic.
//! An outage is only logged: as trouble of the source, it would make a working consumer unready.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::{self, Receiver, RecvTimeoutError, Sender};
use std::time::{Duration, Instant};

use keylane_source::{Message, Offset, QueueId, SourceError, TopicClient};
use parking_lot::{Condvar, Mutex};

use super::record::Record;
use super::{Clients, random, reader, spawn};
use crate::Config;

const PROBE_EVERY: Duration = Duration::from_secs(1);
const WARN_EVERY: Duration = Duration::from_secs(60);

type Outcome = Result<QueueId, SourceError>;

struct Outgoing {
    payload: Vec<u8>,
    done: Box<dyn FnOnce(Outcome) + Send>,
}

/// Dropping it ends the thread, once its request has returned.
pub(super) struct Writer {
    shared: Arc<Shared>,
    outbox: Sender<Outgoing>,
}

struct Shared {
    group: String,
    /// The ids of this member's records start with it.
    id: u64,
    records: AtomicU64,
    /// Where the last write went. `None` before the first probe has ended.
    outcome: Mutex<Option<Outcome>>,
    probed: Condvar,
    /// The last warning about the present outage.
    warned: Mutex<Option<Instant>>,
}

impl Writer {
    pub(super) fn start(
        config: &Config,
        clients: Clients,
        locate: impl FnMut() -> Outcome + Send + 'static,
    ) -> Result<Self, SourceError> {
        let (records, outcome, probed, warned) = Default::default();
        let shared = Arc::new(Shared {
            group: config.group.clone(),
            id: random(),
            records,
            outcome,
            probed,
            warned,
        });
        let (for_thread, route_every) = (Arc::clone(&shared), config.route_every);
        let (outbox, inbox) = mpsc::channel();
        spawn("keylane-records", move || match clients() {
            Ok(mut client) => for_thread.run(&mut *client, &inbox, locate, route_every),
            Err(error) => for_thread.report(Err(error)),
        })?;
        Ok(Self { shared, outbox })
    }

    pub(super) fn problem(&self) -> Option<SourceError> {
        self.shared.outcome.lock().clone()?.err()
    }

    /// The queue that records go to. It waits for the first probe.
    pub(super) fn queue(&self, deadline: Instant) -> Outcome {
        let mut outcome = self.shared.outcome.lock();
        self.shared.probed.wait_while_until(&mut outcome, |it| it.is_none(), deadline);
        outcome.clone().unwrap_or_else(|| Err(silence()))
    }

    /// Calls `done`, which must not block, once the broker has stored the record or has failed to.
    /// Returns the record's id.
    pub(super) fn send(
        &self,
        record: &Record,
        done: impl FnOnce(Outcome) + Send + 'static,
    ) -> String {
        let (id, payload) = self.shared.encode(record);
        match self.problem() {
            Some(error) => done(Err(error)),
            None => _ = self.outbox.send(Outgoing { payload, done: Box::new(done) }),
        }
        id
    }

    /// Waits until the broker has stored the record, and returns its id.
    pub(super) fn store(&self, record: &Record, deadline: Instant) -> Result<String, SourceError> {
        let (sender, receiver) = mpsc::channel();
        let id = self.send(record, move |outcome| drop(sender.send(outcome)));
        let received = receiver.recv_timeout(deadline.saturating_duration_since(Instant::now()));
        received.map_err(|_| silence())?.map(|_| id)
    }
}

impl Shared {
    fn encode(&self, record: &Record) -> (String, Vec<u8>) {
        let id = format!("{:016x}-{}", self.id, self.records.fetch_add(1, Ordering::Relaxed));
        let payload = record.encode(&self.group, &id);
        (id, payload)
    }

    fn report(&self, outcome: Outcome) {
        let mut warned = self.warned.lock();
        match &outcome {
            Ok(_) if warned.take().is_some() => log::info!("commit metadata is stored again"),
            Err(error) if warned.is_none_or(|at| at.elapsed() >= WARN_EVERY) => {
                log::warn!("a stop or rebalance can repeat messages, because {error}");
                *warned = Some(Instant::now());
            }
            _ => {}
        }
        *self.outcome.lock() = Some(outcome);
        self.probed.notify_all();
    }

    fn run(
        &self,
        client: &mut dyn TopicClient,
        inbox: &Receiver<Outgoing>,
        mut locate: impl FnMut() -> Outcome,
        route_every: Duration,
    ) {
        let mut outcome: Outcome = Err(silence());
        let mut locate_at = Instant::now();
        loop {
            if Instant::now() >= locate_at {
                outcome = match (outcome, locate()) {
                    // A broker that works is kept through an outage of the name servers.
                    (Ok(known), Err(_)) => Ok(known),
                    (Ok(known), Ok(found)) if known == found => Ok(known),
                    (_, found) => found.and_then(|queue| self.probe(client, queue)),
                };
                locate_at =
                    Instant::now() + if outcome.is_ok() { route_every } else { PROBE_EVERY };
                self.report(outcome.clone());
            }
            let first =
                match inbox.recv_timeout(locate_at.saturating_duration_since(Instant::now())) {
                    Ok(first) => first,
                    Err(RecvTimeoutError::Timeout) => continue,
                    Err(RecvTimeoutError::Disconnected) => return,
                };
            let batch = [first].into_iter().chain(inbox.try_iter());
            let (payloads, callbacks): (Vec<_>, Vec<_>) =
                batch.map(|it| (it.payload, it.done)).unzip();
            if let Ok(queue) = outcome
                && let Err(error) = publish(client, queue, payloads)
            {
                (outcome, locate_at) = (Err(error), Instant::now());
                self.report(outcome.clone());
            }
            callbacks.into_iter().for_each(|done| done(outcome.clone()));
        }
    }

    /// Also reads, so that a missing permission shows before the first handover.
    fn probe(&self, client: &mut dyn TopicClient, queue: QueueId) -> Outcome {
        let read = reader::bounds(client, queue)
            .and_then(|it| client.follow(queue, it.end, Duration::ZERO));
        read.map_err(|error| unusable(queue, "read", &error))?;
        publish(client, queue, vec![self.encode(&Record::Marker {}).1]).map(|()| queue)
    }
}

fn publish(
    client: &mut dyn TopicClient,
    queue: QueueId,
    payloads: Vec<Vec<u8>>,
) -> Result<(), SourceError> {
    let message = |payload| Message::new(queue, Offset::ZERO).with_payload(payload);
    let messages: Vec<_> = payloads.into_iter().map(message).collect();
    client.publish(queue.topic(), &messages).map_err(|error| unusable(queue, "written", &error))
}

fn unusable(queue: QueueId, action: &str, error: &SourceError) -> SourceError {
    SourceError::retryable(format!("the state topic {} cannot be {action}: {error}", queue.topic()))
}

fn silence() -> SourceError {
    SourceError::retryable("the state topic does not respond")
}
