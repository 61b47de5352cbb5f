//! An Apache RocketMQ name server and broker for tests, on loopback, without Docker.
//!
//! The jars come from the Maven registry through the ordinary `mvn` client, once. Everything lives
//! in one folder (jars, messages, configuration, logs, process ids). [`down`] keeps the messages, so
//! that [`up`] after it is a restart; for an empty broker delete the folder. [`up`] starts what does
//! not run: after [`kill_broker`] the broker alone. [`Access::Proxy`] adds a second broker and a proxy.
//!
//! - `bindAddress` does not cover the replication port, the proxy, the controller or 4.9.7, so a Java
//!   agent replaces the wildcard address, and the sockets are checked after each start.
//!   `scanAvailableNameSrv=false` keeps the name server from connecting to the host's external address.
//! - With `timerWheelEnable=false`, the broker sometimes logs a null pointer from a scheduled clean-up.
//! - A broker takes over 10 s to exit on SIGTERM.

use std::fs;
use std::io::{Read, Write};
use std::net::{Ipv4Addr, SocketAddr, TcpStream};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::thread;
use std::time::{Duration, Instant};

use super::ports::free_ports;
use super::{maven, remove};
use crate::brokers::{Access, RocketmqVersion};

mod secure;
mod sockets;

pub use secure::Secure;

const POM: &str = include_str!("rocketmq/pom.xml");
const NAMESRV_PROPERTIES: &str = include_str!("rocketmq/namesrv.properties");
const BROKER_PROPERTIES: &str = include_str!("rocketmq/broker.properties");
const PROXY_CONFIGURATION: &str = include_str!("rocketmq/proxy.json");
/// What it takes besides, as the pom names it.
const PROXY_JARS: &str = include_str!("rocketmq/proxy.xml");
/// What versions before 5.0 want besides: to run on Java 17, and a configuration of their logs.
const JAVA_BEFORE_5: &str = include_str!("rocketmq/java-before-5.options");
const LOGBACK: &str = include_str!("rocketmq/logback.xml");
/// The agent that restricts every server to loopback.
const LOOPBACK: &str = include_str!("rocketmq/Loopback.java");
/// What the agent needs, and a connect timeout for busy machines. TLS is off unless a later option
/// enables it, because generating keys is slow.
const JAVA_OPTIONS: &str = include_str!("rocketmq/java.options");
/// A topic that every broker of the cluster has, and says so when it registers.
const CLUSTER: &str = "DefaultCluster";
/// The answer that comes with a route.
const FOUND: i64 = 0;
const START_TIMEOUT: Duration = Duration::from_secs(300);
const STOP_TIMEOUT: Duration = Duration::from_secs(30);
const LOOK_AGAIN: Duration = Duration::from_millis(100);

/// A name server and a broker that run.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Running {
    /// What a client takes as its name server.
    pub name_server: String,
    /// The name server's process.
    pub name_server_pid: u32,
    /// The broker's process.
    pub broker_pid: u32,
    /// Where clients have to say who they are, through TLS.
    pub secure: Option<Secure>,
    /// Where the proxy answers, if there is one.
    pub proxy: Option<String>,
}

/// Starts the name server and the broker in `dir`, or finds those that run there, and waits until a
/// route answers.
///
/// # Errors
///
/// A sentence: what is missing (Java, Maven), or what failed and where its log lies.
pub(super) fn up(dir: &Path, version: RocketmqVersion, access: Access) -> Result<Running, String> {
    if let Some(running) = status(dir)? {
        return Ok(running);
    }
    fs::create_dir_all(dir).map_err(|e| format!("create {}: {e}", dir.display()))?;
    let folder = Folder(fs::canonicalize(dir).map_err(|e| format!("{}: {e}", dir.display()))?);
    check_java()?;
    folder.fetch_jars(version, access)?;
    folder.build_agent()?;
    folder.configure(version, access)?;
    for process in folder.processes() {
        if folder.pid(process)?.is_none() {
            folder.start(process, version)?;
        }
        // A broker that finds no name server tries again only after half a minute.
        folder.wait_for(process)?;
        if let Some(Err(error)) = folder.pid(process)?.map(sockets::check_loopback) {
            down(dir)?;
            return Err(format!("RocketMQ's {}: {error}", process.name));
        }
    }
    status(dir)?.ok_or_else(|| format!("RocketMQ ended; its logs are in {}", dir.display()))
}

