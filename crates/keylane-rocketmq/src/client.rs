//! A client for name servers and brokers. It has non-blocking calls for the source, and blocking
//! calls for all other users.
//!
//! Calls to an address share one connection, except those in [`pool`], and responses arrive in any
//! order. There is no global state: a client's connections and threads end with it.

use std::collections::HashMap;
use std::convert::Infallible;
use std::fmt;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use crossbeam_channel::Receiver;
use parking_lot::Mutex;

use crate::wire::Frame;
use crate::wire::reply::{self, Failure};
use crate::wire::request::{self, Request};
use crate::{Access, Error};

mod calls;
mod compaction;
mod denials;
mod exclusive;
mod frames;
mod link;
mod pool;
mod route;
mod routes;
mod send;
mod stream;
#[cfg(feature = "tls")]
mod tls;
mod topics;
mod transfers;
mod waiting;

use calls::Call;
pub(crate) use calls::{Reply, Timeout};
use compaction::KeylessTopics;
use denials::{DenialKey, Denials};
use link::{Link, ThreadGuard};
pub(crate) use link::{LinkListener, Responder};
use pool::{Pool, Reservation, Slot};
pub use route::Route;
use routes::Routes;
pub(crate) use send::PRODUCER_GROUP;
pub use send::{Durability, Receipt, Sent};
use stream::Security;
pub(crate) use transfers::Transfers;
pub(crate) use waiting::ROUTE_AGE_MAX;

/// A RocketMQ client for creating topics, sending messages and managing offsets.
///
/// Every call connects if necessary, and blocks until its response or the timeout. Clones share
/// connections, which close when the last clone is dropped.
///
/// ```no_run
/// use keylane_rocketmq::{Client, Outgoing};
///
/// let client = Client::new(["127.0.0.1:9876"])?;
/// let route = client.ensure_topic("orders", 4)?;
/// let sent = client.send(route.writable()[0], &Outgoing::new("withdraw 5").key("account-9"))?;
/// println!("stored at {}", sent.offset);
/// # Ok::<(), keylane_rocketmq::Error>(())
/// ```
#[derive(Clone)]
pub struct Client(Arc<Inner>);

/// A weak handle to a client. The callbacks of long polls hold it, so that they do not keep a
/// dropped client's connections open.
pub(crate) struct WeakClient(Weak<Inner>);

impl WeakClient {
    pub(crate) fn call_on(
        &self,
        connection: Connection,
        address: &str,
        request: Request,
        timeout: Timeout,
        reply: Reply,
    ) {
        // If the client is gone, `reply` is dropped, which reports that the client is closed.
        if let Some(client) = self.upgrade() {
            client.call_on(connection, address, request, timeout, reply);
        }
    }

    /// Returns whether requests wait for an exclusive connection, because the server limits them.
    pub(crate) fn lacks_connections(&self, address: &str) -> bool {
        self.upgrade().is_some_and(|client| client.0.pool.lock().has_waiting(address))
    }

    pub(crate) fn exclusive_requests(&self, address: &str) -> usize {
        self.upgrade().map_or(0, |client| client.exclusive_requests(address))
    }

    fn upgrade(&self) -> Option<Client> {
        self.0.upgrade().map(Client)
    }
}

/// Which connection to an address carries a request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Connection {
    /// The main connection, on which a member is registered.
    Shared,
    /// A connection that carries no other request until the response has arrived: see [`pool`].
    Exclusive,
    /// A connection for long polls, and for other pulls that should not wait behind a backlog. All
    /// its polls can return large messages at once, which must not delay the renewal of locks.
    Live,
    /// A connection for the pulls of backlogs.
    Bulk,
}

struct Inner {
    name_servers: Vec<String>,
    /// The index of the name server that last returned a route. It is tried first.
    preferred: AtomicUsize,
    timeout: Duration,
    access: Arc<Access>,
    security: Security,
    denials: Arc<Denials>,
    listen: Arc<dyn LinkListener>,
    /// The shared link to each address. `None` once the client is closed.
    links: Mutex<Option<HashMap<String, Slot<Link>>>>,
    pool: Mutex<Pool<Link, exclusive::Waiting>>,
    /// At most one link to each address, for [`Connection::Bulk`].
    bulk: Mutex<Pool<Link, Infallible>>,
    /// The same for [`Connection::Live`].
    live: Mutex<Pool<Link, Infallible>>,
    /// The cached routes. This mutex is locked before `links` and the pools.
    routes: Mutex<Routes>,
    keyless_topics: KeylessTopics,
    is_proxied: AtomicBool,
    alive: Mutex<Option<ThreadGuard>>,
    threads: Receiver<()>,
}

