//! One RocketMQ broker, or two masters and a proxy.

use std::cmp::Reverse;
use std::time::{Duration, Instant};

use keylane_rocketmq::{Outgoing, RocketMqTopics};
use keylane_source::{QueueId, Watermark};
use xtask::brokers::{Access, Broker, Place};
use xtask::outcome::{Ended, Failure};

use super::{Batch, Brokers, Commits, Node, Placement, Record, Route, Size, read_with, retry};
use crate::cluster::Cluster;
use crate::protocol::Program;

/// The most messages of one request.
const BATCH_MAX: usize = 500;
/// A queue's end lags behind a send, and counts as final once it has not changed for this long.
const SETTLED: Duration = Duration::from_secs(5);

/// A client of a real RocketMQ cluster.
#[derive(Debug)]
pub struct RocketMq(Cluster);

impl RocketMq {
    pub(super) fn start(like: Place, size: Size) -> Ended<Self> {
        let access = match size {
            Size::OneBroker => Access::Plain,
            Size::TwoBrokers => Access::Pair,
            Size::SeveralBrokers => Access::Proxy,
        };
        Cluster::start_like(like.reached(access)).map(Self)
    }

    /// Connects to brokers that the lab cannot stop.
    pub fn at(name_server: &str) -> Ended<Self> {
        Cluster::at(name_server).map(Self)
    }

    /// Stores messages from this offset on. After a failure, the broker may have stored all of them,
    /// or a part if it was killed, so the queue's end decides what to send again.
    fn put(&self, queue: QueueId, offset: u64, messages: &[Outgoing]) -> Ended {
        let mut rest = messages;
        while !rest.is_empty() && self.0.client().send_batch(queue, rest).is_err() {
            let mut known = (u64::MAX, Instant::now());
            let end = retry("RocketMQ: find a queue's end", || {
                let end =
                    self.0.client().max_offset(queue).map_err(|error| error.to_string())?.get();
                if end != known.0 {
                    known = (end, Instant::now());
                }
                if known.1.elapsed() < SETTLED { Err(format!("{end} is new")) } else { Ok(end) }
            })?;
            let stored = end.checked_sub(offset).and_then(|it| usize::try_from(it).ok());
            rest = stored.and_then(|stored| messages.get(stored..)).ok_or_else(|| {
                Failure::other(queue, format!("it ends at {end}, after {offset}"))
            })?;
        }
        Ok(())
    }
}

impl Brokers for RocketMq {
    fn kind(&self) -> Broker {
        Broker::Rocketmq
    }

    fn servers(&self, route: Route) -> Vec<&str> {
        match route {
            Route::Direct => [self.0.name_server()].into_iter().chain(self.0.brokers()).collect(),
            Route::Proxy => vec![self.0.proxy()],
        }
    }

    fn troubled_address(&self) -> &str {
        self.0.first_broker()
    }

    fn pids(&self, _: Node) -> Ended<Vec<u32>> {
        Ok(self.0.place()?.status()?.into_iter().map(|running| running.pid).collect())
    }

    fn up(&self) -> Ended {
        self.0.up()
    }

    fn create_topic(
        &self,
        topic: &str,
        queues: u32,
        placement: Placement,
    ) -> Ended<Vec<(QueueId, bool)>> {
        let all: Vec<_> = self.0.brokers().collect();
        let brokers = match placement {
            Placement::FirstBroker => &all[..1],
            Placement::LastBroker => &all[all.len() - 1..],
            _ => &all,
        };
        let each = queues / u32::try_from(brokers.len()).expect("there are few brokers");
        let route = self.0.create_topic_on(brokers, topic, each, "NORMAL")?;
        let mut queues = route.writable().to_vec();
        // Key 0 then belongs to a healthy queue that moves when the troubled broker leaves.
        queues.sort_by_key(|queue| (Reverse(queue.broker()), queue.index()));
        let master = |queue: QueueId| route.master(queue.broker()?);
        let is_troubled = |queue| master(queue) == Some(self.troubled_address());
        Ok(queues.into_iter().map(|queue| (queue, is_troubled(queue))).collect())
    }

    fn prepare_group(&self, program: &Program) -> Ended {
        self.0.register_group(&program.group)?;
        if let Some(topic) = &program.state_topic {
            self.create_topic(topic, 1, Placement::FirstBroker)?;
        }
        Ok(())
    }

    fn send(&self, batches: &[Batch]) -> Ended {
        for Batch { queue, offset, records } in batches {
            for (offset, records) in (*offset..).step_by(BATCH_MAX).zip(records.chunks(BATCH_MAX)) {
                self.put(*queue, offset, &records.iter().map(outgoing).collect::<Vec<_>>())?;
            }
        }
        Ok(())
    }

    fn commits(&self, group: &str, queues: &[QueueId]) -> Ended<Commits<'_>> {
        let (group, queues) = (group.to_owned(), queues.to_vec());
        Ok(Box::new(move || {
            let committed = queues.iter().map(|queue| self.0.client().committed(&group, *queue));
            committed.map(|found| Some(found.ok()?.map_or(0, Watermark::get))).collect()
        }))
    }

    fn read(&self, topic: &str) -> Ended<Vec<String>> {
        read_with(&mut RocketMqTopics::new(self.0.client().clone()), topic)
    }
}

fn outgoing(record: &Record) -> Outgoing {
    let message = Outgoing::new(record.payload.clone().unwrap_or_default());
    match &record.key {
        Some(key) => message.key(key).sharding_key(key),
        None => message,
    }
}