/// Stops the broker and the name server of `dir`, by the process ids that [`up`] has noted. Does
/// nothing where none runs.
///
/// # Errors
///
/// A process could not be stopped.
pub(super) fn down(dir: &Path) -> Result<(), String> {
    let folder = Folder(dir.to_owned());
    // Only brokers have data to flush.
    let signals =
        [(PROXY, "-KILL"), (SECOND_BROKER, "-TERM"), (BROKER, "-TERM"), (NAME_SERVER, "-KILL")];
    signals.into_iter().try_for_each(|(process, signal)| folder.stop(process, signal))
}

/// Kills every process of `dir`. That is faster than [`down`], and may lose data.
///
/// # Errors
///
/// A process could not be stopped.
pub(super) fn kill(dir: &Path) -> Result<(), String> {
    let folder = Folder(dir.to_owned());
    folder.processes().try_for_each(|process| folder.stop(process, "-KILL"))
}

/// Throws away what the stopped broker of `dir` stored.
///
/// # Errors
///
/// It could not be removed.
pub(super) fn empty(dir: &Path) -> Result<(), String> {
    remove(&dir.join("store")).and_then(|()| remove(&dir.join("store-b")))
}

/// Kills the broker of `dir` as a crash would. [`up`] starts it again.
///
/// # Errors
///
/// The process could not be stopped.
pub(super) fn kill_broker(dir: &Path) -> Result<(), String> {
    Folder(dir.to_owned()).stop(BROKER, "-KILL")
}

/// The name server and the broker that run in `dir`, if both do.
///
/// # Errors
///
/// The folder holds something that is not ours.
pub(super) fn status(dir: &Path) -> Result<Option<Running>, String> {
    let folder = Folder(dir.to_owned());
    let (Some(name_server_pid), Some(broker_pid)) = (folder.pid(NAME_SERVER)?, folder.pid(BROKER)?)
    else {
        return Ok(None);
    };
    let address = |process| folder.port(process).map(|port| format!("127.0.0.1:{port}"));
    let proxy = match folder.pid(PROXY)? {
        Some(_) if folder.pid(SECOND_BROKER)?.is_some() => Some(address(PROXY)?),
        _ if folder.has_proxy() => return Ok(None),
        _ => None,
    };
    let (name_server, secure) = (address(NAME_SERVER)?, secure::found(dir));
    Ok(Some(Running { name_server, name_server_pid, broker_pid, secure, proxy }))
}

/// One of the processes.
#[derive(Debug, Clone, Copy)]
struct Process {
    name: &'static str,
    class: &'static str,
    heap: &'static str,
    /// The option that its configuration follows, and how that file's name ends.
    configuration: (&'static str, &'static str),
    /// What it writes when it is ready.
    booted: &'static str,
}

const NAME_SERVER: Process = Process {
    name: "namesrv",
    class: "org.apache.rocketmq.namesrv.NamesrvStartup",
    heap: "-Xmx128m",
    configuration: ("-c", "properties"),
    booted: "boot success",
};
const BROKER: Process = Process {
    name: "broker",
    class: "org.apache.rocketmq.broker.BrokerStartup",
    heap: "-Xmx768m",
    ..NAME_SERVER
};
/// A proxy gives all brokers one address, which matters only if there are several.
const SECOND_BROKER: Process = Process { name: "broker-b", ..BROKER };
const PROXY: Process = Process {
    name: "proxy",
    class: "org.apache.rocketmq.proxy.ProxyStartup",
    heap: "-Xmx256m",
    configuration: ("-pc", "json"),
    booted: "startup successfully",
};

/// The folder that everything lives in.
struct Folder(PathBuf);

impl Folder {
    fn file(&self, process: Process, ending: &str) -> PathBuf {
        self.0.join(format!("{}.{ending}", process.name))
    }

