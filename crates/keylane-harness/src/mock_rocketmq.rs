//! An in-process name server and brokers on the loopback interface. They implement the part of
//! RocketMQ's protocol that a consumer group needs. They share no code with the client, and follow
//! the observed behavior of real brokers.
//!
//! They support routes, membership and its notifications, pulls with long polling, offsets, locks
//! with a lease, sends and dead letters. They can also inject faults: refused, withheld or
//! corrupted responses, cut connections, and brokers that hang, restart, lose offsets or move to
//! another address. Apache's broker remains the reference.
#![expect(clippy::unwrap_used, missing_debug_implementations, reason = "a mock for tests")]

use std::collections::{BTreeMap, HashMap};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::sync::atomic::AtomicUsize;
use std::sync::{Arc, Condvar, Mutex, MutexGuard};
use std::thread;
use std::time::{Duration, Instant};

pub mod frame;
mod link;
pub mod proxy;
mod serve;
mod store;

use frame::Frame;
use proxy::PROXY;
pub use store::{Log, Put};

/// A name server and its brokers. Dropping the cluster stops them.
pub struct Cluster {
    /// The address that clients connect to first: that of the name server, or of the proxy.
    pub name_server: String,
    name_server_address: String,
    pub shared: Arc<Shared>,
}

pub struct Shared {
    state: Mutex<State>,
    /// Signaled when the state changes, so that held pulls check for messages again.
    changed: Condvar,
    /// When a link of limited bandwidth has sent all the bytes that were given to it.
    link_free_at: Mutex<Instant>,
}

/// Selects the fault of a request by its server, code and fields. The name server has no name.
type Trap = Box<dyn FnMut(&str, i32, &HashMap<String, String>) -> Option<What> + Send>;

#[derive(Default)]
pub struct State {
    pub brokers: BTreeMap<String, Broker>,
    pub faults: Vec<Fault>,
    trap: Option<Trap>,
    /// The broker, code and fields of every request received.
    pub seen: Vec<(String, i32, HashMap<String, String>)>,
    /// The clients' responses to the brokers' own requests.
    pub responses: Vec<Frame>,
    pub lock_lease: Duration,
    /// The queue lists of ordered topics, such as `a:4;b:4`, by topic.
    pub ordered_topics: HashMap<String, String>,
    /// The code of the long polls whose responses are withheld. The requests still take effect.
    late: Option<i32>,
    /// The number of pulls that have no response yet. `pulls_in_flight_max` is its peak.
    pulls_in_flight: usize,
    pub pulls_in_flight_max: usize,
    /// Setting this ends every [`What::Block`].
    pub is_unblocked: bool,
    /// The bytes per second of a link that all responses share. `None` is unlimited.
    pub bandwidth: Option<u32>,
    /// The number of connections accepted so far.
    connections: u64,
    ended: bool,
}

#[derive(Default)]
pub struct Broker {
    pub address: String,
    pub up: bool,
    /// Whether the name server has dropped the broker from all routes.
    pub is_unregistered: bool,
    pub is_read_only: bool,
    /// How far the time of storing a sent message is ahead of the sender's clock.
    pub clock_ahead_ms: i64,
    pub is_write_only: bool,
    /// The unlocks that are acknowledged but not applied. `Some` stands for `lockInStrictMode`.
    pub forwarded_unlocks: Option<Vec<Frame>>,
    /// Whether the broker sends no notifications of membership changes, like a proxy.
    is_quiet: bool,
    /// Whether the broker accepts requests, but defers serving them.
    hangs: bool,
    /// Whether the broker keeps listing closed connections, as a real one does after a hang.
    lists_dead: bool,
    pub topics: BTreeMap<String, Vec<Log>>,
    pub offsets: HashMap<(String, String, i32), i64>,
    /// Pending offset resets, each of which is reported to the queue's next pull.
    pub resets: HashMap<(String, String, i32), i64>,
    pub locks: HashMap<(String, String, i32), (String, Instant)>,
    /// The client ids, by group and connection. As in a real broker, one id can be listed for
    /// several connections.
    pub members: BTreeMap<String, BTreeMap<u64, String>>,
    /// The subscription with the highest version, by group and topic.
    pub subscriptions: HashMap<String, BTreeMap<String, serde_json::Value>>,
    /// Whether groups are forbidden to read. As in Apache's broker, pulls with an inline filter are
    /// not checked.
    pub forbids_reading: bool,
    /// Whether groups have `consumeEnable=false`.
    pub disables_groups: bool,
    /// The total size of the bodies of all pull responses.
    pub pulled_bytes: usize,
    /// The body of the response to a request for runtime information.
    pub runtime: Option<serde_json::Value>,
    /// The response code of a successful send.
    pub send_code: i32,
    connections: HashMap<u64, Arc<Mutex<TcpStream>>>,
    /// Further connections are closed as soon as they are accepted, as by a load balancer.
    pub connections_max: Option<usize>,
    pub transfer: TransferLimits,
}

