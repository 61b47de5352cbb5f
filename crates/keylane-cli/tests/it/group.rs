//! The group commands, against members that are processes of `keylane-service`.

#[cfg(all(feature = "kafka", feature = "rocketmq"))]
mod kafka;
pub(crate) mod member;
#[cfg(feature = "kafka")]
mod reset;
mod spellings;
#[cfg(all(unix, feature = "kafka", feature = "rocketmq"))]
mod state;
mod until;

use std::io::{BufRead, BufReader, Write};
use std::net::TcpListener;

use keylane_log::{Log, Record};
use serde_json::{Value, json};

use crate::{Shell, assert_fields};
use member::{Member, hook, until};

const TOKEN: &str = "a-token-that-is-long-enough";
const HOSTILE: &str = "broken\u{1b}[2J\u{9b}";

/// A member with a log of its own, whose one partition has two messages for each endpoint.
fn log_member(shell: &Shell, topic: &str, group: &str, endpoints: &[String]) -> Member {
    let log = Log::open(shell.path(topic)).unwrap();
    log.ensure_topic(topic, 1).unwrap();
    let producer = log.producer(topic).unwrap();
    for (n, endpoint) in endpoints.iter().chain(endpoints).enumerate() {
        producer.send(&Record::new().with_payload(hook(endpoint, n).as_bytes())).unwrap();
    }
    drop((producer, log));
    let settings = [
        ("TOPIC", topic),
        ("GROUP", group),
        ("LOG__FOLDER", topic),
        ("DEAD_LETTER_TOPIC", "dead"),
        ("ADMIN__TOKEN", TOKEN),
        ("CIRCUIT_BREAKER", "false"),
        ("FAILURE__BACKOFF__FIRST", "30m"),
        ("FAILURE__BACKOFF__MAX", "30m"),
    ];
    std::fs::write(shell.path("token"), format!("{TOKEN}\n")).unwrap();
    Member::start(shell, topic, &settings)
}

fn flags(addresses: &[&str]) -> String {
    format!("--token-file token --admin {}", addresses.join(","))
}

fn field(objects: &[Value], name: &str) -> Value {
    objects.iter().map(|object| object[name].clone()).collect()
}

#[test]
fn blocked_keys_are_listed_in_pages_and_unblocked_on_their_owner() {
    if member::is_this_process() {
        return member::serve();
    }
    let shell = &Shell::new();
    let many: Vec<_> = (0..1_200).map(|n| format!("broken-{n}")).collect();
    let (a, long) = (log_member(shell, "a", "g", &many), "broken".repeat(100));
    let b = log_member(shell, "b", "g", &[HOSTILE.into(), "broken/b c&d".into(), long.clone()]);
    let group = flags(&[&a.address, &b.address, &format!("http://{}/", a.address)]);
    let blocked = |options: &str| shell.json(&format!("blocked {group} {options}"));
    let every = || blocked("--limit 2000");
    let all = until("every key is blocked", || Some(every()).filter(|all| all.len() == 1_203));
    assert_eq!(field(&all, "offset"), (0..1_200).chain(0..3).collect::<Value>());
    assert_eq!(shell.json(&format!("status {group}")).len(), 2);
    shell.fails(&format!("blocked {group}"), 0, "more than 100");
    until("a tenant's key is listed", || {
        (blocked("--tenant of-broken-1199").len() == 1).then_some(())
    });

    let find_long = || blocked(&format!("--tenant of-{long}")).pop();
    let hex = until("a tenant whose text is cut is found", find_long)["tenant_hex"].take();
    assert_eq!(blocked(&format!("--tenant-hex {}", hex.as_str().unwrap())).len(), 1);

    let table = until("the hostile key and its error are listed", || {
        let [table, _] = shell.run(&format!("blocked {group} --partition b/0"), 0);
        table.contains(r"broken\u{1b}[2J\u{9b} returned 500").then_some(table)
    });
    let status = until("the status has the problem", || {
        let [status, _] = shell.run(&format!("status {group} --partitions"), 0);
        (status.contains("returned 500") && status.contains("degraded")).then_some(status)
    });
    let [lines, _] = shell.run(&format!("blocked {group} --partition b/0 --json"), 0);
    assert!(status.contains("b/0"), "{status}");
    for text in [table, status, lines] {
        assert!(!text.contains(['\u{1b}', '\u{9b}']), "{text}");
    }

    // `unblock` is refused until the message's first call has ended.
    let unblock = |options: &[&str]| {
        let run = || shell.command(&format!("unblock {group}")).args(options).output().unwrap();
        until("it is unblocked", || run().status.success().then_some(()));
    };
    unblock(&["skip", "--key", "broken/b c&d"]);
    unblock(&["dead-letter", "--partition", "b/0", "--offset", "2"]);
    let offsets = || field(&blocked("--partition b/0"), "offset");
    until("both keys have moved on", || (offsets() == json!([0, 4, 5])).then_some(()));
    let status = shell.json(&format!("status {}", flags(&[&b.address]))).remove(0);
    assert_fields(&status["counters"], json!({"skipped": 1, "dead_lettered": 1}));
    shell.fails(&format!("unblock retry {group} --key nobody"), 1, "not blocked");
    shell.fails(&format!("unblock skip {group} --partition b/0 --offset 2"), 1, "not blocking");
    shell.fails(&format!("pause {group} --partition 0"), 2, "name it in full");
    shell.fails(&format!("pause {group} --partition c/0"), 1, "none of these members owns");
}