/// A listener that ignores brokers' requests and disconnects.
pub(crate) struct NoopListener;

impl LinkListener for NoopListener {
    fn request(&self, _: &str, _: &Frame, _: Responder) -> bool {
        false
    }
    fn disconnected(&self, _: &str, _: &Error, _: bool) {}
}

impl Client {
    /// How long a call waits for its response, by default: 5 seconds.
    pub const TIMEOUT: Duration = Duration::from_secs(5);

    /// Creates a client for these name servers (`host:port`, or several separated by `;`). It
    /// connects lazily.
    ///
    /// # Errors
    ///
    /// There is no name server, or one is not `host:port`.
    pub fn new<S: Into<String>>(name_servers: impl IntoIterator<Item = S>) -> Result<Self, Error> {
        Self::with_access(name_servers, Access::new())
    }

    /// Like [`new`](Self::new), with credentials or TLS.
    ///
    /// # Errors
    ///
    /// Fails like [`new`](Self::new), or if the keys or certificates cannot be used.
    pub fn with_access<S: Into<String>>(
        name_servers: impl IntoIterator<Item = S>,
        access: Access,
    ) -> Result<Self, Error> {
        let name_servers = name_servers.into_iter().map(Into::into).collect();
        Self::open(name_servers, access, Self::TIMEOUT, Arc::new(NoopListener))
    }

    pub(crate) fn open(
        name_servers: Vec<String>,
        access: Access,
        timeout: Duration,
        listen: Arc<dyn LinkListener>,
    ) -> Result<Self, Error> {
        let name_servers = parse_name_servers(&name_servers)?;
        access.start(timeout)?;
        let security = Security::new(&access)?;
        Ok(Self::with_parts(name_servers, Arc::new(access), security, timeout, listen))
    }

    /// Returns a client with the same settings, and with connections and routes of its own.
    pub(crate) fn sibling(&self) -> Self {
        let Inner { name_servers, access, security, timeout, .. } = &*self.0;
        let listen = Arc::new(NoopListener);
        Self::with_parts(
            name_servers.clone(),
            Arc::clone(access),
            security.clone(),
            *timeout,
            listen,
        )
    }

    pub(crate) fn timeout(&self) -> Duration {
        self.0.timeout
    }

    fn with_parts(
        name_servers: Vec<String>,
        access: Arc<Access>,
        security: Security,
        timeout: Duration,
        listen: Arc<dyn LinkListener>,
    ) -> Self {
        let (alive, threads) = ThreadGuard::new();
        Self(Arc::new(Inner {
            name_servers,
            preferred: AtomicUsize::new(0),
            timeout,
            access,
            security,
            denials: Arc::default(),
            listen,
            links: Mutex::new(Some(HashMap::new())),
            pool: Mutex::new(Pool::new()),
            bulk: Mutex::new(Pool::new()),
            live: Mutex::new(Pool::new()),
            routes: Mutex::default(),
            keyless_topics: KeylessTopics::default(),
            is_proxied: AtomicBool::new(false),
            alive: Mutex::new(Some(alive)),
            threads,
        }))
    }

    /// Sends a request to an address without blocking. `reply` runs on one of the connection's
    /// threads.
    fn call_on(
        &self,
        connection: Connection,
        address: &str,
        request: Request,
        timeout: Timeout,
        reply: Reply,
    ) {
        let (request, credentials) = match self.0.access.sign(request) {
            Ok(signed) => signed,
            Err(error) => return reply.complete(Err(error)),
        };
        let asked = DenialKey::new(address, &request).signed_with(credentials);
        if let Some(error) = self.0.denials.cached(&asked, Instant::now()) {
            return reply.complete(Err(self.0.access.handle_denial(error, credentials)));
        }
        let denials = Arc::clone(&self.0.denials);
        let access = Arc::clone(&self.0.access);
        let check = move |answer| {
            denials
                .check_response(asked, answer, Instant::now())
                .map_err(|error| access.handle_denial(error, credentials))
        };
        let reply = Reply::new(move |answer| reply.complete(answer.and_then(check)));
        let call = Call::new(Instant::now(), timeout, reply);
        // Ignore disconnects of extra links: servers close idle connections, and that does not
        // affect the membership.
        let open = || self.open_link(address, Arc::new(NoopListener));
        let link = match connection {
            Connection::Shared => self.link(address),
            Connection::Exclusive => return self.call_exclusively(address, request, call),
            Connection::Live => self.0.live.lock().share(address, Instant::now(), open),
            Connection::Bulk => self.0.bulk.lock().share(address, Instant::now(), open),
        };
        let (link, reservation) = match link {
            Ok(found) => found,
            Err(error) => return call.reply.complete(Err(error)),
        };
        let release = |reply: Reply| {
            Reply::new(move |answer| {
                drop(reservation);
                reply.complete(answer);
            })
        };
        link.call(request, call.map_reply(release));
    }