/// The most that a broker returns for one pull. The first message is returned whatever its size. As
/// in Apache's broker, the byte limit in the request is ignored.
#[derive(Debug, Clone, Copy)]
pub struct TransferLimits {
    pub messages: usize,
    pub bytes: usize,
}

impl TransferLimits {
    /// Apache's defaults for recent messages.
    pub const IN_MEMORY: Self = Self { messages: 32, bytes: 256 * 1024 };
    /// Apache's defaults for a backlog that the broker expects to read from disk.
    pub const ON_DISK: Self = Self { messages: 8, bytes: 64 * 1024 };
}

impl Default for TransferLimits {
    fn default() -> Self {
        Self::IN_MEMORY
    }
}

/// A fault to inject into matching requests.
#[derive(Debug, Clone)]
pub struct Fault {
    pub broker: &'static str,
    pub code: i32,
    /// Limits the fault to requests for this queue.
    pub queue: Option<i32>,
    pub times: usize,
    pub what: What,
}

#[derive(Debug, Clone)]
pub enum What {
    Refuse(i32),
    /// The request is dropped, and gets no response.
    Ignore,
    /// The request gets a success response, but has no effect.
    Pretend,
    HangUp,
    /// The request takes effect, but gets no response.
    LoseResponse,
    /// This function corrupts the response's body.
    Spoil(fn(&mut Vec<u8>)),
    /// The response's `nextBeginOffset` is increased by this amount.
    Skip(i64),
    /// The request is served after this delay, without blocking other requests.
    Slow(Duration),
    /// The request is served at once, but its response blocks the connection, like a large response
    /// on a slow link.
    Block,
}

