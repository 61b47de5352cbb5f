//! The commands on the embedded log.

use std::collections::HashSet;
use std::fs;
use std::path::Path;

use keylane_harness::process::Process;
use keylane_log::{Log, LogDeadLetters, Record};
use keylane_source::{Message, Offset, QueueId};
use serde_json::json;

use crate::scenario::{Scenario, dead_letter, read_all};
use crate::{Shell, assert_fields};

const REDRIVE: &str = "dead-letters redrive --log log --topic dead";

fn open(shell: &Shell) -> Log {
    let log = Log::open(shell.path("log")).unwrap();
    ["orders", "dead"].iter().for_each(|topic| log.ensure_topic(topic, 2).unwrap());
    log
}

/// Returns the journal of the topic `dead`. Later releases must find it under this name.
fn shared_journal(shell: &Shell) -> std::path::PathBuf {
    shell.path("log/redrive-aceaef092d56db74.journal")
}

fn sink(shell: &Shell) -> LogDeadLetters {
    LogDeadLetters::new(open(shell).producer("dead").unwrap())
}

#[test]
fn analyze_list_and_redrive_leave_no_group() {
    let shell = &Shell::new();
    Scenario {
        shell,
        source: "--log log".into(),
        topic: "orders".into(),
        dead: "dead".into(),
        client: &|| Box::new(open(shell)),
        sink: &|| Box::new(sink(shell)),
    }
    .run();
    assert!(["orders", "dead"].iter().all(|topic| open(shell).groups(topic).unwrap().is_empty()));
}

#[test]
fn a_killed_redrive_resumes_without_loss() {
    let shell = Shell::new();
    let message = |n| {
        Message::new(QueueId::new("orders", 0), Offset::new(n).unwrap()).with_payload(n.to_string())
    };
    let messages: Vec<_> = (0..5_000).map(message).collect();
    dead_letter(&mut sink(&shell), &messages, "outage");
    let mut child = Process::spawn(&mut shell.command(REDRIVE)).unwrap();
    let journal = shell.path("keylane-redrive.journal");
    while fs::metadata(shared_journal(&shell)).map_or(0, |file| file.len()) < 1_000 {
        if child.try_wait().unwrap().is_some() {
            break;
        }
        std::thread::sleep(std::time::Duration::from_millis(1));
    }
    child.kill();
    // Tear the last line too.
    for journal in [journal, shared_journal(&shell)] {
        let lines = fs::read(&journal).unwrap();
        fs::write(&journal, &lines[..lines.len() - 3]).unwrap();
    }

    shell.run(REDRIVE, 0);
    assert_eq!(shell.json(REDRIVE)[0]["sent"], 0);
    let (stored, mut seen) = (read_all(&mut open(&shell), "orders"), HashSet::new());
    assert!(stored.len() <= 5_501, "{}", stored.len());
    let first_copies = stored.iter().map(Message::payload).filter(|payload| seen.insert(*payload));
    assert!(first_copies.eq(messages.iter().map(Message::payload)));
}

#[test]
fn a_redrive_that_cannot_work_changes_nothing() {
    let shell = Shell::new();
    shell.fails(REDRIVE, 3, "log");
    assert!(!shell.path("log").exists());
    open(&shell).producer("dead").unwrap().send(&Record::new().with_payload("foreign")).unwrap();
    fs::write(shell.path("notes"), "precious").unwrap();
    shell.fails(REDRIVE, 1, "names no origin topic");
    shell.fails(&format!("{REDRIVE} --to typo --dry-run"), 3, "typo");
    shell.fails(&format!("{REDRIVE} --to orders --journal notes"), 3, "not a redrive journal");
    shell.fails(&format!("{REDRIVE} --since 1h --until 2h"), 2, "must be earlier");
    assert_eq!(fs::read(shell.path("notes")).unwrap(), b"precious");
    for (options, sent) in [("", 1), ("", 0), ("--again", 1)] {
        assert_eq!(shell.json(&format!("{REDRIVE} --to orders {options}"))[0]["sent"], sent);
    }
    assert_eq!(read_all(&mut open(&shell), "orders").len(), 2);
}

/// The sample's journal has key "a" as sent to its origin, and key "b" as sent to the topic
/// "other".
#[test]
fn a_journal_of_release_3_prevents_duplicates() {
    let shell = Shell::new();
    let sample = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/samples/release-3");
    fs::create_dir(shell.path("log")).unwrap();
    let log = ["checkpoint", "manifest", "mark", "segment-00000001"].map(|it| format!("log/{it}"));
    for name in log.iter().map(String::as_str).chain(["keylane-redrive.journal"]) {
        fs::copy(sample.join(name), shell.path(name)).unwrap();
    }
    let to_other = &shell.json(&format!("{REDRIVE} --to other --dry-run"))[0];
    assert_fields(to_other, json!({"sent": 3, "already_sent": 1}));
    assert_fields(&shell.json(REDRIVE)[0], json!({"sent": 2, "already_sent": 2}));
    let stored = read_all(&mut Log::open(shell.path("log")).unwrap(), "orders");
    let payloads: Vec<_> = stored.iter().map(|it| it.payload().unwrap()).collect();
    assert_eq!(payloads, [b"0", b"2", b"1", b"3"]);
    // The sample's entries now count in other folders too.
    let elsewhere = REDRIVE.replace("--log log", &format!("--log {}", shell.path("log").display()));
    assert_fields(&Shell::new().json(&elsewhere)[0], json!({"sent": 0, "already_sent": 4}));
}

