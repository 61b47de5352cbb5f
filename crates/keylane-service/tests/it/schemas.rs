//! A service with a schema registry. Data from other implementations is covered by the command's
//! tests.

mod evolution;
mod forms;
mod limits;
mod registry;
mod values;

use std::time::Instant;

use keylane::log::Record;
use keylane_service::{BatchOutcome, Call, Outcome, Service};
use keylane_testkit::wait::until;

use crate::fixture::{Member, Seen, Topic, fill_log, on_log, queue, try_start};
use registry::Registry;

const FIRST: &str = r#"{"type": "record", "name": "Hook", "fields": [{"name": "n", "type": "int"},
    {"name": "endpoint", "type": "string"}]}"#;
/// A second schema with the same encoding, and an additional null field at the end.
const SECOND: &str = r#"{"type": "record", "name": "Hook", "fields": [{"name": "n", "type": "int"},
    {"name": "endpoint", "type": "string"}, {"name": "note", "type": "null"}]}"#;

#[derive(serde::Deserialize)]
struct Hook {
    n: u8,
}

fn framed(id: u32, data: &[u8]) -> Vec<u8> {
    [&[0], &id.to_be_bytes()[..], data].concat()
}

/// A hook for the endpoint `e`, with a number below 64.
fn hook(id: u32, n: u8) -> Vec<u8> {
    framed(id, &[n * 2, 2, b'e'])
}

struct Rig {
    topic: Topic,
    registry: Registry,
    seen: Seen<u8>,
}

impl Rig {
    fn new() -> Self {
        let rig = Self { topic: Topic::new(), registry: Registry::start(), seen: Seen::default() };
        rig.registry.add(1, FIRST);
        rig
    }

    fn send(&self, index: u32, payload: Vec<u8>) {
        self.topic.script.produce_with(queue(index), |message| message.with_payload(payload));
    }

    fn service(&self) -> Service<Hook> {
        let url = self.registry.url.replace("//", "//me:hunter2@");
        let service = self.topic.service(&[("schema_registry.url", &url)]);
        service.json().key_field("/endpoint").tenant_field("/endpoint")
    }

    fn start(&self) -> Member {
        Member::start(self.service().run(self.seen.clone(), async |hook, call: Call<Seen<u8>>| {
            assert_eq!([call.key(), call.tenant()], [Some(&b"e"[..]); 2]);
            call.state().lock().push(hook.n);
            Outcome::Done
        }))
    }

    fn await_seen(&self, expected: &[u8]) {
        until("the calls", || self.seen.lock().len() >= expected.len());
        assert_eq!(*self.seen.lock(), expected);
    }
}

fn await_problem(member: &Member, text: &str) -> String {
    until(text, || member.get("/health").to_string().contains(text));
    member.get("/status").to_string() + &member.get("/health").to_string()
}

#[test]
fn versions_and_plain_json_share_a_topic_with_each_kind_of_handler() {
    for kind in 0..4 {
        let rig = Rig::new();
        rig.registry.add(2, SECOND);
        for payload in [hook(1, 0), hook(2, 1), br#"{"n":2,"endpoint":"e"}"#.into(), hook(1, 3)] {
            rig.send(0, payload);
        }
        let push =
            |seen: &Seen<u8>, hooks: &[Hook]| seen.lock().extend(hooks.iter().map(|it| it.n));
        let (service, seen) = (rig.service(), rig.seen.clone());
        let _member = match kind {
            0 => rig.start(),
            1 => Member::start(service.run_blocking(seen, move |hook, call| {
                push(call.state(), &[hook]);
                Outcome::Done
            })),
            2 => Member::start(service.run_batches(seen, move |hooks, batch| {
                push(batch.state(), &hooks);
                async { BatchOutcome::Done }
            })),
            _ => Member::start(service.run_blocking_batches(seen, move |hooks, batch| {
                push(batch.state(), &hooks);
                BatchOutcome::Done
            })),
        };
        rig.await_seen(&[0, 1, 2, 3]);
        assert_eq!(rig.registry.requests().len(), 2);
    }
}