impl Cluster {
    /// Starts a name server, and brokers with these names.
    pub fn start(brokers: &[&'static str]) -> Self {
        let state = State { lock_lease: Duration::from_secs(60), ..State::default() };
        let shared = Arc::new(Shared {
            state: Mutex::new(state),
            changed: Condvar::new(),
            link_free_at: Mutex::new(Instant::now()),
        });
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let name_server = listener.local_addr().unwrap().to_string();
        let cluster =
            Self { name_server: name_server.clone(), name_server_address: name_server, shared };
        cluster.shared.listen(listener, "");
        for broker in brokers {
            cluster.up(broker);
        }
        cluster
    }

    /// Starts a broker, or restarts it at its previous address.
    pub fn up(&self, name: &'static str) {
        let address = self.shared.lock().brokers.get(name).map(|broker| broker.address.clone());
        self.up_at(name, address.as_deref().unwrap_or("127.0.0.1:0"));
    }

    /// Kills a broker and starts it at another address.
    pub fn moves(&self, name: &'static str) {
        self.down(name);
        self.up_at(name, "127.0.0.1:0");
    }

    /// Moves a broker to another address in the routes, while the connections to the old address
    /// stay open.
    pub fn switches_master(&self, name: &'static str) {
        self.up_at(name, "127.0.0.1:0");
    }

    pub fn open_connections(&self, name: &str) -> Vec<u64> {
        self.state().brokers[name].connections.keys().copied().collect()
    }

    /// Replaces the [`Trap`].
    pub fn trap(
        &self,
        trap: impl FnMut(&str, i32, &HashMap<String, String>) -> Option<What> + Send + 'static,
    ) {
        self.state().trap = Some(Box::new(trap));
    }

    /// Restarts a broker without its offsets, as if it was killed before flushing them.
    pub fn forgets(&self, name: &'static str) {
        self.down(name);
        self.state().brokers.get_mut(name).unwrap().offsets.clear();
        self.up(name);
    }

    /// Makes a broker accept requests without responding, as under SIGSTOP.
    pub fn hangs(&self, name: &str) {
        let mut state = self.state();
        let broker = state.brokers.get_mut(name).unwrap();
        (broker.hangs, broker.lists_dead) = (true, true);
    }

    /// Resumes a hung broker. It then serves the queued requests, even those of closed connections.
    pub fn goes_on(&self, name: &str) {
        self.change(|state| state.brokers.get_mut(name).unwrap().hangs = false);
    }

    /// Withholds or releases the responses to long polls. The pulls themselves are served at once.
    pub fn answers_late(&self, late: bool) {
        self.change(|state| state.late = late.then_some(11));
    }

    fn up_at(&self, name: &'static str, address: &str) {
        let start = Instant::now();
        let listener = loop {
            match TcpListener::bind(address) {
                Ok(listener) => break listener,
                // Retry until the previous listener has exited and freed the port.
                Err(error) if start.elapsed() > Duration::from_secs(30) => panic!("{error}"),
                Err(_) => thread::yield_now(),
            }
        };
        let address = listener.local_addr().unwrap().to_string();
        let mut state = self.shared.lock();
        let broker = state.brokers.entry(name.to_owned()).or_default();
        (broker.address, broker.up, broker.is_quiet) = (address, true, name == PROXY);
        drop(state);
        self.shared.listen(listener, name);
    }

    /// Kills a broker. It keeps only its messages and offsets.
    pub fn down(&self, name: &str) {
        let mut state = self.shared.lock();
        let broker = state.brokers.get_mut(name).unwrap();
        broker.up = false;
        broker.members.clear();
        broker.subscriptions.clear();
        broker.locks.clear();
        // A pending reset has reached the stored offsets, but no pull will report it.
        broker.offsets.extend(broker.resets.drain());
        for (_, stream) in broker.connections.drain() {
            let _ = stream.lock().unwrap().shutdown(Shutdown::Both);
        }
        let address = broker.address.clone();
        drop(state);
        self.shared.changed.notify_all();
        // Connect once to wake the listener, which then exits.
        let _ = TcpStream::connect(address);
    }

    /// Cuts the connections to a broker, which stays up.
    pub fn cut(&self, name: &str) {
        for (_, stream) in self.state().brokers.get_mut(name).unwrap().connections.drain() {
            let _ = stream.lock().unwrap().shutdown(Shutdown::Both);
        }
    }

    /// Cuts only the connections on which members are registered.
    pub fn cut_members(&self, name: &str) {
        let state = self.state();
        let broker = &state.brokers[name];
        for connection in broker.members.values().flat_map(BTreeMap::keys) {
            let _ = broker.connections[connection].lock().unwrap().shutdown(Shutdown::Both);
        }
    }

    pub fn state(&self) -> MutexGuard<'_, State> {
        self.shared.lock()
    }

    /// Changes the state, and wakes the held pulls.
    pub fn change<T>(&self, change: impl FnOnce(&mut State) -> T) -> T {
        let result = change(&mut self.shared.lock());
        self.shared.changed.notify_all();
        result
    }

    pub fn fault(&self, broker: &'static str, code: i32, times: usize, what: What) {
        self.state().faults.push(Fault { broker, code, queue: None, times, what });
    }

    pub fn topic(&self, broker: &str, topic: &str, queues: usize) {
        self.change(|state| {
            let broker = state.brokers.get_mut(broker).unwrap();
            broker.topics.insert(topic.to_owned(), vec![Log::default(); queues]);
        });
    }

    /// Stores a message and returns its offset.
    pub fn put(&self, broker: &str, topic: &str, queue: usize, put: Put) -> i64 {
        self.change(|state| {
            let broker = state.brokers.get_mut(broker).unwrap();
            broker.topics.get_mut(topic).unwrap()[queue].put(put)
        })
    }

    /// Returns the number of connections made to all servers.
    pub fn connections(&self) -> u64 {
        self.state().connections
    }

