//! A temporary RocketMQ cluster: one broker, or two and a proxy. Topics are on its first broker.

use std::fs::File;
use std::sync::Arc;
use std::time::{Duration, Instant};

use keylane_rocketmq::{Client, Route};
use serde_json::json;

use xtask::brokers::{Access, Broker, Place, Running};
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

/// A running cluster, which is discarded when it is dropped.
#[derive(Debug)]
pub struct Cluster {
    /// A direct client of the brokers, because the proxy serves no administrative requests.
    client: Client,
    /// A route that lists every broker.
    route: Arc<Route>,
    name_server: String,
    proxy: String,
    servers: Servers,
}

impl Cluster {
    /// Starts an empty cluster, after discarding any that an interrupted run has left.
    pub fn start(access: Access) -> Ended<Self> {
        let mut place = Place::usual(Broker::Rocketmq).reached(access);
        // Use a separate folder, so that the user's messages in the folder of `brokers up` are not
        // deleted.
        let name = place.folder.file_name().unwrap_or_default().to_string_lossy();
        let (folder, _folder_lock) = unused_folder(&format!("{name}-lab"))?;
        place.folder = folder;
        place.discard()?;
        let servers = Servers { place, _folder_lock };
        let running = servers.place.up()?;
        say(&running.to_string());
        let client = Client::new([&running.address]).map_err(failed("connect"))?;
        let route = client.route("DefaultCluster").map_err(failed("find the brokers"))?;
        let proxy = running.proxy.unwrap_or_default();
        Ok(Self { client, route, name_server: running.address, proxy, servers })
    }

    /// Starts the servers that are not running, and waits until the first broker is in the routes.
    pub(crate) fn up(&self) -> Ended<Running> {
        // This returns as soon as any broker is.
        let running = self.servers.place.up()?;
        let is_listed = |route: Arc<Route>| route.masters().any(|it| it.1 == self.first_broker());
        let deadline = Instant::now() + Duration::from_secs(180);
        while !self.client.route("DefaultCluster").is_ok_and(is_listed) {
            if Instant::now() >= deadline {
                return Err(Failure::other("start a broker", "it does not register"));
            }
            std::thread::sleep(Duration::from_millis(200));
        }
        Ok(running)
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

    /// Creates a topic for messages of this type, such as `FIFO`, and waits for its route.
    pub fn create_topic(&self, topic: &str, queues: u32, kind: &str) -> Ended<Arc<Route>> {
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
        self.request(self.first_broker(), CREATE_TOPIC, fields, Vec::new())?;
        let deadline = Instant::now() + Duration::from_secs(60);
        loop {
            match self.client.route(topic) {
                Err(_) if Instant::now() < deadline => {
                    std::thread::sleep(Duration::from_millis(50));
                }
                found => return found.map_err(failed("create the topic")),
            }
        }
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

pub(crate) fn failed(doing: &str) -> impl Fn(keylane_rocketmq::Error) -> Failure {
    move |error| Failure::other(format!("RocketMQ: {doing}"), error)
}