#[test]
fn an_outage_holds_only_the_queue_that_needs_a_new_schema() {
    for status in [503, 401, 404] {
        let rig = Rig::new();
        rig.topic.script.assign(queue(1));
        rig.registry.add(2, SECOND);
        rig.send(0, hook(1, 0));
        let member = rig.start();
        rig.await_seen(&[0]);
        rig.registry.fail_with(Some(status));
        rig.send(0, hook(2, 2));
        rig.send(0, hook(1, 3));
        let shown = await_problem(&member, &format!("HTTP {status}"));
        assert!(
            shown
                .contains(&format!("waits for schema 2: the schema registry {}", rig.registry.url))
        );
        // The second string is the login in Base64.
        assert!(!shown.contains("hunter2") && !shown.contains("bWU6aHVudGVyMg"), "{shown}");
        rig.send(1, hook(1, 1));
        rig.await_seen(&[0, 1]);
        rig.registry.fail_with(None);
        rig.await_seen(&[0, 1, 2, 3]);
        until("health", || !member.get("/health").to_string().contains("schema"));
        assert!(rig.topic.dead_offsets().is_empty());
        assert!(rig.registry.requests()[0].contains("Basic bWU6aHVudGVyMg=="));
    }
}

#[test]
fn held_messages_survive_a_rebalance_and_a_stop() {
    let rig = Rig::new();
    for payload in [hook(1, 0), hook(2, 1), hook(2, 2)] {
        rig.send(0, payload);
    }
    let member = rig.start();
    await_problem(&member, "offset 1 waits for schema 2");
    rig.topic.await_commit(1);
    rig.topic.script.begin_revoke(queue(0));
    rig.topic.script.wait_for("the release", |state| state.is_released(queue(0)));
    until("health", || !member.get("/health").to_string().contains("schema"));
    rig.topic.script.assign(queue(0));
    await_problem(&member, "offset 1 waits for schema 2");
    member.stop();
    assert_eq!(rig.topic.script.committed(queue(0)), Some(1));

    rig.registry.add(2, SECOND);
    let service = rig.service().source(rig.topic.script.restart());
    rig.topic.script.assign(queue(0));
    let _member = Member::start(service.run_blocking(rig.seen.clone(), |hook, call| {
        call.state().lock().push(hook.n);
        Outcome::Done
    }));
    rig.await_seen(&[0, 1, 2]);
}

#[test]
fn a_wrong_registry_empties_no_topic_and_is_not_flooded() {
    let rig = Rig::new();
    (0..6_000).for_each(|n| rig.send(0, hook(100 + n, 0)));
    let began = Instant::now();
    let member = rig.start();
    await_problem(&member, "Check that schema_registry.url is the producers' registry");
    until("the burst", || rig.registry.requests().len() > 110);
    let requests = rig.registry.requests().len();
    assert!(requests as f64 <= 102.0 + 20.0 * began.elapsed().as_secs_f64(), "{requests}");
    assert!(rig.topic.dead_offsets().is_empty() && rig.seen.lock().is_empty());
    assert!(rig.topic.script.look(|state| state.is_paused(queue(0))));
    assert_eq!(rig.topic.script.committed(queue(0)).unwrap_or(0), 0);
}

#[test]
fn an_unknown_id_among_good_messages_is_malformed_and_keeps_its_bytes() {
    let rig = Rig::new();
    let payloads = [hook(900_000_000, 9), hook(1, 0), framed(1, &[2, 99]), hook(1, 1)];
    payloads.iter().for_each(|payload| rig.send(0, payload.clone()));
    let _member = rig.start();
    rig.topic.await_commit(4);
    rig.await_seen(&[0, 1]);
    let mut letters = rig.topic.letters.letters();
    letters.sort_by_key(|letter| letter.message.offset());
    let bytes: Vec<_> = letters.iter().map(|letter| letter.message.payload().unwrap()).collect();
    assert_eq!(bytes, [&payloads[0], &payloads[2]]);
    let reasons = format!("{letters:?}");
    assert!(
        reasons.contains("names schema 9") && reasons.contains("not fit schema 1"),
        "{reasons}"
    );
}

#[test]
fn a_new_id_that_the_registry_lacks_for_seconds_loses_nothing() {
    let rig = Rig::new();
    (0..6).for_each(|n| rig.send(0, hook(1 + u32::from(n % 2), n)));
    let _member = rig.start();
    let lookups = || rig.registry.requests().iter().filter(|it| it.contains("ids/2 ")).count();
    until("three lookups", || lookups() >= 3 || !rig.topic.dead_offsets().is_empty());
    assert_eq!(rig.topic.dead_offsets(), [0; 0]);
    rig.registry.add(2, SECOND);
    rig.await_seen(&[0, 1, 2, 3, 4, 5]);
}