    /// Returns how many requests with this code a broker has received.
    pub fn count(&self, broker: &str, code: i32) -> usize {
        self.state().seen.iter().filter(|(b, c, _)| b == broker && *c == code).count()
    }

    /// Returns whether the broker has received a long poll for this queue.
    pub fn holds_pull(&self, broker: &str, queue: i32) -> bool {
        self.state().seen.iter().any(|(name, code, fields)| {
            name == broker && holds(*code, fields) && fields["queueId"] == queue.to_string()
        })
    }

    pub fn committed(&self, broker: &str, group: &str, topic: &str, queue: i32) -> Option<i64> {
        let key = (group.to_owned(), topic.to_owned(), queue);
        self.state().brokers[broker].offsets.get(&key).copied()
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        let names: Vec<String> = self.state().brokers.keys().cloned().collect();
        self.state().ended = true;
        for name in names {
            self.down(&name);
        }
        let _ = TcpStream::connect(&self.name_server_address);
    }
}

impl Shared {
    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap()
    }

    fn listen(self: &Arc<Self>, listener: TcpListener, name: &'static str) {
        let shared = Arc::clone(self);
        let address = listener.local_addr().unwrap().to_string();
        thread::spawn(move || {
            for stream in listener.incoming() {
                let mut state = shared.lock();
                // Exit if the broker is down or has moved to another address.
                let is_gone = |broker: &Broker| !broker.up || broker.address != address;
                if state.ended || state.brokers.get(name).is_some_and(is_gone) {
                    return;
                }
                let stream = stream.unwrap();
                let is_full = |it: &Broker| it.connections_max <= Some(it.connections.len());
                let limited = state.brokers.get(name).filter(|it| it.connections_max.is_some());
                if limited.is_some_and(is_full) {
                    continue;
                }
                stream.set_nodelay(true).unwrap();
                state.connections += 1;
                let id = state.connections;
                let output = Arc::new(Mutex::new(stream.try_clone().unwrap()));
                if let Some(broker) = state.brokers.get_mut(name) {
                    broker.connections.insert(id, Arc::clone(&output));
                }
                drop(state);
                let shared = Arc::clone(&shared);
                thread::spawn(move || shared.serve(name, id, stream, &output));
            }
        });
    }

    fn serve(
        self: &Arc<Self>,
        name: &'static str,
        id: u64,
        mut input: TcpStream,
        output: &Arc<Mutex<TcpStream>>,
    ) {
        let unsent = Arc::new(AtomicUsize::new(0));
        while let Some(request) = Frame::read(&mut input) {
            self.wait_while_it_hangs(name);
            let target = proxy::target(&request).filter(|_| name == PROXY);
            let fault = self.note(target.as_deref().unwrap_or(name), &request);
            let holds = holds(request.code, &request.fields);
            if request.is_response {
                self.lock().responses.push(request);
                continue;
            }
            let (shared, output) = (Arc::clone(self), Arc::clone(output));
            let unsent = Arc::clone(&unsent);
            let is_slow = matches!(fault, Some(What::Slow(_)));
            let blocks = matches!(fault, Some(What::Block));
            let in_flight = (request.code == 11).then(|| PullInFlight::new(self));
            let answer = move || {
                if let Some(What::Slow(delay)) = fault {
                    thread::sleep(delay);
                }
                let serve = || match name {
                    PROXY => shared.answer_as_proxy(id, &request),
                    _ => shared.answer(name, id, &request),
                };
                let mut answer = match fault {
                    None | Some(What::Spoil(_) | What::Skip(_) | What::Slow(_) | What::Block) => {
                        serve()?
                    }
                    Some(What::Refuse(code)) => Frame::answer(code),
                    Some(What::Pretend) => Frame::answer(0),
                    Some(What::Ignore) => return None,
                    Some(What::LoseResponse) => return serve().and(None),
                    Some(What::HangUp) => {
                        let _ = output.lock().unwrap().shutdown(Shutdown::Both);
                        return None;
                    }
                };
                match fault {
                    Some(What::Spoil(spoil)) => spoil(&mut answer.body),
                    Some(What::Skip(more)) => {
                        let next: i64 = answer.fields["nextBeginOffset"].parse().unwrap();
                        let next = (next + more).to_string();
                        answer.fields.insert("nextBeginOffset".to_owned(), next);
                    }
                    Some(What::Block) => shared.wait_until_unblocked(),
                    _ => {}
                }
                if holds {
                    let late = |state: &mut State| state.late == Some(request.code) && !state.ended;
                    drop(shared.changed.wait_while(shared.lock(), late).unwrap());
                }
                drop(in_flight);
                (!request.one_way)
                    .then(|| shared.respond(name, &request, &answer, &output, &unsent))
            };
            // Neither a long poll nor a forwarded request blocks the connection.
            if (holds || is_slow || target.is_some()) && !blocks {
                thread::spawn(answer);
            } else {
                answer();
            }
        }
        self.gone(name, id);
    }

    fn wait_until_unblocked(&self) {
        let blocks = |state: &mut State| !state.is_unblocked && !state.ended;
        drop(self.changed.wait_while(self.lock(), blocks).unwrap());
    }

    fn wait_while_it_hangs(&self, name: &str) {
        let hangs = |state: &mut State| {
            state.brokers.get(name).is_some_and(|broker| broker.hangs && broker.up)
        };
        drop(self.changed.wait_while(self.lock(), hangs).unwrap());
    }

    /// Records a request, and returns the fault to inject into it, if any.
    fn note(&self, name: &str, request: &Frame) -> Option<What> {
        let mut state = self.lock();
        state.seen.push((name.to_owned(), request.code, request.fields.clone()));
        let trap = state.trap.as_mut();
        if let Some(what) = trap.and_then(|trap| trap(name, request.code, &request.fields)) {
            return Some(what);
        }
        let queue = request.fields.get("queueId").and_then(|id| id.parse().ok());
        let hit = state.faults.iter_mut().find(|fault| {
            fault.broker == name
                && fault.code == request.code
                && fault.times > 0
                && (fault.queue.is_none() || fault.queue == queue)
        })?;
        hit.times -= 1;
        Some(hit.what.clone())
    }

    /// Removes a closed connection and its members.
    fn gone(&self, name: &str, id: u64) {
        let mut state = self.lock();
        let Some(broker) = state.brokers.get_mut(name) else { return };
        broker.connections.remove(&id);
        if broker.lists_dead {
            return;
        }
        for group in broker.members.keys().cloned().collect::<Vec<_>>() {
            if broker.members.get_mut(&group).unwrap().remove(&id).is_some() {
                broker.handle_leave(&group);
            }
        }
    }
}

