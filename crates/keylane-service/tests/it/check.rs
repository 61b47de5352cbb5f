//! The check before the first message, on the embedded log and on brokers that never respond.

use std::path::Path;

use keylane::log::{Log, Record};
use keylane_service::{Outcome, Service};
use serde_json::Value;

use crate::fixture::{fill_log, on_log};

/// Returns the check's warnings and faults as `level kind`, and its text.
fn check<T: Send + 'static>(service: Service<T>) -> (Vec<String>, String) {
    let check =
        service.run((), async |_, _| -> Outcome { panic!("a check calls no handler") }).check();
    let json: Value = serde_json::from_str(&check.to_json()).unwrap();
    let mut found = Vec::new();
    for finding in json["findings"].as_array().unwrap().iter().filter(|it| it["level"] != "ok") {
        assert!(finding["fix"].is_string(), "{finding}");
        found.push(["level", "kind"].map(|name| finding[name].as_str().unwrap()).join(" "));
    }
    assert_eq!(check.passed(), found.iter().all(|it| it.starts_with("warning")));
    (found, check.to_string())
}

fn service(folder: &Path, all: &[(&str, &str)]) -> Service {
    on_log(folder, &[&[("dead_letter_topic", "dead")], all].concat())
}

#[test]
fn a_sample_shows_wrong_keys_fields_and_decoders() {
    let folder = tempfile::tempdir().unwrap();
    let folder = folder.path();
    // Five changes of each of 120 rows, the last a delete. The message key is unique.
    let message = |n: usize| {
        let side = if n < 480 { "after" } else { "before" };
        (n.to_string(), format!(r#"{{"{side}": {{"id": {}}}, "shop": "s"}}"#, n % 120))
    };
    let messages: Vec<_> = (0..600).map(message).collect();
    fill_log(
        folder,
        messages.iter().map(|(key, json)| Record::new().with_key(key).with_payload(json)),
    );
    let both = ("key_field", "/after/id,/before/id");
    for (all, expected, text) in [
        (&[both, ("tenant_field", "shop")][..], &[][..], "expect 120.0× the throughput"),
        (&[], &["warning repeats"], "600 messages have 600 distinct keys"),
        (&[("unique_keys", "true")], &[], "check passed"),
        (
            &[("key_field", "/after/id")],
            &["fault key"],
            "480 of 600 messages (80 %) have the key_field /after/id",
        ),
        (
            &[("key_field", "/afer/id")],
            &["fault key"],
            "0 of 600 messages (0 %) have the key_field /afer/id",
        ),
        (&[both, ("tenant_field", "shp")], &["fault tenant"], "tenant_field /shp"),
        (&[both, ("shards", "0")], &["fault settings"], "shards is 0"),
        (&[both, ("topic", "hoks")], &["warning topic"], "it would be created empty"),
    ] {
        let (found, report) = check(service(folder, all).json::<Value>());
        assert!(found == expected && report.contains(text), "{all:?}: {report}");
    }
    let (found, report) = check(service(folder, &[both]).decode(|_| Err::<(), _>("bad\u{1b}[2J")));
    assert!(
        found == ["fault decoding"] && report.contains(r"hooks/0 offset 0: bad\u{1b}"),
        "{report}"
    );

    let log = Log::open(folder).unwrap();
    assert_eq!((log.topics().len(), log.groups("hooks").unwrap().len()), (1, 0));
    assert_eq!(check(service(folder, &[])).0, ["fault source"]);
}

#[test]
fn keyless_messages_and_keys_in_several_partitions_are_faults() {
    let folder = tempfile::tempdir().unwrap();
    let log = Log::open(folder.path()).unwrap();
    log.create_topic("hooks", 2).unwrap();
    let producer = log.producer("hooks").unwrap();
    for n in 0..100 {
        let json = format!(r#"{{"id": {}}}"#, n % 5);
        producer.send(&Record::new().to_queue(n % 2).with_payload(&json)).unwrap();
    }
    drop((producer, log));
    let (found, report) = check(service(folder.path(), &[]));
    assert!(found == ["fault key"] && report.contains("set no_key"), "{report}");
    assert_eq!(check(service(folder.path(), &[("no_key", "spread")])).0, [""; 0]);
    assert_eq!(check(service(folder.path(), &[("key_field", "id")])).0, ["fault partitions"]);
}

#[cfg(all(feature = "kafka", feature = "rocketmq"))]
#[test]
fn a_broker_that_never_responds_is_a_fault() {
    let silent = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let address = &silent.local_addr().unwrap().to_string();
    std::thread::scope(|scope| {
        for setting in ["kafka.servers", "rocketmq.servers"] {
            scope.spawn(move || {
                let all = [(setting, &**address), ("topic", "a,b"), ("group", "g")];
                let (found, report) = check(Service::new(crate::fixture::settings(&all)));
                assert!(
                    found.contains(&"fault login".to_owned()) && report.contains(address),
                    "{report}"
                );
            });
        }
    });
}

#[test]
fn it_suggests_the_id_that_copies_carry_and_refuses_that_of_an_entity() {
    let folder = tempfile::tempdir().unwrap();
    let texts: Vec<_> = (0..40).map(|n| [n % 20, n % 4].map(|it: u8| it.to_string())).collect();
    let headers: Vec<_> = texts.iter().map(|it| [(&b"id"[..], Some(it[0].as_bytes()))]).collect();
    let payloads: Vec<_> =
        texts.iter().map(|[id, user]| format!(r#"{{"id": {id}, "user": {user}}}"#)).collect();
    let record = |n: usize| {
        Record::new().with_key(&texts[n][1]).with_payload(&payloads[n]).with_headers(&headers[n])
    };
    fill_log(folder.path(), (0..40).map(record));
    for (from, expected, text) in [
        ("false", &["warning origin_id"][..], "set origin_id_from to header:id"),
        ("header:id", &[], "40 of 40 messages"),
        ("field:id", &[], "40 of 40 messages"),
        ("header:Id", &["fault origin_id"], "nearest: id"),
        ("field:user", &["fault origin_id"], "taken for duplicates"),
    ] {
        let (found, report) = check(service(folder.path(), &[("origin_id_from", from)]));
        assert!(found == expected && report.contains(text), "{from}: {report}");
    }
}

#[test]
fn it_counts_the_states_that_would_be_replaced() {
    let folder = tempfile::tempdir().unwrap();
    // Runs of five states of an order, of which the third is malformed.
    let keys: Vec<_> = (0..40).map(|n| (n / 5 % 4).to_string()).collect();
    let payload = |n| if n % 5 == 2 { "{" } else { r#"{"shop": 1}"# };
    let record = |n: usize| Record::new().with_key(&keys[n]).with_payload(payload(n));
    fill_log(folder.path(), (0..40).map(record));
    let report = |all: &[(&str, &str)]| check(service(folder.path(), all).json::<Value>()).1;
    let on = report(&[("newest_per_key", "true")]);
    assert!(on.contains("replace 20 of 40") && on.contains("stored origin ids"), "{on}");
    assert!(!report(&[]).contains("newest_per_key"));
}

/// A process that exits while librdkafka closes a client can corrupt its heap.
#[test]
fn its_threads_have_ended_when_it_returns() {
    use std::sync::atomic::{AtomicBool, Ordering::SeqCst};

    static HAS_ENDED: AtomicBool = AtomicBool::new(false);
    struct Slow;
    impl Drop for Slow {
        fn drop(&mut self) {
            std::thread::sleep(std::time::Duration::from_millis(200));
            HAS_ENDED.store(true, SeqCst);
        }
    }
    thread_local!(static SLOW: Slow = const { Slow });

    let folder = tempfile::tempdir().unwrap();
    fill_log(folder.path(), [Record::new().with_key("k").with_payload("")]);
    check(service(folder.path(), &[]).decode(|_| SLOW.with(|_| Ok::<_, String>(()))));
    assert!(HAS_ENDED.load(SeqCst));
}

#[cfg(feature = "kafka")]
#[test]
fn a_forgotten_broker_is_a_warning_in_the_check_and_at_the_start() {
    const TEXT: &str = "no broker is set, so this service reads the embedded log";
    // The default folder is relative, so the start must fail before it creates that.
    let taken = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let address = taken.local_addr().unwrap().to_string();
    let all = [("topic", "t"), ("group", "g"), ("admin.address", &address)];
    let forgotten = || Service::new(crate::fixture::settings(&all));
    assert!(check(forgotten()).1.contains(TEXT));
    let folder = tempfile::tempdir().unwrap();
    assert!(!check(service(folder.path(), &[])).1.contains(TEXT));
    crate::fixture::logged();
    crate::fixture::try_start(forgotten().run((), async |_, _| Outcome::Done)).unwrap_err();
    assert!(crate::fixture::logged().contains(TEXT));
}

#[test]
fn the_report_omits_the_value_that_a_decoder_quotes() {
    let folder = tempfile::tempdir().unwrap();
    fill_log(folder.path(), [Record::new().with_key("k").with_payload(r#""4111 1111""#)]);
    let own = service(folder.path(), &[]).decode(|json| serde_json::from_slice::<i64>(json));
    for (_, report) in [check(own), check(service(folder.path(), &[]).json::<i64>())] {
        assert!(report.contains("offset 0: invalid type, expected i64 at line 1"), "{report}");
    }
}
