//! Runs Apache's programs as child processes of one test: a name server, brokers that can be killed
//! and have a short lock lease, `mqadmin`, and Java group members.
//!
//! They need Java and Maven.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use keylane_rocketmq::Client;
use keylane_testkit::wait::poll;
use xtask::brokers::{Broker, RocketmqJars, check_loopback, free_ports};

use crate::real;

/// The timeout for starting a process, which allows for a busy machine.
const START: Duration = Duration::from_secs(300);
const LOOK: Duration = Duration::from_millis(100);
const CONTROLLER: &str = include_str!("apache/controller.properties");
const REPLICA: &str = include_str!("apache/replica.properties");
/// These JVMs are too short-lived for the optimizing compiler to pay off.
const QUICK_START: &str = "-XX:TieredStopAtLevel=1";
/// The default logging of version 5 is slow to start. The path is relative to a test's folder.
const LOG_ERRORS_ONLY: &str = "-Drmq.logback.configurationFile=conf/errors.xml";

/// Returns a folder that persists across test runs.
fn kept(name: &str) -> PathBuf {
    let folder = Path::new(env!("CARGO_TARGET_TMPDIR")).join(name);
    fs::create_dir_all(&folder).unwrap();
    folder
}

/// Returns the class path of the Java members; see `benches/peers/rocketmq`.
pub(crate) fn peers() -> String {
    xtask::brokers::peers(Broker::Rocketmq).unwrap()
}

/// Returns a command for a Java process that writes nothing to the user's home folder.
pub(crate) fn java(class_path: &str, class: &str) -> Command {
    let home = kept("java");
    let mut java = Command::new("java");
    java.args(["-Xms32m", "-Xmx512m", "-XX:MaxDirectMemorySize=256m", "-XX:+UseSerialGC"]);
    java.arg(format!("-Duser.home={}", home.display()));
    java.args([QUICK_START, "-cp", class_path, class]).stdin(Stdio::null());
    java
}

/// A name server and brokers that belong to one test. Dropping this kills them.
pub(crate) struct Apache {
    folder: PathBuf,
    jars: RocketmqJars,
    lease: Duration,
    port: u16,
    /// The running processes, by the name of their configuration file.
    processes: BTreeMap<&'static str, Child>,
    /// The brokers' names, by address.
    brokers: BTreeMap<String, &'static str>,
    controller: u16,
    proxy: u16,
    /// A file lock that allows one such cluster at a time, because two cores cannot run more.
    _alone: fs::File,
}

impl Apache {
    /// Starts a cluster whose broker expires locks after `lease`.
    pub(crate) fn start(test: &str, lease: Duration) -> Self {
        Self::launch(test, lease, "", &[("broker", "")])
    }

    /// Starts a cluster with additional broker settings.
    pub(crate) fn with_settings(test: &str, settings: &str) -> Self {
        Self::launch(test, Duration::from_secs(60), "", &[("broker", settings)])
    }

    /// Starts two replicas, and a controller in the name server.
    pub(crate) fn replicated(test: &str, lease: Duration) -> Self {
        Self::launch(test, lease, CONTROLLER, &[("first", REPLICA), ("second", REPLICA)])
    }

    /// Starts a master that replicates synchronously, and the process `slave`.
    pub(crate) fn with_slave(test: &str) -> Self {
        let master = "brokerRole=SYNC_MASTER\ntotalReplicas=2\ninSyncReplicas=2\n\
                      slaveTimeout=1000\nsyncFlushTimeout=1000\n";
        let brokers = [("broker", master), ("slave", "brokerRole=SLAVE\nbrokerId=1\n")];
        Self::launch(test, Duration::from_secs(60), "", &brokers)
    }

    /// Starts a name server that serves ordered topics, `broker-a`, and `broker-b` as the process
    /// `second`.
    pub(crate) fn with_ordered_topics(test: &str) -> Self {
        let brokers = [("broker", ""), ("second", "brokerName=broker-b\n")];
        Self::launch(test, Duration::from_secs(60), "orderMessageEnable=true\n", &brokers)
    }