impl Broker {
    /// Handles a member's leave. A group's subscriptions go with its last member.
    fn handle_leave(&mut self, group: &str) {
        if self.members.get(group).is_none_or(BTreeMap::is_empty) {
            self.subscriptions.remove(group);
        }
        self.notify(group);
    }

    /// Notifies the members of a group that its membership has changed.
    pub fn notify(&self, group: &str) {
        if self.is_quiet {
            return;
        }
        let notification = Frame::request(40).with("consumerGroup", group);
        for connection in self.members.get(group).into_iter().flat_map(BTreeMap::keys) {
            if let Some(output) = self.connections.get(connection) {
                notification.write(0, 2, output);
            }
        }
    }

    /// Sends a request from the broker to the members of a group.
    pub fn tell(&self, group: &str, request: &Frame) {
        for connection in self.members.get(group).into_iter().flat_map(BTreeMap::keys) {
            if let Some(output) = self.connections.get(connection) {
                request.write(7, 0, output);
            }
        }
    }
}

/// Counts a pull in [`State::pulls_in_flight_max`] until it is dropped.
struct PullInFlight(Arc<Shared>);

impl PullInFlight {
    fn new(shared: &Arc<Shared>) -> Self {
        let mut state = shared.lock();
        state.pulls_in_flight += 1;
        state.pulls_in_flight_max = state.pulls_in_flight_max.max(state.pulls_in_flight);
        Self(Arc::clone(shared))
    }
}

impl Drop for PullInFlight {
    fn drop(&mut self) {
        self.0.lock().pulls_in_flight -= 1;
    }
}

/// Returns whether the request is a long poll.
fn holds(code: i32, fields: &HashMap<String, String>) -> bool {
    code == 11 && fields["sysFlag"].parse::<i32>().unwrap() & 2 != 0
}