    fn configuration(&self, process: Process) -> PathBuf {
        self.file(process, process.configuration.1)
    }

    fn has_proxy(&self) -> bool {
        self.configuration(PROXY).exists()
    }

    /// In the order in which they need each other.
    fn processes(&self) -> impl Iterator<Item = Process> {
        let more = self.has_proxy().then_some([SECOND_BROKER, PROXY]);
        [NAME_SERVER, BROKER].into_iter().chain(more.into_iter().flatten())
    }

    fn fetch_jars(&self, version: RocketmqVersion, access: Access) -> Result<(), String> {
        let proxy = if access == Access::Proxy { PROXY_JARS } else { "" };
        let wanted_pom = POM.replace("{version}", version.name()).replace("<!--{proxy}-->", proxy);
        let (lib, pom) = (self.0.join("lib"), self.0.join("pom.xml"));
        // The pom is written last: it says which jars are there, and that all of them are.
        if fs::read_to_string(&pom).is_ok_and(|known| known == wanted_pom) {
            return Ok(());
        }
        let _ = fs::remove_dir_all(&lib);
        let wanted = self.0.join("wanted.xml");
        write(&wanted, &wanted_pom)?;
        maven::copy_dependencies(&wanted, &lib, "RocketMQ's")?;
        fs::rename(&wanted, &pom).map_err(|e| format!("rename {}: {e}", wanted.display()))
    }

    fn build_agent(&self) -> Result<(), String> {
        let (source, jar) = (self.0.join("Loopback.java"), self.0.join("loopback.jar"));
        if jar.exists() && fs::read_to_string(&source).is_ok_and(|known| known == LOOPBACK) {
            return Ok(());
        }
        let _ = fs::remove_file(&jar);
        write(&source, LOOPBACK)?;
        let mut java = Command::new("java");
        java.arg("-XX:TieredStopAtLevel=1").arg(source).arg(jar);
        run(&mut java, "build the agent that restricts RocketMQ to loopback; it needs a JDK")
    }