#[test]
fn a_key_that_waits_for_another_names_it_and_cannot_unblock_it() {
    if member::is_this_process() {
        return member::serve();
    }
    let (shell, keys) = (&Shell::new(), ["broken-7", r#"{"customer":"broken-7"}"#]);
    let member = log_member(shell, "a", "g", &keys.map(String::from));
    let group = flags(&[&member.address]);
    let blocked = |key| shell.json(&format!("blocked {group} --key {key}"));
    until("the failure", || blocked(keys[0]).pop().filter(|it| it["attempts"] == 1));
    let [table, notes] = shell.run(&format!("blocked {group} --key {}", keys[1]), 0);
    assert!(table.contains("broken-7 ") && notes.contains("ordered together"), "{table}{notes}");
    assert_eq!(blocked(keys[1]), [Value::Null; 0]);
    shell.fails(&format!(r#"blocked {group} --key {{"customer":"broken-8"}}"#), 0, "keys: 0");
    shell.fails(&format!("unblock skip {group} --key {}", keys[1]), 1, "not blocked");
}

#[test]
fn changes_reach_the_members_that_respond_and_name_the_others() {
    if member::is_this_process() {
        return member::serve();
    }
    let shell = &Shell::new();
    let [a, b] = ["a", "b"].map(|topic| log_member(shell, topic, "g", &["fine".into()]));
    let group = flags(&[&a.address, &b.address]);
    let rules = || shell.json(&format!("rules list {group}"));
    let statuses = || shell.json(&format!("status {group}"));

    shell.run(&format!("rules add pause --key k --dry-run {group}"), 0);
    assert_eq!(field(&rules(), "id"), json!([]));
    let stranger = stranger();
    let partial = flags(&[&a.address, &stranger]);
    let add = "rules add limit --tenant acme --rate 2.5 --id slow";
    let [done, errors] = shell.run(&format!("{add} {partial}"), 1);
    assert_eq!(
        done,
        format!("{}: limit tenant acme to 2.5 msg/s: done as rule slow, durable\n", a.address)
    );
    assert!(errors.contains(&format!("no status from {stranger}: unexpected")), "{errors}");
    assert_fields(&rules()[0], json!({"id": "slow", "members": [a.address], "durable": true}));
    shell.fails(&format!("rules add skip --key k --until end {partial}"), 1, "nothing was changed");
    // Unlike `end`, a time does not need every member.
    let [done, _] =
        shell.run(&format!("rules add skip --key k --until now --dry-run {partial}"), 1);
    assert!(done.contains("would skip key k before"), "{done}");
    until("the ends are listed", || {
        let add = format!("rules add skip --key k --until end --dry-run {group}");
        let notes = String::from_utf8(shell.command(&add).output().unwrap().stderr).unwrap();
        let covered = notes.contains("covers only a/0 below 2, b/0 below 2");
        covered.then(|| assert!(notes.contains("such as a/1 or b/1, is not covered"), "{notes}"))
    });
    shell.fails(&format!("status {partial}"), 1, "1 of 2 members did not respond");
    shell.run(&format!("{add} {group}"), 0);
    assert!(shell.run(&format!("rules list {group}"), 0)[0].contains("slow  2 of 2"));
    shell.run(&format!("rules remove slow {}", flags(&[&b.address])), 0);
    shell.run(&format!("rules remove slow {group}"), 0);
    shell.fails(&format!("rules remove slow {group}"), 1, "2 of 2 requests failed");

    for (verb, is_paused) in [("pause", true), ("resume", false)] {
        shell.run(&format!("{verb} --all {group}"), 0);
        assert_eq!(field(&statuses(), "paused"), json!([is_paused, is_paused]));
    }
    for (value, expected) in [("50", json!(50.0)), ("off", Value::Null)] {
        shell.run(&format!("limit rate {value} {group}"), 0);
        assert!(statuses().iter().all(|it| it["limits"]["rate_limit"]["per_second"] == expected));
    }

    let other = log_member(shell, "c", "another", &[]);
    shell.fails(&format!("pause --all {}", flags(&[&a.address, &other.address])), 2, "one group");
    assert_eq!(field(&statuses(), "paused"), json!([false, false]));
    shell.fails(&format!("status --admin {}", a.address), 3, "the token is missing or wrong");
    shell.fails("status", 2, "--admin");
    shell.fails("status --state-topic s", 2, "--group");
    shell.fails(&format!("limit group-rate 5 {group}"), 2, "state_topic");
    shell.fails(&format!("pause --all --expires-in 1h {group}"), 2, "state_topic");
    shell.fails(&format!("rules add skip --key k {group}"), 2, "--until");
    shell.fails(&format!("rules add pause --key k --until now {group}"), 2, "only for skip");
}

#[test]
fn a_binary_or_long_key_is_selected_by_its_hex_form_and_not_by_its_text() {
    if member::is_this_process() {
        return member::serve();
    }
    let shell = &Shell::new();
    let long = "k".repeat(600);
    let keys = [&b"\xff\x00id"[..], long.as_bytes(), b"two\nlines", b" padded", br"a\x41", br"a\n"];
    let log = Log::open(shell.path("log")).unwrap();
    log.ensure_topic("t", 1).unwrap();
    for key in keys.iter().chain(&keys) {
        // Without a dead-letter topic, a malformed message blocks its key.
        log.producer("t").unwrap().send(&Record::new().with_key(key).with_payload(b"?")).unwrap();
    }
    drop(log);
    let settings = [
        ("TOPIC", "t"),
        ("GROUP", "g"),
        ("LOG__FOLDER", "log"),
        ("CIRCUIT_BREAKER", "false"),
        ("FAILURE__BACKOFF__FIRST", "30m"),
        ("FAILURE__BACKOFF__MAX", "30m"),
    ];
    let member = Member::start(shell, member::BY_MESSAGE_KEY, &settings);
    let group = format!("--admin {}", member.address);
    let blocked = |options: &str| shell.json(&format!("blocked {group} {options}"));
    until("every key is blocked", || (blocked("").len() == keys.len()).then_some(()));

    let [table, _] = shell.run(&format!("blocked {group}"), 0);
    let rows: Vec<_> = table.lines().skip(1).collect();
    for (offset, row) in rows[..5].iter().enumerate() {
        let (text, hex) = (row.split("  ").next().unwrap(), row.rsplit(' ').next().unwrap());
        for command in ["blocked", "unblock skip", "rules add pause"] {
            let mut command = shell.command(&format!("{command} {group} --key"));
            let errors = String::from_utf8(command.arg(text).output().unwrap().stderr).unwrap();
            assert!(errors.contains("use --key-hex"), "{text}: {errors}");
        }
        assert_eq!(field(&blocked(&format!("--key-hex {hex}")), "offset"), json!([offset]));
        shell.run(&format!("unblock skip {group} --key-hex {hex}"), 0);
        shell.run(&format!("rules add skip {group} --key-hex {hex} --until +1h"), 0);
    }
    until("one key is left", || (field(&blocked(""), "offset") == json!([5])).then_some(()));
    assert_eq!(blocked(r"--key a\n").len(), 1, "a backslash alone is ordinary text");
}

#[test]
fn rules_limits_and_seeks_say_what_they_do() {
    if member::is_this_process() {
        return member::serve();
    }
    let shell = &Shell::new();
    let member = log_member(shell, "a", "g", &["broken".into()]);
    let group = flags(&[&member.address]);
    until("the key is blocked", || {
        shell.json(&format!("blocked {group}")).pop().filter(|it| it["waiting"] == 1)
    });

    let [plan, notes] =
        shell.run(&format!("rules add pause --key broken --topic a --dry-run {group}"), 0);
    assert!(plan.ends_with("would pause key broken in a (matches 2 fetched messages)\n"), "{plan}");
    assert_eq!(notes, "");
    let limit =
        |rate| format!("rules add limit --tenant of-brokn --rate {rate} --id to-{rate} {group}");
    shell.fails(&limit(1), 0, "warning: the rule matches no fetched");
    shell.fails(&limit(2), 0, "warning: rule to-2 overrides the rate of rule to-1");
    shell.fails(
        &format!("rules add limit --key k --rate 1 --topic a --dry-run {group}"),
        1,
        "limits one topic",
    );

    shell.run(&format!("limit concurrency 30 {group}"), 0);
    let [status, _] = shell.run(&format!("status {group}"), 0);
    let words = status.split_whitespace().collect::<Vec<_>>().join(" ");
    assert!(
        words.contains("concurrency_limit 30 the rules file 30") && words.contains(" log a "),
        "{status}"
    );

    let seek = format!("seek --partition a/0 --to 2100-01-01 {group}");
    let effect = "from 0 to 2 (skips 2 offsets, with up to 2 unfinished messages";
    shell.fails(&seek, 1, "add --skip");
    shell.fails(&format!("{seek} --no-skip"), 1, "this seek goes forward");
    assert!(shell.run(&format!("{seek} --skip --dry-run"), 0)[0].contains(effect));
    assert!(shell.run(&format!("{seek} --skip"), 0)[0].contains(effect));
    let back = format!("seek --partition a/0 --to 2001-01-01 {group}");
    until("the seek back", || {
        shell.command(&back).output().unwrap().status.success().then_some(())
    });
}

#[test]
fn the_status_shows_versions_and_says_when_they_differ() {
    let shell = &Shell::new();
    let own = format!("keylane {}\n", keylane_service::operator::BUILD);
    assert_eq!(shell.run("--version", 0)[0], own);

    let member = |id: &str, version: &str, commit: Option<&str>| {
        let member = json!({"id": id, "group": "g", "version": version, "commit": commit});
        respond_with(json!({"member": member, "partitions": [], "unowned": []}).to_string())
    };
    let new = ["a", "b"].map(|id| member(id, "0.1.7", Some("0123abcd"))).join(",");
    let [same, _] = shell.run(&format!("status --admin {new}"), 0);
    assert_eq!(same.matches("0.1.7 (0123abcd)").count(), 2, "{same}");
    let [mixed, _] = shell.run(&format!("status --admin {new},{}", member("c", "0.1.0", None)), 0);
    assert!(mixed.contains("different versions: 1 on 0.1.0, 2 on 0.1.7 (0123abcd)."), "{mixed}");
}

/// A server that is not a member, and responds to every request with a page.
fn stranger() -> String {
    respond_with("<p>".to_owned())
}

fn respond_with(body: String) -> String {
    let head = "HTTP/1.1 200 OK\r\nConnection: close";
    let response = format!("{head}\r\nContent-Length: {}\r\n\r\n{body}", body.len());
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap().to_string();
    std::thread::spawn(move || {
        for mut stream in listener.incoming().flatten() {
            let lines = BufReader::new(&stream).lines().map_while(Result::ok);
            lines.take_while(|line| !line.is_empty()).for_each(drop);
            _ = stream.write_all(response.as_bytes());
            // Closing with an unread request body would reset the connection.
            _ = std::io::copy(&mut stream, &mut std::io::sink());
        }
    });
    address
}
