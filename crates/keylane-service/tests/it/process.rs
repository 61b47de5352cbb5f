//! Services as processes: signals, kills and restarts. A test starts itself again as the service.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{BufRead, BufReader};
use std::net::SocketAddr;
use std::path::Path;
use std::process::{Command, ExitStatus, Stdio};
use std::sync::Arc;
use std::time::Duration;

use axum::extract::{Path as Route, State};
use axum::{Json, Router, routing::post};
use keylane::log::{Log, Record};
use keylane_harness::process::{self, test_command};
use keylane_service::{Outcome, Service};
use keylane_testkit::wait::until;
use serde_json::json;

use crate::fixture::{Member, RUNTIME, Seen, request, settings};

#[path = "../../examples/application.rs"]
mod application;
mod guest;
mod levelling;
#[path = "../../examples/webhooks.rs"]
mod webhooks;

/// Returns whether this process is a test's service.
fn is_child() -> bool {
    std::env::var_os("HOOKS_TOPIC").is_some()
}

fn command(test: &str, folder: &Path) -> Command {
    let mut command = test_command(&format!("process::{test}")).unwrap();
    command.env_clear().env("RUST_LOG", "info").env("HOOKS_LOG__FOLDER", folder);
    command.envs([("HOOKS_TOPIC", "hooks"), ("HOOKS_GROUP", "g"), ("HOOKS_SHARDS", "4")]);
    command.envs(["HOOKS_ADMIN__ADDRESS", "HOOKS_PROBES__ADDRESS"].map(|it| (it, "127.0.0.1:0")));
    command.current_dir(folder.parent().unwrap()).stderr(Stdio::piped());
    command
}

fn fill(folder: &Path, messages: impl Iterator<Item = (String, String)>) {
    let log = Log::open(folder).unwrap();
    log.create_topic("hooks", 2).unwrap();
    let producer = log.producer("hooks").unwrap();
    let mut batch = producer.batch();
    for (key, payload) in messages {
        batch.push(&Record::new().with_key(&key).with_payload(&payload)).unwrap();
    }
    producer.append(&mut batch).unwrap();
}

struct Process {
    child: process::Process,
    admin: SocketAddr,
}

impl Process {
    fn start(test: &str, folder: &Path) -> Self {
        Self::spawn(&mut command(test, folder), "admin API: http://")
    }

    /// Spawns the service, and waits until it logs an address after the text `before`.
    fn spawn(command: &mut Command, before: &str) -> Self {
        let mut child = process::Process::spawn(command).unwrap();
        let mut lines = BufReader::new(child.take_stderr().unwrap()).lines().map_while(Result::ok);
        let admin = lines.find_map(|line| {
            eprintln!("{line}");
            line.split_once(before)?.1.trim_end_matches('/').parse().ok()
        });
        std::thread::spawn(move || lines.for_each(|line| eprintln!("{line}")));
        Self { child, admin: admin.unwrap() }
    }

    fn await_idle(&self, messages: usize) {
        until("an idle topic", || {
            let status = request(self.admin, "/status", &[], None).json();
            let finished = |index: usize| status["partitions"][index]["watermark"].as_u64();
            let finished: u64 = (0..2).filter_map(finished).sum();
            status["health"]["ready"] == true && finished == messages as u64
        });
    }

    fn signal(mut self, name: &str) -> ExitStatus {
        process::signal(self.child.id(), name).unwrap();
        self.child.wait().unwrap()
    }
}

#[test]
#[cfg_attr(windows, ignore = "needs a POSIX shell")]
fn the_dispatcher_repeats_nothing_after_sigterm_and_loses_nothing_in_a_kill() {
    const HOOKS: usize = 200;

    if is_child() {
        return webhooks::main().unwrap();
    }
    let seen: Seen<(usize, usize)> = Seen::default();
    let receive = async |seen: State<Seen<_>>, Route(endpoint), Json(n)| {
        seen.lock().push((endpoint, n));
        tokio::time::sleep(Duration::from_millis(20)).await;
    };
    let router = Router::new().route("/{endpoint}", post(receive)).with_state(Arc::clone(&seen));
    let listener = RUNTIME.block_on(tokio::net::TcpListener::bind("127.0.0.1:0")).unwrap();
    let receiver = listener.local_addr().unwrap();
    let server = RUNTIME.spawn(axum::serve(listener, router).into_future());
    let folder = tempfile::tempdir().unwrap();
    let folder = &folder.path().join("log");
    let hook = |n: usize| {
        let (endpoint, customer) = (format!("http://{receiver}/{}", n % 4), n % 2);
        let json = json!({ "endpoint": endpoint, "customer": customer, "event": n });
        ("one partition stays empty".to_owned(), json.to_string())
    };
    fill(folder, (0..HOOKS).map(hook));

    let test = "the_dispatcher_repeats_nothing_after_sigterm_and_loses_nothing_in_a_kill";
    let first = Process::start(test, folder);
    until("the first hooks", || seen.lock().len() >= 20);
    assert!(first.signal("TERM").success());
    let after_stop = seen.lock().len();
    let second = Process::start(test, folder);
    until("more hooks", || seen.lock().len() >= (after_stop + 40).min(HOOKS));
    assert!(!second.signal("KILL").success());
    for signal in ["INT", "TERM"] {
        let process = Process::start(test, folder);
        process.await_idle(HOOKS);
        assert!(process.signal(signal).success());
    }
    server.abort();

    let seen = seen.lock();
    assert!(seen[after_stop..].iter().all(|hook| !seen[..after_stop].contains(hook)));
    let (mut known, mut firsts) = (BTreeSet::new(), BTreeMap::<_, Vec<_>>::new());
    for (endpoint, n) in seen.iter().filter(|hook| known.insert(**hook)) {
        firsts.entry(*endpoint).or_default().push(*n);
    }
    let expected = (0..4).map(|endpoint| (endpoint, (endpoint..HOOKS).step_by(4).collect()));
    assert_eq!(firsts, expected.collect());
}