fn store_one_letter(shell: &Shell, message: Message) {
    dead_letter(&mut sink(shell), &[message], "outage");
}

fn order() -> Message {
    Message::new(QueueId::new("orders", 0), Offset::ZERO)
}

#[test]
fn a_redrive_from_another_folder_sends_nothing_unless_asked_to() {
    let shell = Shell::new();
    store_one_letter(&shell, order());
    assert_eq!(shell.json(REDRIVE)[0]["sent"], 1);
    let other = Shell::new();
    let settings = format!("log.folder = {:?}\ndead_letter_topic = 'dead'", shell.path("log"));
    fs::write(other.path("hooks.toml"), settings).unwrap();
    assert_eq!(other.json("dead-letters list --config hooks.toml")[0]["redriven"], true);
    for (options, sent) in [("", 0), ("--journal new", 0), ("--again", 1)] {
        let result = other.json(&format!("dead-letters redrive --config hooks.toml {options}"));
        assert_eq!(result[0]["sent"], sent, "{options}");
    }
    assert_eq!(read_all(&mut open(&shell), "orders").len(), 2);
}

#[test]
fn a_redrive_that_would_reach_another_group_needs_a_topic_or_a_flag() {
    let shell = Shell::new();
    store_one_letter(&shell, order());
    let join = |group| drop(open(&shell).source("orders", group).unwrap());
    join("billing");
    assert_eq!(shell.json(&format!("{REDRIVE} --dry-run"))[0]["sent"], 1);
    join("shipping");
    for part in ["\"shipping\"", "--to", "--all-groups"] {
        shell.fails(REDRIVE, 3, part);
    }
    shell.fails(&format!("{REDRIVE} --to orders --dry-run"), 3, "\"shipping\"");
    assert_eq!(read_all(&mut open(&shell), "orders").len(), 0);
    open(&shell).ensure_topic("billing-again", 1).unwrap();
    assert_eq!(shell.json(&format!("{REDRIVE} --to billing-again"))[0]["sent"], 1);
    assert_eq!(shell.json(&format!("{REDRIVE} --again --all-groups"))[0]["sent"], 1);
    assert_eq!(read_all(&mut open(&shell), "orders").len(), 1);
}

#[test]
fn without_a_shared_journal_a_first_redrive_must_name_its_own() {
    let shell = Shell::new();
    store_one_letter(&shell, order());
    fs::create_dir(shared_journal(&shell)).unwrap();
    assert_eq!(shell.json(&format!("{REDRIVE} --dry-run"))[0]["sent"], 1);
    shell.fails(REDRIVE, 2, "pass --journal");
    assert_eq!(shell.json(&format!("{REDRIVE} --journal keylane-redrive.journal"))[0]["sent"], 1);
    assert_eq!(shell.json(REDRIVE)[0]["sent"], 0);
}

#[test]
fn json_shows_bytes_that_are_not_text_in_hex() {
    let shell = Shell::new();
    let headers: [(&[u8], Option<&[u8]>); 3] =
        [(b"trace", Some(b"\xff\0")), (b"\xfe", None), (b"text", Some(b"ff00"))];
    let headers = headers.map(|(name, value)| (name.to_vec(), value.map(<[u8]>::to_vec)));
    store_one_letter(
        &shell,
        order().with_key(&b"\xfd"[..]).with_headers(headers.into_iter().collect()),
    );
    let letter = &shell.json("dead-letters show --log log --topic dead")[0];
    let expected =
        [json!(["trace", {"hex": "ff00"}]), json!([{"hex": "fe"}, null]), json!(["text", "ff00"])];
    assert_eq!(letter["headers"].as_array().unwrap()[..3], expected);
    assert_fields(letter, json!({"key": null, "key_hex": "fd", "routing_key": null}));
}

#[test]
fn damage_is_found_and_repaired() {
    let shell = Shell::new();
    let producer = open(&shell).producer("orders").unwrap();
    for n in 0..10 {
        producer.send(&Record::new().with_payload(&format!("payload {n}")).to_queue(0)).unwrap();
    }
    drop(producer);
    let segment = shell.path("log/segment-00000001");
    let mut bytes = fs::read(&segment).unwrap();
    let at = bytes.windows(9).position(|window| window == b"payload 4").unwrap();
    bytes[at] ^= 1;
    fs::write(&segment, bytes).unwrap();

    assert_eq!(shell.json("log repair log --dry-run")[0]["applied"], false);
    shell.fails("log check log", 1, "`keylane log repair log`");
    assert_fields(&shell.json("log repair log")[0]["lost"][0], json!({"from": 4, "to": 5}));
    assert_fields(&shell.json("log check log")[0], json!({"clean": true, "records": 9}));
    assert_eq!(shell.json("analyze --log log --topic orders")[0]["messages"], 9);
    assert!(shell.run("log upgrade log", 0)[0].contains("already has the current format"));
}
