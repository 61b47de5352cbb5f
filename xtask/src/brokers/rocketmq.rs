//! An Apache RocketMQ name server and broker for tests, on loopback, without Docker.
//!
//! The jars are fetched once with `mvn`. Everything is in one folder: jars, messages,
//! configuration, logs and process ids. [`down`] keeps the messages, so a following [`up`] is a
//! restart. Delete the folder to get an empty broker. [`up`] starts only the processes that are not
//! running, such as the broker after [`kill_broker`]. [`Access::Pair`] adds a second broker, and
//! [`Access::Proxy`] a proxy too.
//!
//! - `bindAddress` does not cover the replication port, the proxy, the controller or 4.9.7, so a
//!   Java agent replaces the wildcard address, and the sockets are checked after each start.
//!   `scanAvailableNameSrv=false` keeps the name server from connecting to the host's external
//!   address.
//! - With `timerWheelEnable=false`, the broker sometimes logs a null pointer from a scheduled
//!   clean-up.
//! - A broker takes over 10 s to exit on SIGTERM.

use std::fs;
use std::io::{Read, Write};
use std::net::{Ipv4Addr, SocketAddr, TcpStream};
use std::path::{Path, PathBuf};
use std::time::Duration;

use super::jvm::{Server, check_java, create_folder, read, write};
use super::ports::free_ports;
use super::remove;
use crate::brokers::{Access, RocketmqVersion};

mod jars;
mod secure;
mod sockets;

pub use jars::RocketmqJars;
pub use secure::Secure;
pub use sockets::check_loopback;

const NAME_SERVER: &str = "namesrv";
const BROKER: &str = "broker";
/// The name of the second broker behind a proxy. Having two brokers tests that several brokers can
/// share the proxy's address.
const SECOND_BROKER: &str = "broker-b";
const PROXY: &str = "proxy";
const PROXY_RETRIES: u32 = 2;
/// A topic that every broker of the cluster registers with the name server.
const CLUSTER: &str = "DefaultCluster";
/// The response code of a successful route request.
const FOUND: i64 = 0;

/// The addresses and processes of a running name server and broker.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Running {
    /// The name server's address.
    pub name_server: String,
    /// The name server's process id.
    pub name_server_pid: u32,
    /// The broker's process id.
    pub broker_pid: u32,
    /// The client settings, if the servers require TLS and authentication.
    pub secure: Option<Secure>,
    /// The proxy's address, if there is one.
    pub proxy: Option<String>,
}

/// Starts the name server and the broker in `dir`, unless they are running, and waits until a route
/// request succeeds.
///
/// # Errors
///
/// Returns a message that names the missing tool (Java or Maven), or the failure and its log file.
pub(super) fn up(dir: &Path, version: RocketmqVersion, access: Access) -> Result<Running, String> {
    if version == RocketmqVersion::Before5 && access.has_proxy() {
        return Err(format!("version {} has no proxy", version.name()));
    }
    if let Some(running) = status(dir)? {
        return Ok(running);
    }
    let folder = Folder(create_folder(dir)?);
    check_java()?;
    let jars = RocketmqJars::fetch(dir, version.name(), access.has_proxy())?;
    folder.configure(version, access)?;
    // Start the name server first: a broker that finds none retries only after half a minute.
    for process in folder.processes() {
        let mut started = folder.start(process, &jars);
        // On a busy machine, a proxy exits if its first request times out. Retry only the proxy,
        // while the other servers are warm.
        for _ in 0..PROXY_RETRIES {
            if process == PROXY && started.is_err() {
                started = folder.start(process, &jars);
            }
        }
        if let Err(error) = started.and_then(check_loopback) {
            down(dir)?;
            return Err(format!("RocketMQ's {process}: {error}"));
        }
    }
    status(dir)?.ok_or_else(|| format!("RocketMQ ended; its logs are in {}", dir.display()))
}

/// Stops the servers in `dir` by the process ids that [`up`] has recorded. Does nothing if none
/// runs.
///
/// # Errors
///
/// A process could not be stopped.
pub(super) fn down(dir: &Path) -> Result<(), String> {
    let folder = Folder(dir.to_owned());
    // Only brokers have data to flush.
    let signals =
        [(PROXY, "-KILL"), (SECOND_BROKER, "-TERM"), (BROKER, "-TERM"), (NAME_SERVER, "-KILL")];
    signals.into_iter().try_for_each(|(process, signal)| folder.server(process).stop(signal))
}

/// Kills every process of `dir`. That is faster than [`down`], and may lose data.
///
/// # Errors
///
/// A process could not be stopped.
pub(super) fn kill(dir: &Path) -> Result<(), String> {
    let folder = Folder(dir.to_owned());
    folder.processes().try_for_each(|process| folder.server(process).stop("-KILL"))
}