#[test]
fn a_backlog_passes_in_order_and_the_source_is_resumed() {
    let rig = Rig::new();
    let numbers: Vec<_> = (0..64).cycle().take(6_000).collect();
    // No registry has this id, so it is not requested.
    rig.send(0, hook(u32::MAX, 0));
    numbers.iter().for_each(|n| rig.send(0, hook(1, *n)));
    let _member = rig.start();
    rig.await_seen(&numbers);
    rig.topic.await_commit(6_001);
    rig.topic.script.wait_for("the resume", |state| !state.is_paused(queue(0)));
    assert_eq!((rig.topic.dead_offsets(), rig.registry.requests().len()), (vec![0], 1));
}

#[test]
fn keys_are_decoded_on_request() {
    let rig = Rig::new();
    rig.registry.add(7, r#""string""#);
    rig.registry.add(8, r#"["null", "string"]"#);
    for key in [framed(7, b"\x02k"), framed(8, b"\x02\x02k"), b"k".into(), framed(7, b"\x7f")] {
        rig.topic.script.produce_with(queue(0), |it| it.with_key(key).with_payload(hook(1, 0)));
    }
    let settings = [("schema_registry.url", &*rig.registry.url), ("schema_registry.keys", "true")];
    let keys = Seen::<Vec<u8>>::default();
    let service = rig.topic.service(&settings).json::<Hook>();
    let _member = Member::start(service.run_blocking(keys.clone(), |_, call| {
        call.state().lock().push(call.key().unwrap().into());
        Outcome::Done
    }));
    rig.topic.await_commit(4);
    assert_eq!((keys.lock().concat(), rig.topic.dead_offsets()), (b"kkk".into(), vec![3]));
}

#[test]
fn the_check_names_a_missing_or_unavailable_registry() {
    let (folder, registry) = (tempfile::tempdir().unwrap(), Registry::start());
    registry.add(1, FIRST);
    fill_log(folder.path(), [Record::new().with_payload(&hook(1, 0))]);
    let check = |settings: &[(&str, &str)]| {
        let service = on_log(folder.path(), settings).json::<Hook>().key_field("/endpoint");
        service.run((), async |_, _| Outcome::Done).check().to_string()
    };
    let report = check(&[]);
    assert!(report.contains("wire format, with schema 1; set schema_registry.url"), "{report}");
    let url = [("schema_registry.url", &*registry.url)];
    let report = check(&url);
    assert!(report.contains("1 of 1 messages (100 %) have the key_field"), "{report}");
    registry.fail_with(Some(401));
    let report = check(&url);
    assert!(report.contains("refuses the login: HTTP 401"), "{report}");
}

#[test]
fn invalid_settings_are_named_without_their_secrets() {
    for (name, value, expected) in [
        ("url", "me:hunter2@registry", "schema_registry.url"),
        ("password", "hunter2", "set username and password"),
        ("token", "hunter2\nx", "control character"),
        ("token_file", "/no/such/file", "has no token in /no/such/file"),
    ] {
        let name = format!("schema_registry.{name}");
        let service =
            Topic::new().service(&[("schema_registry.url", "http://127.0.0.1:1"), (&name, value)]);
        let error = try_start(service.run((), async |_, _| Outcome::Done)).unwrap_err().to_string();
        assert!(error.contains(expected) && !error.contains("hunter2"), "{error}");
    }
}

#[cfg(feature = "kafka")]
#[test]
fn a_properties_file_gives_its_login_only_to_its_own_registry() {
    use keylane::{Message, Offset};
    use keylane_service::{SchemaRegistry, Settings};

    let [own, other] = [Registry::start(), Registry::start()];
    let file = tempfile::NamedTempFile::new().unwrap();
    let login = "basic.auth.credentials.source=USER_INFO\nbasic.auth.user.info=me:hunter2";
    std::fs::write(&file, format!("schema.registry.url={}\n{login}", own.url)).unwrap();
    let settings = Settings::new().set("kafka.properties_file", file.path().display(), "test");
    for mut settings in [settings.clone(), settings.set("schema_registry.url", &other.url, "test")]
    {
        let registry = SchemaRegistry::from_settings(&mut settings).unwrap().unwrap();
        registry.fetch(&Message::new(queue(0), Offset::ZERO).with_payload(hook(1, 0))).unwrap();
    }
    assert!(own.requests()[0].contains("Basic bWU6aHVudGVyMg=="));
    assert!(!other.requests()[0].contains("Basic"));
}