    /// Ports are chosen once and kept: a restarted broker is where its clients look for it.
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
        write(&self.configuration(NAME_SERVER), &fill(NAMESRV_PROPERTIES))?;
        if access == Access::Proxy || self.has_proxy() {
            let ports = self.port(PROXY).or_else(|_| free_ports().map(|[first, _]| first))?;
            let text = fill(PROXY_CONFIGURATION).replace("{proxy}", &ports.to_string());
            write(&self.configuration(PROXY), &text.replace("{grpc}", &(ports + 1).to_string()))?;
            let port =
                self.port(SECOND_BROKER).or_else(|_| free_ports().map(|[_, _, at, _]| at))?;
            let text = BROKER_PROPERTIES
                .replace("broker-a", SECOND_BROKER.name)
                .replace("/store", "/store-b")
                .replace("{broker}", &port.to_string())
                .replace("{ha}", &(port + 1).to_string());
            write(&self.configuration(SECOND_BROKER), &fill(&text))?;
        }
        if version == RocketmqVersion::Before5 {
            let conf = self.0.join("conf");
            fs::create_dir_all(&conf).map_err(|e| format!("create {}: {e}", conf.display()))?;
            for process in [NAME_SERVER, BROKER] {
                write(&conf.join(format!("logback_{}.xml", process.name)), LOGBACK)?;
            }
        }
        let secure = access == Access::Secure || secure::found(&self.0).is_some();
        let more = if secure { secure::configure(&self.0, version)? } else { "" };
        write(&broker, &format!("{}{more}", fill(BROKER_PROPERTIES)))
    }

    fn start(&self, process: Process, version: RocketmqVersion) -> Result<(), String> {
        let path = self.file(process, "log");
        let log = fs::File::create(&path).map_err(|e| format!("create {}: {e}", path.display()))?;
        let errors = log.try_clone().map_err(|e| format!("share the log: {e}"))?;
        let home = self.0.display();
        let mut java = Command::new("java");
        java.args(["-Xms64m", process.heap, "-XX:MaxDirectMemorySize=512m"]);
        java.args(JAVA_OPTIONS.lines()).arg(format!("-javaagent:{home}/loopback.jar"));
        // Without these it writes into the user's own folder.
        java.arg(format!("-Duser.home={home}")).arg(format!("-Drocketmq.home.dir={home}"));
        if version == RocketmqVersion::Before5 {
            java.args(JAVA_BEFORE_5.lines());
        }
        if secure::found(&self.0).is_some() {
            java.args(secure::java_options(&self.0));
        }
        java.arg("-cp").arg(self.0.join("lib").join("*"));
        java.arg(process.class).arg(process.configuration.0).arg(self.configuration(process));
        java.current_dir(&self.0).stdin(Stdio::null()).stdout(log).stderr(errors);
        // A group of its own: an interrupt at the terminal does not reach it.
        let child = java.process_group(0).spawn().map_err(|e| format!("start java: {e}"))?;
        write(&self.file(process, "pid"), &child.id().to_string())
    }

    /// Waits until the name server answers, or knows the broker.
    fn wait_for(&self, process: Process) -> Result<(), String> {
        let port = self.port(NAME_SERVER)?;
        let deadline = Instant::now() + START_TIMEOUT;
        loop {
            let says_so = secure::found(&self.0).is_some() || process.name == PROXY.name;
            let answers = match says_so {
                // This program speaks no TLS: the process itself says when it is there.
                true => self.says(process, process.booted),
                // A registered broker has a topic of its own name.
                false if process.name == SECOND_BROKER.name => {
                    route_code(port, process.name) == Some(FOUND)
                }
                false => match (process.name == BROKER.name, route_code(port, CLUSTER)) {
                    (true, code) => code == Some(FOUND),
                    (false, code) => code.is_some(),
                },
            };
            if answers {
                return Ok(());
            }
            let ended = self.pid(process)?.is_none();
            if ended || Instant::now() >= deadline {
                let _ = down(&self.0);
                let what = if ended { "ended" } else { "does not respond" };
                let log = self.file(process, "log");
                return Err(format!("RocketMQ's {} {what}: {}", process.name, log.display()));
            }
            thread::sleep(LOOK_AGAIN);
        }
    }

    fn says(&self, process: Process, text: &str) -> bool {
        fs::read_to_string(self.file(process, "log")).is_ok_and(|log| log.contains(text))
    }

    /// The process, if it runs.
    fn pid(&self, process: Process) -> Result<Option<u32>, String> {
        let path = self.file(process, "pid");
        let Ok(text) = fs::read_to_string(&path) else { return Ok(None) };
        let pid: u32 = text
            .trim()
            .parse()
            .map_err(|_| format!("{} holds no process id: {text:?}", path.display()))?;
        // A process id may belong to somebody else by now.
        let ours = command_line(pid)?.is_some_and(|line| line.contains(process.class));
        Ok(ours.then_some(pid))
    }

    fn stop(&self, process: Process, signal: &str) -> Result<(), String> {
        for signal in [signal, "-KILL"] {
            let Some(pid) = self.pid(process)? else { break };
            let sent = run(Command::new("kill").args([signal, &pid.to_string()]), "stop RocketMQ");
            // It may have ended meanwhile.
            if self.pid(process)?.is_some() {
                sent?;
            }
            let deadline = Instant::now() + STOP_TIMEOUT;
            while self.pid(process)?.is_some() && Instant::now() < deadline {
                thread::sleep(LOOK_AGAIN);
            }
        }
        if let Some(pid) = self.pid(process)? {
            return Err(format!("RocketMQ's {} (process {pid}) does not end", process.name));
        }
        match fs::remove_file(self.file(process, "pid")) {
            Err(error) if error.kind() != std::io::ErrorKind::NotFound => {
                Err(format!("forget the process of RocketMQ's {}: {error}", process.name))
            }
            _ => Ok(()),
        }
    }

    fn port(&self, process: Process) -> Result<u16, String> {
        let path = self.configuration(process);
        let text =
            fs::read_to_string(&path).map_err(|e| format!("read {}: {e}", path.display()))?;
        port_of(&text).ok_or_else(|| format!("{} names no port", path.display()))
    }
}