    /// Starts the masters `broker-a` and `broker-b` with additional settings, and a proxy.
    pub(crate) fn proxied(test: &str, settings: &str) -> Self {
        let second = format!("brokerName=broker-b\n{settings}");
        let brokers = [("broker", settings), ("broker-b", &second)];
        let mut apache = Self::launch(test, Duration::from_secs(600), "", &brokers);
        let client = Client::new([apache.address()]).unwrap();
        let masters = || client.route("DefaultCluster").map_or(0, |route| route.masters().count());
        wait("both brokers are registered", || masters() == 2);
        apache.proxy = free_ports::<2>().unwrap()[0];
        let text = RocketmqJars::PROXY
            .replace("{namesrv}", &apache.port.to_string())
            .replace("{proxy}", &apache.proxy.to_string())
            .replace("{grpc}", &(apache.proxy + 1).to_string());
        fs::write(apache.folder.join("proxy.json"), text).unwrap();
        // On a busy machine, a proxy exits if its first request to the brokers times out.
        let booted = apache.try_boot("proxy").or_else(|_| apache.try_boot("proxy"));
        booted.or_else(|_| apache.try_boot("proxy")).unwrap();
        apache
    }

    fn launch(
        test: &str,
        lease: Duration,
        name_server: &str,
        brokers: &[(&'static str, &str)],
    ) -> Self {
        let has_proxy = brokers.iter().any(|(name, _)| *name == "broker-b");
        let jars =
            kept(&format!("apache-{}{}", real::version(), if has_proxy { "-proxy" } else { "" }));
        let jars = RocketmqJars::fetch(&jars, &real::version(), has_proxy);
        let jars = jars.unwrap();
        // Use a file lock, because nextest runs each test in its own process.
        let alone = fs::File::create(kept("alone").join(real::version())).unwrap();
        alone.lock().unwrap();
        let folder = kept("brokers").join(format!("{test}-{}", std::process::id()));
        let conf = folder.join("conf");
        fs::create_dir_all(&conf).unwrap();
        for name in ["namesrv", "broker", "tools"] {
            fs::write(conf.join(format!("logback_{name}.xml")), RocketmqJars::LOGBACK).unwrap();
        }
        let shaded = RocketmqJars::LOGBACK.replace("ch.qos", "org.apache.rocketmq.logging.ch.qos");
        fs::write(conf.join("errors.xml"), shaded.replace("WARN", "ERROR")).unwrap();
        let port = free_ports::<4>().unwrap()[0];
        let (processes, controller) = (BTreeMap::new(), port + 3);
        let mut apache = Self {
            folder,
            jars,
            lease,
            port,
            processes,
            brokers: BTreeMap::new(),
            controller,
            proxy: 0,
            _alone: alone,
        };
        apache.configure("namesrv", &format!("{}{name_server}", RocketmqJars::NAMESRV), 0);
        // Start the name server first: a broker that finds none retries only after 30 s.
        apache.boot("namesrv");
        for (name, settings) in brokers {
            let port = free_ports::<4>().unwrap()[2];
            // Flush offsets often, so that acknowledged commits survive a kill. The default is 5 s.
            let text =
                format!("{}flushConsumerOffsetInterval=100\n{settings}", RocketmqJars::BROKER);
            apache.configure(name, &text, port);
            apache.brokers.insert(format!("127.0.0.1:{port}"), name);
            apache.boot(name);
        }
        apache.wait();
        apache
    }

    fn configure(&self, name: &str, text: &str, broker_port: u16) {
        let text = text
            .replace("{home}", &self.folder.join(name).display().to_string())
            .replace("{namesrv}", &self.port.to_string())
            .replace("{controller}", &self.controller.to_string())
            .replace("{broker}", &broker_port.to_string())
            .replace("{ha}", &(broker_port + 1).to_string());
        fs::write(self.folder.join(format!("{name}.properties")), text).unwrap();
    }

    /// Starts a process, and waits until it is ready.
    pub(crate) fn boot(&mut self, name: &'static str) {
        self.try_boot(name).unwrap();
    }

    /// Starts a process, and waits until it is ready. Returns its log as the error if it exits.
    fn try_boot(&mut self, name: &'static str) -> Result<(), String> {
        let lease = self.lease.as_millis();
        let lease = format!("-Drocketmq.broker.rebalance.lockMaxLiveTime={lease}");
        let options =
            ["-Xmx384m", "-XX:MaxDirectMemorySize=256m", QUICK_START, LOG_ERRORS_ONLY, &lease];
        let mut java = self.jars.command(&self.folder, name, &options.map(str::to_owned));
        let log = fs::File::create(self.folder.join(format!("{name}.log"))).unwrap();
        java.stdin(Stdio::null()).stdout(log.try_clone().unwrap()).stderr(log);
        self.processes.insert(name, java.spawn().unwrap());
        let child = self.processes.get_mut(name).unwrap();
        let log = || fs::read_to_string(self.folder.join(format!("{name}.log"))).unwrap();
        wait(&format!("{name} has started"), || {
            child.try_wait().unwrap().is_some() || RocketmqJars::has_booted(&log())
        });
        if child.try_wait().unwrap().is_some() {
            return Err(format!("{name} has ended: {}", log()));
        }
        self.processes.values().try_for_each(|child| check_loopback(child.id())).unwrap();
        Ok(())
    }

    pub(crate) fn controller(&self) -> String {
        format!("127.0.0.1:{}", self.controller)
    }

    pub(crate) fn proxy(&self) -> String {
        format!("127.0.0.1:{}", self.proxy)
    }

    pub(crate) fn brokers(&self) -> &BTreeMap<String, &'static str> {
        &self.brokers
    }

    /// Returns the name server's address.
    pub(crate) fn address(&self) -> String {
        format!("127.0.0.1:{}", self.port)
    }

    /// Suspends the broker. It still accepts connections, but responds only after `go_on`.
    pub(crate) fn hang(&self) {
        self.signal("broker", "-STOP");
    }

    pub(crate) fn go_on(&self) {
        self.signal("broker", "-CONT");
    }

    pub(crate) fn signal(&self, process: &str, signal: &str) {
        let pid = self.processes[process].id().to_string();
        assert!(Command::new("kill").args([signal, &pid]).status().unwrap().success());
    }

    /// Waits until the broker has flushed this offset of a topic's first queue. It begins to flush
    /// offsets only ten seconds after its start.
    pub(crate) fn until_flushed(&self, topic: &str, group: &str, offset: u32) {
        let file = self.folder.join("broker/store/config/consumerOffset.json");
        let entry = format!("\"{topic}@{group}\":{{0:{offset}}}");
        wait("the offset is flushed", || {
            // The layout differs between the releases.
            let text = fs::read_to_string(&file).unwrap_or_default();
            String::from_iter(text.split_whitespace()).contains(&entry)
        });
    }

    /// Copies the broker's store, for [`crash_to_snapshot`](Self::crash_to_snapshot).
    pub(crate) fn snapshot(&self) {
        self.hang();
        let mut copy = Command::new("cp");
        copy.current_dir(self.folder.join("broker")).args(["-a", "store", "snapshot"]);
        assert!(copy.status().unwrap().success());
        self.go_on();
    }

    /// Kills the broker, and restarts it without the messages that followed the snapshot. It keeps
    /// the offsets, which it flushes separately.
    pub(crate) fn crash_to_snapshot(&mut self) {
        self.kill();
        let home = self.folder.join("broker");
        fs::remove_dir_all(home.join("snapshot/config")).unwrap();
        fs::rename(home.join("store/config"), home.join("snapshot/config")).unwrap();
        fs::remove_dir_all(home.join("store")).unwrap();
        fs::rename(home.join("snapshot"), home.join("store")).unwrap();
        self.restart();
    }

    /// Kills the broker as a crash would.
    pub(crate) fn kill(&mut self) {
        self.kill_process("broker");
    }

    pub(crate) fn kill_process(&mut self, name: &str) {
        let mut child = self.processes.remove(name).unwrap();
        child.kill().unwrap();
        child.wait().unwrap();
    }

    /// Restarts the broker, and waits until it has a route.
    pub(crate) fn restart(&mut self) {
        self.boot("broker");
        self.wait();
    }

    /// Runs `mqadmin` with these arguments, and returns its output.
    pub(crate) fn mqadmin(&self, arguments: &[&str]) -> String {
        let class = "org.apache.rocketmq.tools.command.MQAdminStartup";
        let mut mqadmin = java(&self.jars.class_path(), class);
        mqadmin.env("ROCKETMQ_HOME", &self.folder).current_dir(&self.folder);
        mqadmin.arg(arguments[0]).args(["-n", &self.address()]).args(&arguments[1..]);
        mqadmin.env("JDK_JAVA_OPTIONS", LOG_ERRORS_ONLY);
        let mut printed = String::new();
        // Retry, because on a busy machine its first request can time out before any change.
        wait("mqadmin reaches the name server", || {
            let output = mqadmin.output().unwrap();
            printed = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into();
            assert!(output.status.success(), "{printed}");
            !printed.contains("getTopicRouteInfoFromNameServer")
        });
        printed
    }

    fn wait(&self) {
        let client = Client::new([self.address()]).unwrap();
        wait("the broker has a route", || client.route("DefaultCluster").is_ok());
    }
}

impl Drop for Apache {
    fn drop(&mut self) {
        for child in self.processes.values_mut() {
            let _ = child.kill();
            let _ = child.wait();
        }
        // The logs of a failed test are kept.
        if !std::thread::panicking() {
            let _ = fs::remove_dir_all(&self.folder);
        }
    }
}

fn wait(what: &str, is_so: impl FnMut() -> bool) {
    assert!(poll(START, LOOK, is_so), "not so after {START:?}: {what}");
}
