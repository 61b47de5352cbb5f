//! The Python receivers of `tests/receivers`, which the CI stage `receivers` runs.

use std::collections::BTreeMap;
use std::net::TcpListener;
use std::os::fd::OwnedFd;
use std::process::{Command, Stdio};

use keylane_log::Record;
use serde_json::{Value, json};

use super::requests::{EVENT, HOSTILE, TRACE};
use super::{Endpoint, Process, spawn, status, wait_until};
use crate::{Shell, assert_fields};

struct Python {
    program: String,
    listener: TcpListener,
    url: String,
}

impl Python {
    fn find() -> Self {
        let program = keylane_harness::required("KEYLANE_PYTHON");
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        Self { program, url: format!("http://{}/", listener.local_addr().unwrap()), listener }
    }

    fn start(&self, shell: &Shell, script: &str, arguments: &[&str]) -> Process {
        let script = format!("{}/tests/receivers/{script}", env!("CARGO_MANIFEST_DIR"));
        let mut command = Command::new(&self.program);
        command.args(["-B", &script]).args(arguments).current_dir(shell.path(""));
        spawn(command.stdin(OwnedFd::from(self.listener.try_clone().unwrap())))
    }

    fn start_guide(&self, shell: &Shell) -> Process {
        let guide = concat!(env!("CARGO_MANIFEST_DIR"), "/../../docs/service/forwarder.md");
        let guide = std::fs::read_to_string(guide).unwrap();
        let (script, _) = guide.split_once("```python\n").unwrap().1.split_once("```").unwrap();
        // The server takes over the listener instead of binding the guide's port.
        let adopt = "import socket, socketserver
def adopt(server): server.socket = socket.socket(fileno=0)
socketserver.TCPServer.server_bind = adopt";
        let mut command = Command::new(&self.program);
        command.args(["-c", &format!("{adopt}\n{script}")]).current_dir(shell.path(""));
        spawn(
            command.stdin(OwnedFd::from(self.listener.try_clone().unwrap())).stderr(Stdio::null()),
        )
    }
}

fn lines(shell: &Shell, file: &str) -> Vec<String> {
    let text = std::fs::read_to_string(shell.path(file)).unwrap_or_default();
    text.lines().map(str::to_owned).collect()
}