/// The port in a configuration of ours.
fn port_of(configuration: &str) -> Option<u16> {
    let of = |line: &str| {
        let value =
            line.strip_prefix("listenPort=").or(line.strip_prefix("  \"remotingListenPort\":"));
        value?.trim().trim_end_matches(',').parse().ok()
    };
    configuration.lines().find_map(of)
}

fn write(path: &Path, text: &str) -> Result<(), String> {
    fs::write(path, text).map_err(|e| format!("write {}: {e}", path.display()))
}

fn check_java() -> Result<(), String> {
    let java = Command::new("java").arg("-version").output();
    let output =
        java.map_err(|e| format!("java cannot be run ({e}): RocketMQ's broker needs it"))?;
    if output.status.success() {
        return Ok(());
    }
    let text = String::from_utf8_lossy(&output.stderr).into_owned();
    Err(format!("RocketMQ's broker needs Java; `java -version`: {}", text.trim()))
}

/// Runs to the end; the error carries the last lines of what it printed.
fn run(command: &mut Command, why: &str) -> Result<(), String> {
    let name = command.get_program().to_string_lossy().into_owned();
    let output = command
        .stdin(Stdio::null())
        .output()
        .map_err(|e| format!("{name} cannot be run ({e}): {why}"))?;
    if output.status.success() {
        return Ok(());
    }
    let printed = [&output.stdout[..], &output.stderr[..]].concat();
    let printed = String::from_utf8_lossy(&printed).into_owned();
    let lines: Vec<_> = printed.lines().filter(|line| !line.trim().is_empty()).collect();
    let last = lines[lines.len().saturating_sub(8)..].join("\n  ");
    Err(format!("{name} failed with {}: {why}\n  {last}", output.status))
}

/// What the name server answers when it is asked for a topic's brokers; `None`: nothing yet.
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

/// A frame: its length, the header's length, a header without a body. Request 105 asks for a route.
fn route_request(topic: &str) -> Vec<u8> {
    let header = serde_json::json!({
        "code": 105, "flag": 0, "language": "JAVA", "opaque": 1, "version": 479,
        "serializeTypeCurrentRPC": "JSON", "extFields": {"topic": topic},
    });
    let header = header.to_string().into_bytes();
    let length = u32::try_from(header.len()).unwrap_or(0);
    [&(length + 4).to_be_bytes()[..], &length.to_be_bytes()[..], &header[..]].concat()
}

/// What a process was started with; none where there is no such process (a zombie included).
fn command_line(pid: u32) -> Result<Option<String>, String> {
    let mut ps = Command::new("ps");
    let output = ps
        .args(["-ww", "-o", "command=", "-p", &pid.to_string()])
        .output()
        .map_err(|e| format!("ps cannot be run ({e}): it tells whether RocketMQ runs"))?;
    let line = String::from_utf8_lossy(&output.stdout).trim().to_owned();
    Ok((!line.is_empty()).then_some(line))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ports_are_read_back_from_the_configuration() {
        let text = BROKER_PROPERTIES.replace("{broker}", "12345");
        assert_eq!(port_of(&text), Some(12_345));
        assert_eq!(port_of(&NAMESRV_PROPERTIES.replace("{namesrv}", "12346")), Some(12_346));
        assert_eq!(port_of(&PROXY_CONFIGURATION.replace("{proxy}", "12347")), Some(12_347));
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
    fn a_process_id_of_somebody_else_is_not_the_broker() {
        let dir = tempfile::tempdir().unwrap();
        let folder = Folder(dir.path().to_owned());
        for process in [NAME_SERVER, BROKER] {
            fs::write(folder.file(process, "pid"), std::process::id().to_string()).unwrap();
        }
        assert_eq!(status(dir.path()), Ok(None));
        fs::write(folder.file(BROKER, "pid"), "soon").unwrap();
        assert!(folder.pid(BROKER).unwrap_err().contains("holds no process id"));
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