#[test]
fn the_dispatcher_has_at_most_20_lines_of_glue() {
    let code = include_str!("../../examples/webhooks.rs");
    let is_glue = |item: &&str| !item.contains("struct Hook") && !item.starts_with("fn deliver");
    let lines = code.split("\n\n").filter(is_glue).flat_map(str::lines);
    let glue = lines.filter(|line| !line.starts_with("//")).count();
    assert!(glue <= 20, "{glue}");
}

#[test]
fn by_default_a_message_that_kills_the_process_is_dead_lettered_alone() {
    if is_child() {
        let launch = Service::from_env("HOOKS").unwrap().run((), async |payload, _| {
            if payload == "poison" {
                std::process::exit(3);
            }
            Outcome::Done
        });
        return drop(RUNTIME.block_on(launch.into_future()).unwrap());
    }
    let folder = tempfile::tempdir().unwrap();
    let folder = &folder.path().join("log");
    let message = |n| (format!("key-{n}"), if n == 10 { "poison" } else { "fine" }.to_owned());
    fill(folder, (0..200).map(message));
    let mut command =
        command("by_default_a_message_that_kills_the_process_is_dead_lettered_alone", folder);
    command.env("HOOKS_DEAD_LETTER_TOPIC", "dead").env("HOOKS_STOP_AT_END", "true");
    let crashes =
        (0..20).take_while(|_| command.output().unwrap().status.code() == Some(3)).count();
    assert!((1..20).contains(&crashes), "{crashes}");

    let seen = Seen::default();
    let all = [("log.folder", folder.to_str().unwrap()), ("topic", "dead"), ("group", "g")];
    let letters = Service::new(settings(&all).set_default("stop_at_end", true));
    let reader = Member::start(letters.run_blocking(Arc::clone(&seen), |payload, call| {
        call.lock().push(payload);
        Outcome::Done
    }));
    RUNTIME.block_on(reader.0.consumer().stopped()).unwrap();
    assert_eq!(*seen.lock(), ["poison"]);
}

/// Runs the test's service until it ends by itself. Returns its exit status and its output.
fn run_to_end(test: &str, folder: &Path, variables: &[(&str, &str)]) -> (Option<i32>, String) {
    let mut command = command(test, folder);
    command.env_remove("HOOKS_LOG__FOLDER").env("HOOKS_STOP_AT_END", "true").stdout(Stdio::piped());
    let output = command.envs(variables.iter().copied()).output().unwrap();
    (output.status.code(), String::from_utf8([output.stdout, output.stderr].concat()).unwrap())
}

#[test]
fn mistakes_in_variables_are_named_and_the_check_sets_the_exit_status() {
    if is_child() {
        return webhooks::main().unwrap();
    }
    let parent = tempfile::tempdir().unwrap();
    let folder = &parent.path().join("log");
    let test = "mistakes_in_variables_are_named_and_the_check_sets_the_exit_status";
    let empty = ("HOOKS_KAFKA__SERVERS", "");
    for (variables, status, text) in [
        (&[empty][..], 101, "HOOKS_KAFKA__SERVERS is empty"),
        (&[empty, ("HOOKS_CHECK", "true")], 1, "FAULT    HOOKS_KAFKA__SERVERS is empty"),
        (
            &[("HOOKS_CHECK", "json")],
            0,
            r#""passed":true,"source":{"address":"keylane-data","kind":"log"}"#,
        ),
        (&[("HOOKS_KEY_FEILD", "a")], 101, "did you mean key_field?"),
        (&[("HOOKS_ADMIN_TOKEN", "a")], 101, "did you mean HOOKS_ADMIN__TOKEN?"),
        (&[("HOOKS_KAFKA_SERVERS", "a:1")], 101, "did you mean HOOKS_KAFKA__SERVERS?"),
        (&[("HOOKS_FAILURE_ATTEMPTS_MAX", "3")], 101, "did you mean HOOKS_FAILURE__ATTEMPTS_MAX?"),
        (&[("HOOKS_GROUP", ""), ("hooks_group", "g")], 101, "hooks_group is ignored"),
        (&[("HOOKS_CALL_TIMEOUT", "\"5s\"")], 101, "HOOKS_CALL_TIMEOUT is in quotes"),
    ] {
        let (code, output) = run_to_end(test, folder, variables);
        assert!(code == Some(status) && output.contains(text), "{variables:?}: {code:?} {output}");
        assert!(!parent.path().join("keylane-data").exists());
    }
    let (code, output) = run_to_end(test, folder, &[empty, ("HOOKS_LOG__FOLDER", "log")]);
    assert!(code == Some(0) && output.contains("source: log log"), "{output}");
}
