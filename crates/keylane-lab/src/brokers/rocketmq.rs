//! One RocketMQ broker, or two masters and a proxy. The first master is the troubled broker.

use std::cmp::Reverse;

use keylane_lab_member::Program;
use keylane_rocketmq::{Outgoing, RocketMqTopics};
use keylane_source::{QueueId, TopicClient};
use parking_lot::Mutex;
use xtask::brokers::{Access, Broker};
use xtask::outcome::{Ended, Failure};

use super::{Brokers, Placement, Record, Route, Size};
use crate::cluster::{Cluster, failed};

/// The most messages of one request.
const BATCH_MAX: usize = 500;

/// Held while a topic is created, because a name server can miss one while another is being created.
static CREATING: Mutex<()> = Mutex::new(());

pub(super) struct RocketMq(Cluster);

impl RocketMq {
    pub(super) fn start(size: Size) -> Ended<Self> {
        Cluster::start(if size == Size::OneBroker { Access::Plain } else { Access::Proxy })
            .map(Self)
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

    fn address(&self) -> String {
        self.0.name_server().to_owned()
    }

    fn troubled_address(&self) -> &str {
        self.0.first_broker()
    }

    fn troubled_pid(&self) -> Ended<u32> {
        Ok(self.0.up()?.pid)
    }

    fn start_troubled(&self) -> Ended {
        self.0.up().map(drop)
    }

    fn create_topic(
        &self,
        topic: &str,
        queues: u32,
        placement: Placement,
    ) -> Ended<Vec<(QueueId, bool)>> {
        let _creating = CREATING.lock();
        let route = match placement {
            Placement::FirstBroker => self.0.create_topic(topic, queues, "NORMAL")?,
            Placement::AllBrokers => {
                self.0.client().create_topic(topic, queues / 2).map_err(failed("create a topic"))?
            }
        };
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

    fn set_quota(&self, _: &str, _: u32) -> Ended {
        Err(Failure::other("set a quota", "RocketMQ has none"))
    }

    fn send(&self, batches: &[(QueueId, Vec<Record>)]) -> Ended {
        for (queue, records) in batches {
            for records in records.chunks(BATCH_MAX) {
                let batch: Vec<_> = records.iter().map(outgoing).collect();
                let send = || self.0.client().send_batch(*queue, &batch);
                // A request can time out on a busy machine. If it was stored nevertheless, the queue
                // gets further messages, and its later waits are understated.
                send().or_else(|_| send()).or_else(|_| send()).map_err(failed("send"))?;
            }
        }
        Ok(())
    }

    fn reader(&self) -> Ended<Box<dyn TopicClient>> {
        Ok(Box::new(RocketMqTopics::new(self.0.client().clone())))
    }
}

fn outgoing(record: &Record) -> Outgoing {
    let message = Outgoing::new(record.payload.clone().unwrap_or_default());
    match &record.key {
        Some(key) => message.key(key).sharding_key(key),
        None => message,
    }
}
