//! Creates topics.

use std::sync::Arc;
use std::time::{Duration, Instant};

use keylane_source::QueueId;

use super::{Client, Route};
use crate::Error;
use crate::wire::body::Cluster;
use crate::wire::code::response;
use crate::wire::{reply, request};

fn masters(cluster: &Cluster) -> Vec<&String> {
    let brokers = cluster.broker_addr_table.values();
    brokers.filter_map(|broker| broker.broker_addrs.get("0")).collect()
}

impl Client {
    /// Returns a topic's route, and first [creates](Self::create_topic) the topic if no name server
    /// knows it. An existing topic keeps its queues, whatever their number, and its other settings.
    ///
    /// Name servers forget a topic while all brokers that have it are down. In that case, this call
    /// creates the topic on the remaining brokers.
    ///
    /// # Errors
    ///
    /// A name server cannot be reached, and no other knows the topic. Otherwise as
    /// [`create_topic`](Self::create_topic).
    pub fn ensure_topic(&self, topic: &str, queues: u32) -> Result<Arc<Route>, Error> {
        if let Some(route) = self.existing_route(topic)? {
            return Ok(route);
        }
        let cluster = self.cluster()?;
        // A broker can have registered the topic meanwhile, as after a name server's restart.
        match self.existing_route(topic)? {
            Some(route) => Ok(route),
            None => self.create_topic_at(&masters(&cluster), topic, queues),
        }
    }

    fn existing_route(&self, topic: &str) -> Result<Option<Arc<Route>>, Error> {
        match self.route(topic) {
            Err(error) if error.code() == Some(response::TOPIC_NOT_EXIST) => Ok(None),
            result => result.map(Some),
        }
    }

    /// Creates a topic with this many queues on every broker of the cluster, and waits until the
    /// name servers know it. A topic that already has these queues stays unchanged.
    ///
    /// # Errors
    ///
    /// The topic exists with other queues. A broker or name server refuses or cannot be reached,
    /// there is no broker, or the name servers did not learn of the topic within the timeout.
    pub fn create_topic(&self, topic: &str, queues: u32) -> Result<Arc<Route>, Error> {
        let cluster = self.cluster()?;
        let masters = masters(&cluster);
        match self.existing_route(topic)? {
            None => self.create_topic_at(&masters, topic, queues),
            Some(route) if has_queues(&route, masters.len(), queues) => Ok(route),
            Some(route) => Err(Error::configuration(format!(
                "create topic {topic}: it exists with {} readable and {} writable queues, instead \
                 of {queues} on each of {} brokers. A change would move keys between queues; use \
                 ensure_topic to accept the topic as it is, or `mqadmin updateTopic` to change it",
                route.readable().len(),
                route.writable().len(),
                masters.len()
            ))),
        }
    }

    pub(crate) fn create_topic_at(
        &self,
        masters: &[&String],
        topic: &str,
        queues: u32,
    ) -> Result<Arc<Route>, Error> {
        if masters.is_empty() {
            let error = Error::unreachable("there is no broker");
            return Err(error.context(format_args!("create topic {topic}")));
        }
        for master in masters {
            self.invoke(master, request::create_topic(topic, queues), reply::done)
                .map_err(|e| e.context(format_args!("create topic {topic} at {master}")))?;
        }
        let deadline = Instant::now() + self.0.timeout;
        loop {
            let wanted = queues as usize * masters.len();
            match self.route(topic) {
                Ok(route) if route.readable().len() == wanted => return Ok(route),
                Err(error) if Instant::now() >= deadline => return Err(error),
                Ok(route) if Instant::now() >= deadline => {
                    let error = format!("{} of {wanted} queues", route.readable().len());
                    return Err(Error::timeout(error).context(format_args!("create topic {topic}")));
                }
                // The broker registers the topic with the name servers asynchronously, so poll.
                _ => std::thread::sleep(Duration::from_millis(20)),
            }
        }
    }

    fn cluster(&self) -> Result<Cluster, Error> {
        let mut failure = Error::closed();
        for server in &self.0.name_servers {
            match self.invoke(server, request::cluster(), reply::cluster) {
                Ok(cluster) => return Ok(cluster),
                Err(error) => failure = error.context("cluster"),
            }
        }
        Err(failure)
    }
}

/// Whether the route has exactly this many readable and writable queues on each master.
fn has_queues(route: &Route, masters: usize, queues: u32) -> bool {
    let is_wanted = |queue: &QueueId| queue.index() < queues;
    route.readable() == route.writable()
        && route.readable().len() == masters * queues as usize
        && route.readable().iter().all(is_wanted)
}