/// Deletes the data of the stopped broker in `dir`. Also discards its port numbers, because other
/// servers may take those ports meanwhile.
///
/// # Errors
///
/// A file could not be removed.
pub(super) fn empty(dir: &Path) -> Result<(), String> {
    for process in [BROKER, SECOND_BROKER, PROXY] {
        let file = jars::configuration(dir, process);
        if file.exists() {
            fs::remove_file(&file)
                .map_err(|error| format!("remove {}: {error}", file.display()))?;
        }
    }
    remove(&dir.join("store")).and_then(|()| remove(&dir.join("store-b")))
}

/// Kills the broker of `dir` as a crash would. [`up`] starts it again.
///
/// # Errors
///
/// The process could not be stopped.
pub(super) fn kill_broker(dir: &Path) -> Result<(), String> {
    Folder(dir.to_owned()).server(BROKER).stop("-KILL")
}

/// Returns the name server and the broker that run in `dir`, if both do.
///
/// # Errors
///
/// The folder's process id files or configuration are invalid.
pub(super) fn status(dir: &Path) -> Result<Option<Running>, String> {
    let folder = Folder(dir.to_owned());
    let pid = |process| folder.server(process).pid();
    let (Some(name_server_pid), Some(broker_pid)) = (pid(NAME_SERVER)?, pid(BROKER)?) else {
        return Ok(None);
    };
    let address = |process| folder.port(process).map(|port| format!("127.0.0.1:{port}"));
    for process in folder.processes().skip(2) {
        if pid(process)?.is_none() {
            return Ok(None);
        }
    }
    let proxy = folder.has_proxy().then(|| address(PROXY)).transpose()?;
    let (name_server, secure) = (address(NAME_SERVER)?, secure::found(dir));
    Ok(Some(Running { name_server, name_server_pid, broker_pid, secure, proxy }))
}

/// The gRPC address of a local proxy, given its remoting address: the next port.
pub fn grpc_address(proxy: &str) -> Option<String> {
    let (host, port) = proxy.rsplit_once(':')?;
    Some(format!("{host}:{}", port.parse::<u16>().ok()?.checked_add(1)?))
}

/// The folder with the servers' jars, configuration, data and logs.
struct Folder(PathBuf);

impl Folder {
    fn server(&self, process: &str) -> Server {
        Server::new(&self.0, process, jars::class(process))
    }

    fn configuration(&self, process: &str) -> PathBuf {
        jars::configuration(&self.0, process)
    }

    fn has_proxy(&self) -> bool {
        self.configuration(PROXY).exists()
    }

    /// Returns the names of the servers, in the order in which they must start.
    fn processes(&self) -> impl Iterator<Item = &'static str> {
        let more = [SECOND_BROKER, PROXY].map(|it| self.configuration(it).exists().then_some(it));
        [NAME_SERVER, BROKER].into_iter().chain(more.into_iter().flatten())
    }

    /// Writes the configuration. Ports are chosen once, so a restarted broker has its old address.
    fn configure(&self, version: RocketmqVersion, access: Access) -> Result<(), String> {
        let broker = self.configuration(BROKER);
        // A folder from an earlier version gets the current settings.
        let (namesrv, ports) = match broker.exists() {
            true => (self.port(NAME_SERVER)?, self.port(BROKER)?.saturating_sub(2)),
            false => (free_ports::<1>()?[0], free_ports::<4>()?[0]),
        };
        let fill = |text: &str| {
            text.replace("{home}", &self.0.display().to_string())
                .replace("{namesrv}", &namesrv.to_string())
                .replace("{broker}", &(ports + 2).to_string())
                .replace("{ha}", &(ports + 3).to_string())
        };
        write(&self.configuration(NAME_SERVER), &fill(RocketmqJars::NAMESRV))?;
        // Of two lines with the same key, the later one applies.
        let settings = RocketmqJars::BROKER.to_owned();
        if access.has_proxy() || self.has_proxy() {
            let ports = self.port(PROXY).or_else(|_| free_ports().map(|[first, _]| first))?;
            let text = fill(RocketmqJars::PROXY).replace("{proxy}", &ports.to_string());
            write(&self.configuration(PROXY), &text.replace("{grpc}", &(ports + 1).to_string()))?;
        }
        if access == Access::Pair || self.has_proxy() {
            let port =
                self.port(SECOND_BROKER).or_else(|_| free_ports().map(|[_, _, at, _]| at))?;
            let text = settings
                .replace("broker-a", SECOND_BROKER)
                .replace("/store", "/store-b")
                .replace("{broker}", &port.to_string())
                .replace("{ha}", &(port + 1).to_string());
            write(&self.configuration(SECOND_BROKER), &fill(&text))?;
        }
        if version == RocketmqVersion::Before5 {
            let conf = create_folder(&self.0.join("conf"))?;
            for process in [NAME_SERVER, BROKER] {
                write(&conf.join(format!("logback_{process}.xml")), RocketmqJars::LOGBACK)?;
            }
        }
        let secure = access == Access::Secure || secure::found(&self.0).is_some();
        let more = if secure { secure::configure(&self.0, version)? } else { "" };
        write(&broker, &format!("{}{more}", fill(&settings)))
    }

    /// Starts a process unless it is running, and waits until it is ready.
    fn start(&self, process: &str, jars: &RocketmqJars) -> Result<u32, String> {
        let (server, is_secure) = (self.server(process), secure::found(&self.0).is_some());
        if server.pid()?.is_none() {
            let heap = match process {
                NAME_SERVER => 128,
                PROXY => 256,
                _ => 768,
            };
            let mut options = vec![format!("-Xmx{heap}m"), "-XX:MaxDirectMemorySize=512m".into()];
            options.extend(secure::java_options(&self.0).into_iter().filter(|_| is_secure));
            let _ = fs::remove_file(server.log());
            server.spawn(&mut jars.command(&self.0, process, &options))?;
        }
        let port = self.port(NAME_SERVER)?;
        server.wait_until(|| match process {
            // This program has no TLS client, so check the log instead.
            _ if is_secure || process == PROXY => {
                read(&server.log()).is_ok_and(|log| RocketmqJars::has_booted(&log))
            }
            NAME_SERVER => route_code(port, CLUSTER).is_some(),
            BROKER => route_code(port, CLUSTER) == Some(FOUND),
            // A registered broker has a topic of its own name.
            _ => route_code(port, process) == Some(FOUND),
        })
    }

    fn port(&self, process: &str) -> Result<u16, String> {
        let path = self.configuration(process);
        port_of(&read(&path)?).ok_or_else(|| format!("{} names no port", path.display()))
    }
}