    pub(crate) fn downgrade(&self) -> WeakClient {
        WeakClient(Arc::downgrade(&self.0))
    }

    /// Passes a buffered response to `reply` on a thread of the connection.
    pub(crate) fn replay(&self, address: &str, frame: Frame, reply: Reply) {
        match self.link(address) {
            Ok((link, _)) => link.replay(frame, reply),
            Err(error) => reply.complete(Err(error)),
        }
    }

    /// Sends a request on the shared connection with the default timeout. `read` decodes the
    /// response, and `report` receives the result.
    pub(crate) fn ask<T: 'static>(
        &self,
        address: &str,
        request: Request,
        read: fn(&Frame) -> Result<T, Failure>,
        report: impl FnOnce(Result<T, Error>) + Send + 'static,
    ) {
        self.ask_within(self.0.timeout, address, request, read, report);
    }

    /// Like [`ask`](Self::ask), with this timeout.
    pub(crate) fn ask_within<T: 'static>(
        &self,
        timeout: Duration,
        address: &str,
        request: Request,
        read: fn(&Frame) -> Result<T, Failure>,
        report: impl FnOnce(Result<T, Error>) + Send + 'static,
    ) {
        let reply = Reply::new(move |answer| {
            report(answer.and_then(|frame| read(&frame).map_err(Error::from)));
        });
        self.call_on(Connection::Shared, address, request, Timeout::fixed(timeout), reply);
    }

    /// Requests the topic's route from each name server in turn, until one knows the topic. Reports
    /// `None` if all name servers respond and none knows the topic.
    pub(crate) fn ask_route(
        &self,
        topic: &str,
        report: impl FnOnce(Result<Option<Route>, Error>) + Send + 'static,
    ) {
        let first = self.0.preferred.load(Ordering::Relaxed);
        self.ask_route_from(topic.to_owned(), first, 0, None, Box::new(report));
    }

    fn ask_route_from(
        &self,
        topic: String,
        first: usize,
        tried: usize,
        failure: Option<Error>,
        report: Box<dyn FnOnce(Result<Option<Route>, Error>) + Send>,
    ) {
        let servers = &self.0.name_servers;
        if tried == servers.len() {
            return report(failure.map_or(Ok(None), Err));
        }
        let index = (first + tried) % servers.len();
        let client = self.clone();
        let request = request::route(&topic);
        self.ask(&servers[index], request, reply::route, move |answer| match answer {
            Ok(Some(data)) => {
                client.0.preferred.store(index, Ordering::Relaxed);
                report(Ok(Some(Route::new(&topic, data))));
            }
            Ok(None) => client.ask_route_from(topic, first, tried + 1, failure, report),
            Err(error) => {
                let error = error.context(format_args!("route of topic {topic}"));
                client.ask_route_from(topic, first, tried + 1, Some(error), report);
            }
        });
    }

    /// Runs blocking calls on a new thread. [`close`](Self::close) also waits for that thread.
    pub(crate) fn spawn_blocking(
        &self,
        name: &str,
        run: impl FnOnce(&Self) + Send + 'static,
    ) -> Result<(), Error> {
        let alive = self.0.alive.lock().clone().ok_or_else(Error::closed)?;
        let client = self.clone();
        link::spawn(name.to_owned(), move || {
            run(&client);
            drop((client, alive));
        })
    }

    fn link(&self, address: &str) -> Result<(Arc<Link>, Reservation), Error> {
        let mut links = self.0.links.lock();
        let links = links.as_mut().ok_or_else(Error::closed)?;
        if let Some(slot) = links.get(address) {
            return Ok(slot.share());
        }
        let slot = Slot::new(self.open_link(address, Arc::clone(&self.0.listen))?, Instant::now());
        Ok(links.entry(address.to_owned()).or_insert(slot).share())
    }

    /// Returns whether the response to a long poll may be waiting behind others. Through a proxy,
    /// long polls use the shared connection.
    pub(crate) fn are_polls_congested(&self, address: &str, now: Instant) -> bool {
        if let Some(link) = self.0.live.lock().first(address) {
            return link.is_congested(now);
        }
        let links = self.0.links.lock();
        let shared = links.as_ref().and_then(|links| links.get(address));
        shared.is_some_and(|slot| slot.link().is_congested(now))
    }

    /// Makes each later blocking pull use an exclusive connection: see [`pool`].
    pub(crate) fn set_proxied(&self) {
        self.0.is_proxied.store(true, Ordering::Relaxed);
    }

    /// Sets the route for all requests of a topic. The caller keeps it current.
    pub(crate) fn adopt_route(&self, topic: &str, route: Arc<Route>) {
        self.0.routes.lock().adopt(topic, route);
        self.close_obsolete_links();
    }

    /// Closes idle links, and links to former masters. A link with requests in flight is closed
    /// after a later refresh of the routes.
    fn close_obsolete_links(&self) {
        let routes = self.0.routes.lock();
        let is_needed = |address: &String| {
            !routes.is_obsolete(address) || self.0.name_servers.contains(address)
        };
        if let Some(links) = &mut *self.0.links.lock() {
            links.retain(|address, slot| is_needed(address) || !slot.is_free());
        }
        self.0.pool.lock().close_idle(Instant::now(), is_needed);
        self.0.bulk.lock().close_idle(Instant::now(), is_needed);
        self.0.live.lock().close_idle(Instant::now(), is_needed);
    }

    fn open_link(&self, address: &str, listen: Arc<dyn LinkListener>) -> Result<Link, Error> {
        let alive = self.0.alive.lock().clone().ok_or_else(Error::closed)?;
        // Allow half of a call's timeout for connecting, and leave the rest for the response.
        let connect_timeout = self.0.timeout / 2;
        Link::new(address, connect_timeout, self.0.security.clone(), listen, alive)
    }

    /// Closes all connections, and waits until their threads have ended or `deadline` has passed.
    /// Calls in flight fail.
    pub(crate) fn close(&self, deadline: Instant) -> Result<(), Error> {
        *self.0.links.lock() = None;
        *self.0.alive.lock() = None;
        // Clear the pools last, when no further link can be opened.
        // Waiting requests fail as they are dropped, so the lock must be free by then.
        let pool = std::mem::replace(&mut *self.0.pool.lock(), Pool::new());
        drop(pool);
        *self.0.bulk.lock() = Pool::new();
        *self.0.live.lock() = Pool::new();
        match self.0.threads.recv_deadline(deadline) {
            Err(crossbeam_channel::RecvTimeoutError::Timeout) => {
                Err(Error::timeout("close: a thread is still connecting or writing; it ends later"))
            }
            _ => Ok(()),
        }
    }
}

