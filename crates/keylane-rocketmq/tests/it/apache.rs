//! Apache's programs as processes of a test's own: a name server and a broker that may be killed, and
//! that keep locks for less than a minute; mqadmin; members that are Java's.
//!
//! Java and Maven are needed. Where they are missing, or a broker was not asked for with
//! `KEYLANE_ROCKETMQ`, tests say that they are skipped; with `CI=true` what is missing is a failure.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use keylane_rocketmq::Client;
use xtask::brokers::{Broker, RocketmqJars, check_loopback, free_ports};

use crate::real;

/// A start may take this long, on a machine that has other things to do.
const START: Duration = Duration::from_secs(300);
const LOOK: Duration = Duration::from_millis(100);
const CONTROLLER: &str = include_str!("apache/controller.properties");
const REPLICA: &str = include_str!("apache/replica.properties");
/// These JVMs are too short-lived for the optimizing compiler to pay off.
const QUICK_START: &str = "-XX:TieredStopAtLevel=1";
/// The default logging of version 5 is slow to start. The path is relative to a test's folder.
const LOG_ERRORS_ONLY: &str = "-Drmq.logback.configurationFile=conf/errors.xml";

/// Says that a test is skipped, for this reason; a failure where nothing may be skipped.
pub(crate) fn skip(test: &str, why: &str) {
    assert!(std::env::var("CI").as_deref() != Ok("true"), "{test}: {why}");
    keylane_testkit::skipped!("{test}: {why}");
}

/// A folder for what tests keep from run to run.
fn kept(name: &str) -> PathBuf {
    let folder = Path::new(env!("CARGO_TARGET_TMPDIR")).join(name);
    fs::create_dir_all(&folder).unwrap();
    folder
}

/// The class path of the members that are Java's; see `benches/peers/rocketmq`.
pub(crate) fn peers() -> Result<String, String> {
    xtask::brokers::peers(Broker::Rocketmq)
}

/// A Java process that writes nothing into the user's folder.
pub(crate) fn java(class_path: &str, class: &str) -> Command {
    let home = kept("java");
    let mut java = Command::new("java");
    java.args(["-Xms32m", "-Xmx512m", "-XX:MaxDirectMemorySize=256m", "-XX:+UseSerialGC"]);
    java.arg(format!("-Duser.home={}", home.display()));
    java.args([QUICK_START, "-cp", class_path, class]).stdin(Stdio::null());
    java
}

/// A name server and a broker of a test's own. They end with it.
pub(crate) struct Apache {
    folder: PathBuf,
    jars: RocketmqJars,
    lease: Duration,
    port: u16,
    /// By the name of their configuration file.
    processes: BTreeMap<&'static str, Child>,
    /// The brokers' names, by address.
    brokers: BTreeMap<String, &'static str>,
    controller: u16,
    proxy: u16,
    /// One at a time: two slow cores have enough to do with one.
    _alone: fs::File,
}

impl Apache {
    /// Started, with locks that the broker takes for given up after `lease`. `None`: skipped.
    pub(crate) fn start(test: &str, lease: Duration) -> Option<Self> {
        Self::launch(test, lease, "", &[("broker", "")])
    }

    /// Started with additional broker settings.
    pub(crate) fn with_settings(test: &str, settings: &str) -> Option<Self> {
        Self::launch(test, Duration::from_secs(60), "", &[("broker", settings)])
    }

    /// Two replicas, and a controller in the name server.
    pub(crate) fn replicated(test: &str, lease: Duration) -> Option<Self> {
        Self::launch(test, lease, CONTROLLER, &[("first", REPLICA), ("second", REPLICA)])
    }

    /// The masters `broker-a` and `broker-b` with additional settings, and a proxy.
    pub(crate) fn proxied(test: &str, settings: &str) -> Option<Self> {
        let second = format!("brokerName=broker-b\n{settings}");
        let brokers = [("broker", settings), ("broker-b", &second)];
        let mut apache = Self::launch(test, Duration::from_secs(600), "", &brokers)?;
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
        Some(apache)
    }

    fn launch(
        test: &str,
        lease: Duration,
        name_server: &str,
        brokers: &[(&'static str, &str)],
    ) -> Option<Self> {
        if !real::is_there(test) {
            return None;
        }
        let has_proxy = brokers.iter().any(|(name, _)| *name == "broker-b");
        let jars =
            kept(&format!("apache-{}{}", real::version(), if has_proxy { "-proxy" } else { "" }));
        let jars = RocketmqJars::fetch(&jars, &real::version(), has_proxy);
        let jars = jars.map_err(|why| skip(test, &why)).ok()?;
        // A file, because nextest runs each test in its own process.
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
        // A broker that finds no name server tries again only after half a minute.
        apache.boot("namesrv");
        for (name, settings) in brokers {
            let port = free_ports::<4>().unwrap()[2];
            // What was acknowledged should be there after a kill; 5 s are the default.
            let text =
                format!("{}flushConsumerOffsetInterval=100\n{settings}", RocketmqJars::BROKER);
            apache.configure(name, &text, port);
            apache.brokers.insert(format!("127.0.0.1:{port}"), name);
            apache.boot(name);
        }
        apache.wait();
        Some(apache)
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

    /// Returns the log of a process that ends instead.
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

    /// What clients take as their name server.
    pub(crate) fn address(&self) -> String {
        format!("127.0.0.1:{}", self.port)
    }

    /// The broker takes connections, and answers nothing until it is let go on.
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

    /// Kills the broker as a crash would.
    pub(crate) fn kill(&mut self) {
        self.kill_process("broker");
    }

    pub(crate) fn kill_process(&mut self, name: &str) {
        let mut child = self.processes.remove(name).unwrap();
        child.kill().unwrap();
        child.wait().unwrap();
    }

    /// Starts it again, and waits until a route answers.
    pub(crate) fn restart(&mut self) {
        self.boot("broker");
        self.wait();
    }

    /// The operator's tool, with these arguments.
    pub(crate) fn mqadmin(&self, arguments: &[&str]) -> String {
        let class = "org.apache.rocketmq.tools.command.MQAdminStartup";
        let mut mqadmin = java(&self.jars.class_path(), class);
        mqadmin.env("ROCKETMQ_HOME", &self.folder).current_dir(&self.folder);
        mqadmin.arg(arguments[0]).args(["-n", &self.address()]).args(&arguments[1..]);
        mqadmin.env("JDK_JAVA_OPTIONS", LOG_ERRORS_ONLY);
        let mut printed = String::new();
        // On a busy machine its first request times out, before it has changed anything.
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

fn wait(what: &str, mut is_so: impl FnMut() -> bool) {
    let start = Instant::now();
    while !is_so() {
        assert!(start.elapsed() < START, "not so after {START:?}: {what}");
        std::thread::sleep(LOOK);
    }
}