/// Returns the listening port in a generated configuration.
fn port_of(configuration: &str) -> Option<u16> {
    let of = |line: &str| {
        let value =
            line.strip_prefix("listenPort=").or(line.strip_prefix("  \"remotingListenPort\":"));
        value?.trim().trim_end_matches(',').parse().ok()
    };
    configuration.lines().find_map(of)
}

/// Requests a topic's route from the name server. Returns the response code, or `None` without a
/// response.
fn route_code(port: u16, topic: &str) -> Option<i64> {
    let ask = || -> std::io::Result<Option<i64>> {
        let address = SocketAddr::from((Ipv4Addr::LOCALHOST, port));
        let mut stream = TcpStream::connect_timeout(&address, Duration::from_secs(1))?;
        stream.set_read_timeout(Some(Duration::from_secs(2)))?;
        stream.write_all(&route_request(topic))?;
        let mut head = [0; 8];
        stream.read_exact(&mut head)?;
        let header = u32::from_be_bytes([0, head[5], head[6], head[7]]);
        let mut text = vec![0; header as usize];
        stream.read_exact(&mut text)?;
        let answer: serde_json::Value = serde_json::from_slice(&text)?;
        Ok(answer["code"].as_i64())
    };
    ask().unwrap_or(None)
}

/// Encodes a route request (code 105): the frame's length, the header's length, and a JSON header.
fn route_request(topic: &str) -> Vec<u8> {
    let header = serde_json::json!({
        "code": 105, "flag": 0, "language": "JAVA", "opaque": 1, "version": 479,
        "serializeTypeCurrentRPC": "JSON", "extFields": {"topic": topic},
    });
    let header = header.to_string().into_bytes();
    let length = u32::try_from(header.len()).unwrap_or(0);
    [&(length + 4).to_be_bytes()[..], &length.to_be_bytes()[..], &header[..]].concat()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ports_are_read_back_from_the_configuration() {
        let text = RocketmqJars::BROKER.replace("{broker}", "12345");
        assert_eq!(port_of(&text), Some(12_345));
        assert_eq!(port_of(&RocketmqJars::NAMESRV.replace("{namesrv}", "12346")), Some(12_346));
        assert_eq!(port_of(&RocketmqJars::PROXY.replace("{proxy}", "12347")), Some(12_347));
        assert_eq!(port_of("haListenPort=1"), None);
    }

    #[test]
    fn an_empty_folder_has_no_broker_and_needs_no_stop() {
        let dir = tempfile::tempdir().unwrap();
        assert_eq!(status(dir.path()), Ok(None));
        assert_eq!(down(dir.path()), Ok(()));
        assert_eq!(kill_broker(dir.path()), Ok(()));
    }

    #[test]
    fn a_request_is_framed_as_brokers_want_it() {
        let frame = route_request("t");
        let total = u32::from_be_bytes(frame[..4].try_into().unwrap()) as usize;
        let header = u32::from_be_bytes(frame[4..8].try_into().unwrap()) as usize;
        assert_eq!((total, header), (frame.len() - 4, frame.len() - 8));
        let header: serde_json::Value = serde_json::from_slice(&frame[8..]).unwrap();
        assert_eq!(header["extFields"]["topic"], "t");
    }
}