#[test]
#[ignore = "needs KEYLANE_PYTHON"]
fn libraries_parse_and_verify_the_requests() {
    let python = Python::find();
    let [old, new, other] = ["A", "B", "C"].map(|letter| format!("whsec_{}", letter.repeat(32)));
    let record = Record::new().with_timestamp_ms(1_500);
    let records = [
        record.with_key("a \"é\" 100%").with_payload(r#"{"amount": 5, "name": "zoë"}"#),
        record.with_key(b"\xff\r\n").with_payload("text").with_headers(HOSTILE),
        record.with_key("k").with_payload("own").with_headers(EVENT),
        record.with_key("deleted"),
    ];
    let expected = [
        json!({"partitionkey": "a \"é\" 100%", "data": {"amount": 5, "name": "zoë"},
            "time": "1970-01-01 00:00:01.500000+00:00", "source": "/topics/t"}),
        json!({"partitionkey": null, "data": "text", "type": "keylane.message"}),
        json!({"id": "order 1", "type": "créé", "source": "/shop", "data": "own"}),
        json!({"partitionkey": "deleted", "data": null}),
    ];
    for (secret, options) in [(&old, ""), (&new, "--batch 4"), (&other, "")] {
        let shell = Shell::new();
        shell.fill(1, &records);
        std::fs::write(shell.path("secrets"), format!("{old}\n{new}\n")).unwrap();
        let _receiver = python.start(&shell, "sdk.py", &[secret]);
        let options = format!("--signing-secret-file secrets --concurrency 1 {options}");
        shell.forward(&python.url, &options, "shards = 1");
        let reasons = shell.reasons();
        if *secret == other {
            assert_eq!(
                reasons.iter().filter(|it| it.1.contains("No matching signature")).count(),
                4
            );
            continue;
        }
        assert_eq!(reasons, []);
        let events =
            lines(&shell, "events").into_iter().map(|it| serde_json::from_str(&it).unwrap());
        let events: Vec<Value> = events.collect();
        assert_eq!(events.len(), 4);
        events.iter().zip(&expected).for_each(|(event, it)| assert_fields(event, it.clone()));
        assert_eq!(events[2]["traceparent"] == TRACE, options.contains("batch"));
    }
}

#[test]
#[ignore = "needs KEYLANE_PYTHON"]
fn kills_of_forwarder_and_receiver_lose_nothing() {
    const KEYS: usize = 20;
    const KILLS: usize = 40;
    const PER_KILL: usize = 40;
    let python = Python::find();
    let (shell, values) = (Shell::new(), (KILLS + 1) * PER_KILL / KEYS);
    let all = (0..values * KEYS).map(|n| (format!("k{}", n % KEYS), (n / KEYS).to_string()));
    let all: Vec<_> = all.collect();
    let records = all.iter().map(|(key, value)| Record::new().with_key(key).with_payload(value));
    shell.fill(4, &records.collect::<Vec<_>>());
    let allow = |count: usize| {
        std::fs::write(shell.path("next"), count.to_string()).unwrap();
        std::fs::rename(shell.path("next"), shell.path("limit")).unwrap();
    };
    allow(0);
    let start_receiver = || python.start(&shell, "store.py", &[]);
    // Commits are frequent, so that a premature one would lose a message.
    let start_forwarder = || shell.start(&python.url, "", "commit_interval = '5ms'");
    let (mut receiver, mut forwarder) = (start_receiver(), start_forwarder());
    for kill in 1..=KILLS {
        allow(kill * PER_KILL);
        let count = kill * PER_KILL - kill * 7 % (PER_KILL / 2);
        wait_until("progress", || {
            assert!(forwarder.try_wait().unwrap().is_none(), "{}", shell.output());
            lines(&shell, "applied").len() >= count
        });
        if kill % 2 == 0 {
            drop(forwarder);
            forwarder = start_forwarder();
        } else {
            drop(receiver);
            receiver = start_receiver();
        }
    }
    allow(usize::MAX);
    shell.finish(forwarder);
    drop(receiver);
    // The offset check drops a message that arrives late, so disorder would show as a gap.
    let mut by_key = BTreeMap::<_, Vec<usize>>::new();
    for line in lines(&shell, "applied") {
        let fields: Vec<_> = line.split(' ').collect();
        by_key.entry(fields[0].to_owned()).or_default().push(fields[3].parse().unwrap());
    }
    assert_eq!(by_key.into_values().collect::<Vec<_>>(), vec![Vec::from_iter(0..values); KEYS]);
    assert_eq!(shell.reasons(), []);
}

#[test]
#[ignore = "needs KEYLANE_PYTHON"]
fn the_guides_receiver_applies_each_unordered_keyless_message_once() {
    let python = Python::find();
    let (shell, endpoint) = (Shell::new(), Endpoint::start(|_| status(200)));
    let orders: Vec<_> =
        (0..10).map(|n| json!({"order": n, "status": "new"}).to_string()).collect();
    shell.fill(1, &orders.iter().map(|it| Record::new().with_payload(it)).collect::<Vec<_>>());
    shell.forward(&endpoint.url, "", "no_key = 'spread'");
    let mut requests = endpoint.requests();
    requests.sort_by_key(|request| std::cmp::Reverse(request.offset()));

    let _receiver = python.start_guide(&shell);
    let agent = ureq::Agent::config_builder().proxy(None).build().new_agent();
    for status in ["new", "duplicate"] {
        for request in &requests {
            let ours = request.headers.iter().filter(|(name, _)| name.starts_with("keylane-"));
            let post =
                ours.fold(agent.post(&python.url), |post, (name, value)| post.header(name, value));
            let body = String::from_utf8_lossy(&request.body).replace("new", status);
            post.header("connection", "close").send(body).unwrap();
        }
    }
    let applied: BTreeMap<u32, String> =
        serde_json::from_str(&lines(&shell, "orders.json")[0]).unwrap();
    assert_eq!(applied, (0..10).map(|order| (order, "new".to_owned())).collect());
}

#[test]
#[ignore = "needs KEYLANE_PYTHON"]
fn the_guides_receiver_applies_a_mirrors_messages_and_ignores_a_redrive() {
    let python = Python::find();
    let (original, mirror) = (Shell::new(), Shell::new());
    let _receiver = python.start_guide(&original);
    let deliver = |shell: &Shell, statuses: &[&str]| {
        for status in statuses {
            let order = json!({"order": "A", "status": status}).to_string();
            shell.fill(1, &[Record::new().with_key("A").with_payload(&order)]);
        }
        shell.forward(&python.url, "", "");
        lines(&original, "orders.json").concat()
    };
    assert_eq!(deliver(&original, &["placed", "paid"]), r#"{"A": "paid"}"#);
    // Another group rejects the first message, and redrives it into the shared topic.
    let url = Endpoint::start(|it| status(if it.offset() == 0 { 422 } else { 200 })).url;
    let other = format!("--log log --topic t --group other --dead-letter-topic dead --to {url}");
    original.finish(spawn(&mut original.forwarder(&other)));
    original.run("dead-letters redrive --log log --topic dead --all-groups", 0);
    assert_eq!(deliver(&original, &[]), r#"{"A": "paid"}"#);
    assert_eq!(deliver(&mirror, &["shipped"]), r#"{"A": "shipped"}"#);
}

#[test]
#[ignore = "needs KEYLANE_PYTHON"]
fn the_manuals_offset_recipe_applies_each_update_once() {
    let python = Python::find();
    let page = include_str!("../../../../../docs/guide/databases.md");
    let statements = page[page.find("CREATE TABLE balances").unwrap()..].split(';').take(2);
    // Account `a` is in two queues, and finishes out of order with `b`. Then everything is
    // redelivered.
    let script = "import sqlite3, sys
db = sqlite3.connect(':memory:')
db.execute(sys.argv[1])
for row in 2 * [('b', 'q0', 100, 2), ('a', 'q0', 1, 1), ('a', 'q0', 2, 3), ('a', 'q1', 4, 0)]:
    db.execute(sys.argv[2], dict(zip('1234', row)))
print(*db.execute('SELECT account, sum(balance) FROM balances GROUP BY account'))";
    let output =
        Command::new(python.program).args(["-c", script]).args(statements).output().unwrap();
    assert_eq!(String::from_utf8_lossy(&output.stdout).trim(), "('a', 7) ('b', 100)", "{output:?}");
}