impl fmt::Debug for Client {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Client").field("name_servers", &self.0.name_servers).finish_non_exhaustive()
    }
}

/// Splits lists in Java's form, `a:1;b:2`, and validates each address.
pub(crate) fn parse_name_servers(lists: &[String]) -> Result<Vec<String>, Error> {
    let entries = lists.iter().flat_map(|list| list.split(';')).map(str::trim);
    let name_servers: Vec<String> = entries.filter(|s| !s.is_empty()).map(Into::into).collect();
    if name_servers.is_empty() {
        return Err(Error::configuration("no name server: at least one host:port is needed"));
    }
    for server in &name_servers {
        if server.contains([',', ' ']) {
            let error = format!("name server {server:?}: separate addresses with \";\"");
            return Err(Error::configuration(error));
        }
        let port = server.rsplit_once(':').filter(|(host, _)| !host.is_empty());
        if port.and_then(|(_, port)| port.parse::<u16>().ok()).is_none_or(|port| port == 0) {
            let error =
                format!("name server {server:?} is not host:port, with a port of 1 to 65535");
            return Err(Error::configuration(error));
        }
    }
    Ok(name_servers)
}

/// Returns the current Unix time in milliseconds.
pub(crate) fn now_ms() -> i64 {
    let elapsed = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    i64::try_from(elapsed.as_millis()).unwrap_or(i64::MAX)
}
