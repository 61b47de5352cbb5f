//! The default settings behind real nginx and HAProxy, which the CI stage `balancers` provides.

use std::collections::BTreeMap;
use std::net::{TcpListener, TcpStream};
use std::os::fd::OwnedFd;
use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use keylane_log::Record;
use tokio::time::sleep;

use super::server::{Options, Seen, Server, certificate};
use super::{FIXED, PROTOCOLS, Process, reserve, spawn, wait_until};
use crate::Shell;

/// The folder into which the packages are unpacked.
struct Programs(PathBuf);

struct Balancer {
    url: String,
    process: Process,
}

impl Balancer {
    fn signal(&self, name: &str) {
        _ = keylane_harness::process::signal(self.process.id(), name);
    }
}

impl Drop for Balancer {
    /// Stops the balancer with SIGTERM, because a killed nginx would leave its worker running.
    fn drop(&mut self) {
        self.signal("TERM");
        _ = self.process.wait();
    }
}

impl Programs {
    fn find() -> Self {
        Self(keylane_harness::required("KEYLANE_BALANCERS").into())
    }

    fn command(&self, name: &str, shell: &Shell) -> Command {
        let mut folders = vec![self.0.join("usr/lib")];
        folders.extend(std::fs::read_dir(&folders[0]).unwrap().map(|it| it.unwrap().path()));
        let mut command = Command::new(self.0.join("usr/sbin").join(name));
        command.env("LD_LIBRARY_PATH", std::env::join_paths(folders).unwrap());
        command.current_dir(shell.path(""));
        command
    }

    /// Starts HAProxy as a layer 4 balancer, like a Kubernetes Service. With `connections_max`, it
    /// also terminates TLS.
    fn haproxy(&self, shell: &Shell, ports: &[u16], connections_max: Option<usize>) -> Balancer {
        let listener = listen();
        let scheme = if connections_max.is_some() { "https" } else { "http" };
        let url = format!("{scheme}://{}/", listener.local_addr().unwrap());
        let pem = ["broker.pem", "broker.key"].map(|it| std::fs::read(certificate(it)).unwrap());
        std::fs::write(shell.path("server.pem"), pem.concat()).unwrap();
        let limit = connections_max.map(|max| format!("ssl crt server.pem\n maxconn {max}"));
        let server = |port| format!(" server s{port} 127.0.0.1:{port} check inter 200 rise 1\n");
        let config = format!(
            "global\n nbthread 1\n maxconn 400\nlisten all\n mode tcp\n balance roundrobin
             timeout connect 5s\n timeout client 5m\n timeout server 5m\n retries 3
             option redispatch 1\n bind fd@0 {}\n{}",
            limit.unwrap_or_default(),
            ports.iter().map(server).collect::<String>()
        );
        std::fs::write(shell.path("haproxy.cfg"), config).unwrap();
        let mut command = self.command("haproxy", shell);
        // HAProxy inherits the listening socket, so the test need not connect to see whether it is
        // ready.
        command.stdin(OwnedFd::from(listener)).stderr(Stdio::null());
        Balancer { url, process: spawn(command.args(["-db", "-f", "haproxy.cfg"])) }
    }

