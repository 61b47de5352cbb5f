//! Spreads the handover's blocking requests over a pool of worker threads.
//!
//! A queue always uses the same worker, so the writes of its tokens stay in order.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::mpsc::{self, Sender};

use keylane_source::{QueueId, SourceError};

use super::spawn;
use super::worker::{Context, Job, Worker};

/// Each queue has its own worker up to this number. A worker makes one request at a time, so queues
/// that share one wait for each other's round trips.
const WORKERS_MAX: usize = 16;

pub(super) struct Pool {
    context: Arc<Context>,
    /// The job channel of each worker. The first worker also watches the group for members without
    /// the state topic.
    workers: Vec<Sender<Job>>,
    by_queue: HashMap<QueueId, usize>,
}

impl Pool {
    pub(super) fn start(context: Context, watched_topic: String) -> Result<Self, SourceError> {
        let mut pool =
            Self { context: Arc::new(context), workers: Vec::new(), by_queue: HashMap::new() };
        pool.add_worker(Some(watched_topic)).map(|()| pool)
    }

    fn add_worker(&mut self, watched_topic: Option<String>) -> Result<(), SourceError> {
        let (context, (sender, jobs)) = (Arc::clone(&self.context), mpsc::channel());
        spawn("keylane-handover", move || Worker::new(context).run(&jobs, watched_topic))?;
        self.workers.push(sender);
        Ok(())
    }

    pub(super) fn send(&mut self, job: Job) {
        let index = job.queue().map_or(0, |queue| self.worker_of(queue));
        self.workers[index].send(job).expect("a worker runs until its sender is dropped");
    }

    fn worker_of(&mut self, queue: QueueId) -> usize {
        if let Some(index) = self.by_queue.get(&queue) {
            return *index;
        }
        let wanted = self.by_queue.len() % WORKERS_MAX;
        if wanted == self.workers.len()
            && let Err(error) = self.add_worker(None)
        {
            log::warn!("start another thread for the handover: {error}");
        }
        *self.by_queue.entry(queue).or_insert(wanted % self.workers.len())
    }
}
