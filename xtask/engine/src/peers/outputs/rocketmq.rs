//! RocketMQ's topics, and its ways to copy one.

use std::collections::HashMap;
use std::ops::Range;
use std::sync::Arc;
use std::time::{Duration, Instant};

use keylane::{BoxError, Consumer, Message, Outcome, listen};
use keylane_rocketmq::{Client, Config, Outgoing, RocketMqSource};
use keylane_source::QueueId;
use parking_lot::Mutex;

use super::check::{self, Check};
use super::{CopierFlags, Topics, Way};
use crate::outcome::{Ended, Failure};
use crate::peers::rocketmq::{BATCH, failed, source, wait_until_indexed, with_properties};
use crate::peers::unique_name;

const QUEUES: u32 = 4;
const TIMEOUT: Duration = Duration::from_secs(120);

pub(super) struct RocketMq {
    address: String,
    client: Client,
    /// The queues of each topic, which save a request to the name server per sample.
    queues: Mutex<HashMap<String, Vec<QueueId>>>,
}

impl RocketMq {
    pub(super) fn open(address: &str) -> Ended<Self> {
        let client = Client::new([address]).map_err(failed("connect"))?;
        Ok(Self { address: address.to_owned(), client, queues: Mutex::default() })
    }

    fn queues_of(&self, topic: &str) -> Vec<QueueId> {
        self.queues.lock()[topic].clone()
    }
}

fn input(queue: QueueId, number: u64, sent_us: u64) -> Outgoing {
    with_properties(
        Outgoing::new(check::payload(number, sent_us)),
        &check::key(number),
        queue,
        number,
    )
}

impl Topics for RocketMq {
    fn create(&self) -> Ended<String> {
        let topic = unique_name("t");
        let route = self.client.create_topic(&topic, QUEUES).map_err(failed("create a topic"))?;
        if route.readable().len() != QUEUES as usize {
            return Err(Failure::usage("--what outputs needs a RocketMQ cluster of one broker"));
        }
        self.queues.lock().insert(topic.clone(), route.readable().to_vec());
        Ok(topic)
    }

    /// All topics share one commit log, so a deletion would free nothing.
    fn delete(&self, _: &str) -> Ended {
        Ok(())
    }

    fn fill(&self, topic: &str, numbers: Range<u64>) -> Ended {
        for queue in self.queues_of(topic) {
            let is_own = |number: &u64| check::queue(*number, QUEUES) == queue.index();
            let numbers: Vec<_> = numbers.clone().filter(is_own).collect();
            for chunk in numbers.chunks(BATCH) {
                let batch: Vec<_> = chunk.iter().map(|number| input(queue, *number, 0)).collect();
                self.client.send_batch(queue, &batch).map_err(failed("send"))?;
            }
            wait_until_indexed(&self.client, queue, numbers.len() as u64)?;
        }
        Ok(())
    }

    fn send(&self, topic: &str, number: u64, sent_us: u64) -> Ended {
        let queue = self.queues_of(topic)[check::queue(number, QUEUES) as usize];
        self.client.send(queue, &input(queue, number, sent_us)).map(drop).map_err(failed("send"))
    }

    fn readable(&self, topic: &str) -> Ended<u64> {
        let mut sum = 0;
        for queue in self.queues_of(topic) {
            sum += self.client.max_offset(queue).map_err(failed("look up an end"))?.get();
        }
        Ok(sum)
    }

    /// RocketMQ stores offsets in a table, and not in a topic.
    fn internal_records(&self) -> Ended<u64> {
        Ok(0)
    }

    fn committed(&self, group: &str, topic: &str) -> Ended<Vec<u64>> {
        let committed = |queue| {
            let found = self.client.committed(group, queue).map_err(failed("look up a commit"))?;
            Ok(found.map_or(0, |watermark| watermark.get()))
        };
        self.queues_of(topic).into_iter().map(committed).collect()
    }

    fn read(&self, topic: &str, count: Option<u64>, check: &Arc<Mutex<Check>>) -> Ended {
        let count = count.map_or_else(|| self.readable(topic), Ok)?;
        let shared = Arc::clone(check);
        let listener = listen::each(move |output: &Message, _| {
            shared.lock().on_output(output.payload().unwrap_or_default());
            Ok(Outcome::Done)
        });
        let unreadable = |error| Failure::other("RocketMQ: read the outputs", error);
        let builder = Consumer::builder(source(&self.address, topic, &unique_name("g"))?);
        let reader = builder.shards(1).start(listener).map_err(unreadable)?;
        let start = Instant::now();
        while check.lock().count() < count {
            if start.elapsed() >= TIMEOUT {
                return Err(Failure::other("RocketMQ: read the outputs", "timed out"));
            }
            std::thread::sleep(Duration::from_millis(10));
        }
        reader.stop(TIMEOUT).map(drop).map_err(unreadable)
    }
}

/// Copies the topic until the process ends.
pub(super) fn copy(flags: &CopierFlags) -> Result<(), BoxError> {
    let config = Config::new([&flags.address], &flags.group).subscribe(&flags.input, "*");
    let builder = Consumer::builder(RocketMqSource::new(config)?).shards(flags.threads);
    let client = Client::new([&flags.address])?;
    let topic = flags.output.clone();
    let work = flags.work();
    let consumer = match flags.way {
        Way::Outputs => builder.start(flags.outputs())?,
        Way::Send => builder.start(listen::handler(move |message: &Message| {
            std::thread::sleep(work);
            client.send_sharded(&topic, &outgoing(message)).map(drop)
        }))?,
        Way::Batches => {
            let route = client.route(&topic)?;
            let send = move |messages: &[Message]| -> Result<(), BoxError> {
                let mut batches = HashMap::<_, Vec<_>>::new();
                for message in messages {
                    let queue = route.queue_for(key(message)).ok_or("no queue is writable")?;
                    batches.entry(queue).or_default().push(outgoing(message));
                }
                for (queue, batch) in batches {
                    client.send_batch(queue, &batch)?;
                }
                Ok(())
            };
            builder.batch_max(BATCH).start(listen::batch_handler(send))?
        }
        way => return Err(format!("RocketMQ has no way {way:?}").into()),
    };
    consumer.wait()?;
    Ok(())
}

fn key(message: &Message) -> &str {
    str::from_utf8(message.key().unwrap_or_default()).unwrap_or_default()
}

fn outgoing(message: &Message) -> Outgoing {
    Outgoing::new(message.payload_bytes().cloned().unwrap_or_default()).sharding_key(key(message))
}