    /// Starts nginx with TLS and HTTP/2, and with its default limits on streams and headers.
    fn nginx(&self, shell: &Shell, port: u16) -> Balancer {
        let reserved = reserve();
        let address = reserved.local_addr().unwrap();
        let folders = ["client_body", "proxy", "fastcgi", "uwsgi", "scgi"];
        let config = format!(
            "daemon off; pid nginx.pid; events {{ worker_connections 4096; }}
             http {{ access_log off; {} server {{
                 listen {address} ssl http2; ssl_certificate {:?}; ssl_certificate_key {:?};
                 location / {{ proxy_pass http://127.0.0.1:{port}; }}
             }} }}",
            folders.map(|name| format!("{name}_temp_path {name};")).concat(),
            certificate("broker.pem"),
            certificate("broker.key"),
        );
        std::fs::write(shell.path("nginx.conf"), config).unwrap();
        let mut command = self.command("nginx", shell);
        let process =
            spawn(command.args(["-e", "stderr", "-c", "nginx.conf", "-p"]).arg(shell.path("")));
        wait_until("nginx", || TcpStream::connect(address).is_ok());
        Balancer { url: format!("https://{address}/"), process }
    }
}

fn listen() -> TcpListener {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_io().build().unwrap();
    runtime.block_on(async { reserve().listen(1_024)?.into_std() }).unwrap()
}

/// Waits until `count` reaches `target`. Fails only if the count stops rising, so a slow machine
/// passes.
fn wait_for(target: usize, count: impl Fn() -> usize) {
    loop {
        let before = count();
        if before >= target {
            return;
        }
        wait_until(&format!("more than {before} of {target}"), || count() > before);
    }
}

/// The offsets that the instances have applied, by key.
#[derive(Clone, Default)]
struct Store(Arc<Mutex<BTreeMap<Vec<u8>, Vec<usize>>>>);

impl Store {
    /// Starts an instance that takes this long for a request.
    fn instance(&self, port: u16, is_http2: bool, delay: Duration) -> Server {
        let store = self.clone();
        Server::start(Options { port, is_http2, ..Options::default() }, move |it: Seen| {
            let key = it.headers["keylane-key"].as_bytes().to_vec();
            store.0.lock().unwrap().entry(key).or_default().push(it.offset());
            async move {
                sleep(delay).await;
                200
            }
        })
    }

    /// Checks that no key has a gap or goes back, and returns the number of distinct messages.
    fn check(&self, keys: usize) -> usize {
        let mut messages = 0;
        for mut offsets in self.0.lock().unwrap().values().cloned() {
            offsets.dedup();
            let expected = (offsets[0] % keys..).step_by(keys).take(offsets.len());
            assert_eq!(offsets, expected.collect::<Vec<_>>());
            messages += offsets.len();
        }
        messages
    }
}

#[test]
#[ignore = "needs KEYLANE_BALANCERS"]
fn instances_that_fail_or_hang_get_no_message_stuck() {
    let programs = Programs::find();
    for (is_http2, flag) in PROTOCOLS {
        for (hangs, keys, messages) in [(false, 1, 300), (false, 100, 3_000), (true, 100, 3_000)] {
            let (shell, store) = (Shell::new(), Store::default());
            let bad =
                Server::start(Options { is_http2, ..Options::default() }, move |_| async move {
                    if hangs { std::future::pending().await } else { 500 }
                });
            let good = [(); 2].map(|()| store.instance(0, is_http2, Duration::ZERO));
            let ports = [&bad, &good[0], &good[1]].map(|it| it.address.port());
            let balancer = programs.haproxy(&shell, &ports, None);
            shell.fill_numbers(messages, keys);
            let settings = if hangs { "call_timeout = '2s'" } else { "" };
            let forwarder = shell.start(&balancer.url, flag, settings);
            wait_for(messages, || good[0].count() + good[1].count());
            shell.finish(forwarder);
            assert_eq!((store.check(keys), shell.reasons()), (messages, vec![]), "{flag} {keys}");
            assert!(shell.output().contains(if hangs { "timed out" } else { "HTTP 500" }));
        }
    }
}

/// A change to the running instances. Its arguments are the instances (initially one), a function
/// that starts another, and the ports of all four.
type Change = fn(&mut Vec<Server>, &dyn Fn(u16) -> Server, &[u16]);

/// Checks that after the change each instance gets at least half of its fair share, with both
/// protocols in parallel.
fn each_gets_half_its_share(change: Change) {
    const KEYS: usize = 32;
    const DELAY: Duration = Duration::from_millis(100);

    let programs = Programs::find();
    let run = |(is_http2, flag): (bool, &str)| {
        let (shell, store) = (Shell::new(), Store::default());
        let reserved = [(); 4].map(|()| reserve());
        let ports = reserved.each_ref().map(|socket| socket.local_addr().unwrap().port());
        let start = |port| store.instance(port, is_http2, DELAY);
        let mut instances = vec![start(ports[0])];
        let balancer = programs.haproxy(&shell, &ports, None);
        shell.fill_numbers(40_000, KEYS);
        let forwarder = shell.start(&balancer.url, flag, FIXED);
        wait_until("traffic", || instances[0].count() > 10 * KEYS);
        change(&mut instances, &start, &ports);
        let changed_at = Instant::now();
        loop {
            let before: Vec<_> = instances.iter().map(Server::count).collect();
            std::thread::sleep(Duration::from_secs(5));
            let counts = instances.iter().zip(before).map(|(it, before)| it.count() - before);
            let counts: Vec<_> = counts.collect();
            let total: usize = counts.iter().sum();
            if counts.iter().all(|count| 2 * instances.len() * count > total) {
                break;
            }
            assert!(changed_at.elapsed() < Duration::from_secs(55), "{flag}: {counts:?}");
        }
        drop(forwarder);
        assert!(store.check(KEYS) > 10 * KEYS);
        assert_eq!(shell.reasons(), []);
    };
    std::thread::scope(|scope| _ = PROTOCOLS.map(|protocol| scope.spawn(move || run(protocol))));
}

#[test]
#[ignore = "needs KEYLANE_BALANCERS"]
fn new_instances_get_their_share_within_a_minute() {
    each_gets_half_its_share(|instances, start, ports| {
        instances.extend(ports[1..].iter().map(|port| start(*port)));
    });
}

#[test]
#[ignore = "needs KEYLANE_BALANCERS"]
fn restarted_instances_get_their_share_within_a_minute() {
    each_gets_half_its_share(|instances, start, ports| {
        instances.extend(ports[1..3].iter().map(|port| start(*port)));
        for port in &ports[..3] {
            drop(instances.remove(0));
            std::thread::sleep(Duration::from_secs(2));
            instances.push(start(*port));
            std::thread::sleep(Duration::from_secs(1));
        }
    });
}

#[test]
#[ignore = "needs KEYLANE_BALANCERS"]
#[cfg(target_os = "linux")]
fn a_full_front_end_does_not_use_up_the_descriptors() {
    let programs = Programs::find();
    let (shell, store) = (Shell::with_certificates(), Store::default());
    let instance = store.instance(0, false, Duration::from_millis(20));
    let balancer = programs.haproxy(&shell, &[instance.address.port()], Some(10));
    shell.fill_numbers(4_000, 1_000);
    let forwarder = shell.start(&balancer.url, "--ca-file ca.pem", FIXED);
    let folder = format!("/proc/{}/fd", forwarder.id());
    wait_for(4_000, || {
        let descriptors = std::fs::read_dir(&folder).map_or(0, Iterator::count);
        assert!(descriptors < 200, "{descriptors} descriptors");
        instance.count()
    });
    shell.finish(forwarder);
    assert_eq!((store.check(1_000), shell.reasons()), (4_000, vec![]));
}

#[test]
#[ignore = "needs KEYLANE_BALANCERS"]
fn concurrency_reaches_its_limit_through_nginx() {
    let programs = Programs::find();
    for flag in ["", "--http1"] {
        let arrivals = Arc::new(AtomicUsize::new(0));
        let instance = Server::start(Options::default(), move |_| {
            let arrivals = Arc::clone(&arrivals);
            arrivals.fetch_add(1, Relaxed);
            async move {
                while arrivals.load(Relaxed) < 512 {
                    sleep(Duration::from_millis(50)).await;
                }
                200
            }
        });
        let shell = Shell::with_certificates();
        let balancer = programs.nginx(&shell, instance.address.port());
        shell.fill_numbers(512, 512);
        let settings = format!("{FIXED}call_timeout = false");
        shell.forward(&balancer.url, &format!("--ca-file ca.pem {flag}"), &settings);
        assert_eq!(instance.offsets(200), Vec::from_iter(0..512));
    }
}

/// nginx also ends each connection after 1,000 requests, which must cause no duplicate either.
#[test]
#[ignore = "needs KEYLANE_BALANCERS"]
fn a_header_that_nginx_refuses_affects_only_its_message() {
    const MESSAGES: usize = 6_000;

    let programs = Programs::find();
    let instance = Server::start(Options::default(), |_| async { 200 });
    let shell = Shell::with_certificates();
    let balancer = programs.nginx(&shell, instance.address.port());
    let keys: Vec<_> = (0..200).map(|key| key.to_string()).collect();
    let mut records: Vec<_> =
        (0..MESSAGES).map(|n| Record::new().with_key(&keys[n % 200])).collect();
    records[500] = records[500].with_headers(&[(b"trace", Some(&[b'x'; 20_000]))]);
    shell.fill(1, &records);
    let options = "--ca-file ca.pem --connections-max 4 --connection-lifetime 1h";
    let forwarder = shell.start(&balancer.url, options, "failure.attempts_max = 5");
    wait_for(MESSAGES - 1, || instance.count());
    shell.finish(forwarder);
    let expected: Vec<_> = (0..MESSAGES).filter(|offset| *offset != 500).collect();
    assert!(instance.offsets(200) == expected, "{} requests", instance.count());
    let [(_, reason)] = &shell.reasons()[..] else { panic!("{:?}", shell.reasons()) };
    assert!(reason.contains("the message header \"trace\""), "{reason}");
}

#[test]
#[ignore = "needs KEYLANE_BALANCERS"]
fn a_configured_host_passes_nginx() {
    let programs = Programs::find();
    for flag in ["", "--http1"] {
        let instance = Server::start(Options::default(), |_| async { 200 });
        let shell = Shell::with_certificates();
        let balancer = programs.nginx(&shell, instance.address.port());
        shell.fill_numbers(20, 4);
        shell.forward(
            &balancer.url,
            &format!("--ca-file ca.pem {flag}"),
            "headers.host = 'billing.example'",
        );
        assert_eq!(instance.offsets(200), Vec::from_iter(0..20));
    }
}

#[test]
#[ignore = "needs KEYLANE_BALANCERS"]
fn reloads_of_nginx_cause_no_failure() {
    const KEYS: usize = 64;

    let programs = Programs::find();
    for flag in ["", "--http1"] {
        let (shell, store) = (Shell::with_certificates(), Store::default());
        let instance = store.instance(0, false, Duration::from_millis(50));
        let balancer = programs.nginx(&shell, instance.address.port());
        shell.fill_numbers(7_000, KEYS);
        let forwarder = shell.start(&balancer.url, &format!("--ca-file ca.pem {flag}"), FIXED);
        for reload in 1..=5 {
            wait_for(reload * 1_000, || instance.count());
            balancer.signal("HUP");
        }
        shell.finish(forwarder);
        assert_eq!(store.check(KEYS), 7_000);
        assert!(!shell.output().contains("the endpoint"), "{flag}: {}", shell.output());
    }
}
