//! A RocketMQ cluster: one broker, or two and a proxy.

use std::fs::File;
use std::sync::Arc;
use std::time::{Duration, Instant};

use keylane_rocketmq::{Client, Route};
use serde_json::json;

use xtask::brokers::{Access, Broker, Place};
use xtask::folders::unused_folder;
use xtask::outcome::{Ended, Failure, say};

const CREATE_TOPIC: i32 = 17;
const UPDATE_SETTINGS: i32 = 25;
const GET_SETTINGS: i32 = 26;
const CREATE_GROUP: i32 = 200;

/// A guard that kills the servers and deletes their data, because `brokers down` does not know
/// these servers.
#[derive(Debug)]
struct Servers {
    place: Place,
    _folder_lock: File,
}

impl Drop for Servers {
    fn drop(&mut self) {
        if let Err(failure) = self.place.discard() {
            say(&failure.to_string());
        }
    }
}

/// A running cluster.
#[derive(Debug)]
pub struct Cluster {
    /// A direct client of the brokers, because the proxy serves no administrative requests.
    client: Client,
    /// A route that lists every broker.
    route: Arc<Route>,
    name_server: String,
    proxy: String,
    /// `None` if another process has started them.
    servers: Option<Servers>,
}

impl Cluster {
    /// Starts an empty cluster, which is discarded when it is dropped.
    pub fn start(access: Access) -> Ended<Self> {
        Self::start_like(Place::usual(Broker::Rocketmq).reached(access))
    }

    /// Like [`start`](Self::start), with this place's version and access.
    pub(crate) fn start_like(mut place: Place) -> Ended<Self> {
        // Use a separate folder, so that the user's messages in the folder of `brokers up` are not
        // deleted.
        let name = place.folder.file_name().unwrap_or_default().to_string_lossy();
        let (folder, _folder_lock) = unused_folder(&format!("{name}-lab"))?;
        place.folder = folder;
        // An interrupted run may have left its cluster.
        place.discard()?;
        let servers = Servers { place, _folder_lock };
        let running = servers.place.up()?;
        say(&running.to_string());
        let proxy = running.proxy.unwrap_or_default();
        Ok(Self { proxy, servers: Some(servers), ..Self::at(&running.address)? })
    }

    /// Connects to a cluster that runs.
    pub(crate) fn at(name_server: &str) -> Ended<Self> {
        let client = Client::new([name_server]).map_err(failed("connect"))?;
        let route = client.route("DefaultCluster").map_err(failed("find the brokers"))?;
        Ok(Self {
            client,
            route,
            name_server: name_server.into(),
            proxy: String::new(),
            servers: None,
        })
    }

    pub(crate) fn place(&self) -> Ended<&Place> {
        let place = self.servers.as_ref().map(|servers| &servers.place);
        place.ok_or_else(|| Failure::other("control a broker", "another process has started it"))
    }

    /// Starts the servers that are not running, and waits until the first broker is in the routes.
    pub(crate) fn up(&self) -> Ended {
        // This returns as soon as any broker is.
        self.place()?.up()?;
        let is_listed = |route: Arc<Route>| route.masters().any(|it| it.1 == self.first_broker());
        let deadline = Instant::now() + Duration::from_secs(180);
        while !self.client.route("DefaultCluster").is_ok_and(is_listed) {
            if Instant::now() >= deadline {
                return Err(Failure::other("start a broker", "it does not register"));
            }
            std::thread::sleep(Duration::from_millis(200));
        }
        Ok(())
    }

    /// A direct client of the brokers.
    pub fn client(&self) -> &Client {
        &self.client
    }

    /// The name server's address.
    pub fn name_server(&self) -> &str {
        &self.name_server
    }

    /// The proxy's address.
    pub fn proxy(&self) -> &str {
        &self.proxy
    }

    /// The brokers' addresses.
    pub fn brokers(&self) -> impl Iterator<Item = &str> {
        self.route.masters().map(|(_, address)| address)
    }

    /// Creates a topic on the first broker for messages of this type, such as `FIFO`, and waits for
    /// its route.
    pub fn create_topic(&self, topic: &str, queues: u32, kind: &str) -> Ended<Arc<Route>> {
        self.create_topic_on(&[self.first_broker()], topic, queues, kind)
    }

    /// Like [`create_topic`](Self::create_topic), with this many queues on each of these brokers.
    pub(crate) fn create_topic_on(
        &self,
        brokers: &[&str],
        topic: &str,
        queues: u32,
        kind: &str,
    ) -> Ended<Arc<Route>> {
        let queues = queues.to_string();
        let fields = [
            ("topic", topic),
            ("defaultTopic", "TBW102"),
            ("readQueueNums", &queues),
            ("writeQueueNums", &queues),
            ("perm", "6"),
            ("topicFilterType", "SINGLE_TAG"),
            ("order", "false"),
            ("attributes", &format!("+message.type={kind}")),
        ];
        let fields = fields.map(|(name, value)| (name, value.to_owned())).to_vec();
        let mut result = Err(Failure::other("create a topic", "a broker does not register it"));
        // A name server can miss a topic while another one is being created.
        for attempt in 0..1_200 {
            if attempt % 40 == 0 {
                let create = |broker: &&str| {
                    self.request(broker, CREATE_TOPIC, fields.clone(), Vec::new()).map(drop)
                };
                result = brokers.iter().try_for_each(create).and(result);
            }
            match self.client.route(topic) {
                Ok(route) if route.masters().count() == brokers.len() => return Ok(route),
                _ => std::thread::sleep(Duration::from_millis(50)),
            }
        }
        result
    }

    /// Creates a group on every broker.
    pub fn register_group(&self, name: &str) -> Ended {
        let group = json!({"groupName": name});
        for address in self.brokers() {
            self.request(address, CREATE_GROUP, Vec::new(), group.to_string().into())?;
        }
        Ok(())
    }

    /// Applies settings of the form `name=value` to the first broker. Returns the settings that
    /// restore the previous values.
    pub fn configure(&self, settings: &str) -> Ended<String> {
        if settings.is_empty() {
            return Ok(String::new());
        }
        let current = self.request(self.first_broker(), GET_SETTINGS, Vec::new(), Vec::new())?;
        let current = String::from_utf8_lossy(&current);
        let mut previous = String::new();
        for setting in settings.lines() {
            let prefix = setting.split_inclusive('=').next().unwrap_or_default();
            // A broker silently ignores a name that it does not know.
            let line = current.lines().find(|line| line.starts_with(prefix));
            previous += line.ok_or_else(|| Failure::other(setting, "unknown broker setting"))?;
            previous.push('\n');
        }
        self.request(self.first_broker(), UPDATE_SETTINGS, Vec::new(), settings.into())?;
        Ok(previous)
    }

    pub(crate) fn first_broker(&self) -> &str {
        self.brokers().next().unwrap_or_default()
    }

    fn request(
        &self,
        address: &str,
        code: i32,
        fields: Vec<(&'static str, String)>,
        body: Vec<u8>,
    ) -> Ended<Vec<u8>> {
        let doing = format!("request {code} to {address}");
        match self.client.operate(address, code, fields, body).map_err(failed(&doing))? {
            (0, body) => Ok(body),
            (refusal, _) => Err(Failure::other(doing, format!("refused with code {refusal}"))),
        }
    }
}

fn failed(doing: &str) -> impl Fn(keylane_rocketmq::Error) -> Failure {
    move |error| Failure::other(format!("RocketMQ: {doing}"), error)
}
