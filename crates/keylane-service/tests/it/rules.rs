//! Rules and limits: the admin API, the watched file, restarts and rebalances.

use std::fs;
use std::path::PathBuf;

use keylane_service::{Launch, Outcome};
use keylane_testkit::wait::until;
use serde_json::{Value, json};
use tempfile::TempDir;

use crate::fixture::{Member, Topic, queue, try_start};

const PAUSE_A: &str = "[[rules]]\nid = 'p'\nkey = 'a'\naction = 'pause'\n";

struct RulesFile {
    path: PathBuf,
    _folder: TempDir,
}

impl RulesFile {
    fn new(text: &str) -> Self {
        let folder = tempfile::tempdir().unwrap();
        let file = Self { path: folder.path().join("rules.toml"), _folder: folder };
        file.write(text);
        file
    }

    /// Replaces the file atomically, as a stalled test must not leave it empty for two polls.
    fn write(&self, text: &str) {
        let temporary = self.path.with_extension("test");
        fs::write(&temporary, text).unwrap();
        fs::rename(temporary, &self.path).unwrap();
    }

    fn text(&self) -> String {
        fs::read_to_string(&self.path).unwrap()
    }

    fn launch(&self, topic: &Topic, all: &[(&str, &str)]) -> Launch {
        let own = [("rules_file", self.path.to_str().unwrap()), ("commit_interval", "5ms")];
        topic.service(&[&own, all].concat()).run((), async |_, _| Outcome::Done)
    }

    fn start(&self, topic: &Topic) -> Member {
        Member::start(self.launch(topic, &[]))
    }
}

/// Returns the id and the durability of each rule.
fn rules(member: &Member) -> Value {
    let response = member.get("/rules");
    let rules = response["rules"].as_array().unwrap();
    rules.iter().map(|rule| json!([rule["id"], rule["durable"]])).collect()
}

fn await_blocked(member: &Member, key: &str) {
    until("the paused key", || member.get("/blocked")[0]["key"] == key);
}

#[test]
fn a_rule_from_the_api_survives_a_restart_and_covers_what_was_not_fetched() {
    let file = RulesFile::new("# Owned by the payments team.\n");
    let first = file.start(&Topic::new());
    let until = json!({ "offsets": { "hooks/0": 2_000 } });
    let rule = json!({ "id": "flood", "key_hex": "61", "action": "dead_letter", "until": until });
    let response = first.post("/rules/add", rule);
    assert_eq!(response.json(), json!({ "id": "flood", "durable": true, "why": null }));
    first.stop();
    assert!(file.text().starts_with("# Owned by the payments team.\n"), "{}", file.text());

    let topic = Topic::new();
    (0..2_001).for_each(|_| topic.send("a", ""));
    let second = file.start(&topic);
    topic.await_commit(2_001);
    assert_eq!((second.metrics().delivered, topic.dead_offsets()), (1, (0..2_000).collect()));
    assert_eq!(
        second.post("/rules/remove", json!({ "id": "flood" })).summary(),
        "200 durable=true"
    );
    assert_eq!(second.post("/rules/remove", json!({ "id": "flood" })).summary(), "404 no_rule");
    assert!(!file.text().contains("flood") && file.text().contains("payments"), "{}", file.text());
    second.stop();
}

#[test]
fn an_invalid_file_keeps_the_previous_rules_through_a_rebalance() {
    let (topic, file) = (Topic::new(), RulesFile::new(PAUSE_A));
    ["a", "b"].into_iter().for_each(|key| topic.send(key, ""));
    let member = file.start(&topic);
    await_blocked(&member, "a");
    for (text, error) in [
        ("[[rules]\n", "rules.toml line 1"),
        ("[[rule]]\nkey = 'a'", "unknown field `rule`"),
        ("[[rules]]\nkey = 'a'\naction = 'skip'", "rule 1: skip and dead_letter need until"),
        ("[limits]\nrate_limit.per_second = 1\nkey_rate_limit.per_second = 0", "key_rate_limit"),
        ("limits.concurrency_limit = 1\nrules = [{ tenant = 't', action = 'pause' }]", "tenant"),
        (&PAUSE_A.repeat(2), "an earlier rule has the id p"),
    ] {
        file.write(text);
        until(error, || member.get("/health")["problems"][0]["what"].to_string().contains(error));
        let limits = &member.get("/status")["limits"];
        assert_eq!((&limits["concurrency"], rules(&member)), (&json!(1_000), json!([["p", true]])));
        let refused = try_start(file.launch(&Topic::new(), &[])).unwrap_err();
        assert!(refused.is_settings() && refused.to_string().contains(error), "{refused}");
    }
    fs::remove_file(&file.path).unwrap();
    until("the loss", || member.get("/rules")["rules_file"]["error"].to_string().contains("read "));
    until("the probe", || member.probe("/health").1.contains("rules_file"));
    until("the metric", || member.probe("/metrics").1.contains("keylane_rules_file_invalid 1"));
    assert_eq!(member.probe("/health/ready").0, 200);

    topic.script.begin_revoke(queue(0));
    topic.script.wait_for("the release", |state| state.is_released(queue(0)));
    topic.script.assign(queue(0));
    await_blocked(&member, "a");
    assert_eq!(topic.script.committed(queue(0)).unwrap_or(0), 0);
    file.write("rules = []");
    topic.await_commit(2);
    until("health", || member.probe("/health").0 == 200);
    member.stop();
}

#[test]
fn members_that_share_a_file_lose_no_concurrent_change() {
    let file = RulesFile::new("");
    let members = [(); 2].map(|()| file.start(&Topic::new()));
    std::thread::scope(|scope| {
        for (number, member) in members.iter().enumerate() {
            scope.spawn(move || {
                for key in (0..10).map(|n| format!("{number}\n\"{n}")).chain(["same".to_owned()]) {
                    let response =
                        member.post("/rules/add", json!({ "key": key, "action": "pause" }));
                    assert_eq!(response.summary(), "200 durable=true");
                }
            });
        }
    });
    for member in members {
        until("all rules", || member.0.consumer().rules().len() == 21);
        member.stop();
    }
}

#[test]
fn a_change_that_cannot_be_stored_applies_and_says_so() {
    let (topic, file) = (Topic::new(), RulesFile::new(PAUSE_A));
    let mut permissions = file.path.metadata().unwrap().permissions();
    permissions.set_readonly(true);
    fs::set_permissions(&file.path, permissions).unwrap();
    let member = file.start(&topic);
    let until = json!({ "offsets": { "hooks/0": 1 } });
    let skip = json!({ "id": "s", "key": "b", "action": "skip", "until": until });
    let response = member.post("/rules/add", skip.clone()).json();
    assert!(response["durable"] == false && response["why"].to_string().contains("read-only"));
    assert_eq!(rules(&member), json!([["p", true], ["s", false]]));
    topic.send("b", "");
    topic.await_commit(1);
    assert_eq!((member.metrics().skipped, file.text()), (1, PAUSE_A.to_owned()));
    let remove = |id| member.post("/rules/remove", json!({ "id": id })).summary();
    assert_eq!([remove("p"), remove("s")], ["409 rules_file", "200 durable=true"]);
    assert_eq!(rules(&member), json!([["p", true]]));
    member.stop();

    let member = Member::start(Topic::new().service(&[]).run((), async |_, _| Outcome::Done));
    assert_eq!(member.post("/rules/add", skip).json()["why"], "no rules file is configured");
    member.stop();
}

#[test]
fn an_invalid_rule_is_refused_and_not_stored() {
    let file = RulesFile::new("");
    let member = file.start(&Topic::new());
    for rule in [
        json!({ "action": "pause" }),
        json!({ "key": "a", "tenant": "t", "action": "pause" }),
        json!({ "key_hex": "6", "action": "pause" }),
        json!({ "key": r#""a\xff""#, "action": "pause" }),
        json!({ "key": "\"aaa\"… (600 bytes)", "action": "pause" }),
        json!({ "key": "(hidden)", "action": "pause" }),
        json!({ "key": "a", "action": "pause", "id": "a b" }),
        json!({ "key": "a", "action": "dead_letter" }),
        json!({ "key": "a", "action": "skip", "until": { "offsets": { "hooks": 1 } } }),
        json!({ "key": "a", "action": "limit", "rate": { "per_second": 0 } }),
        json!({ "tenant": "t", "action": "pause" }),
    ] {
        assert_eq!(member.post("/rules/add", rule.clone()).summary(), "400 invalid", "{rule}");
    }
    assert_eq!((rules(&member), file.text()), (json!([]), String::new()));
    member.stop();
}

#[test]
fn the_files_limits_override_the_settings_until_they_are_deleted() {
    let file = RulesFile::new("limits.concurrency_limit = false");
    let start = || Member::start(file.launch(&Topic::new(), &[("concurrency_limit", "9")]));
    let limit = |member: &Member| member.metrics().flow.concurrency_limit.unwrap();
    let first = start();
    assert_eq!(limit(&first), 1_000);
    for change in
        [json!({ "concurrency_limit": 3 }), json!({ "rate_limit": { "per_second": 0.5 } })]
    {
        assert_eq!(first.post("/limit", change).summary(), "204 durable=true");
    }
    first.stop();
    let second = start();
    let rate = || second.get("/status")["limits"]["rate_limit"].clone();
    assert_eq!((limit(&second), rate()), (3, json!({ "per_second": 0.5 })));
    file.write("# Nothing.");
    until("the setting", || limit(&second) == 9 && rate().is_null());
    second.stop();
}

#[test]
fn a_tenants_rule_covers_all_of_its_keys_and_shows_in_the_status() {
    let (topic, file) =
        (Topic::new(), RulesFile::new("rules = [{ tenant = 'acme', action = 'pause' }]"));
    for (key, customer) in [("a", "acme"), ("b", "acme"), ("c", "other")] {
        topic.send(key, &format!(r#"{{"customer": "{customer}"}}"#));
    }
    let member = Member::start(file.launch(&topic, &[("tenant_field", "/customer")]));
    until("the tenant", || {
        let status = member.get("/status");
        let tenant =
            ["tenant", "tenant_hex", "state", "waiting"].map(|it| &status["tenants"][0][it]);
        status["counters"]["succeeded"] == 1
            && json!(tenant) == json!(["acme", "61636d65", "paused", 2])
    });
    let id = &rules(&member)[0][0];
    assert_eq!(member.post("/rules/remove", json!({ "id": id })).summary(), "200 durable=true");
    topic.await_commit(3);
    member.stop();
}

#[test]
fn a_missing_file_prevents_the_start_and_is_not_created_by_a_change() {
    let file = RulesFile::new(PAUSE_A);
    let running = file.start(&Topic::new());
    fs::remove_file(&file.path).unwrap();
    let refused = try_start(file.launch(&Topic::new(), &[])).unwrap_err();
    assert!(refused.is_settings() && refused.to_string().contains("`rules = []`"), "{refused}");
    let rule = json!({ "id": "q", "key": "q", "action": "pause" });
    assert_eq!(running.post("/rules/add", rule).summary(), "200 durable=false");
    assert!(!file.path.exists());
    assert_eq!(rules(&running), json!([["p", true], ["q", false]]));
    running.stop();
}

#[test]
fn a_file_that_an_earlier_release_creates_anew_drops_rules_only_without_its_first_line() {
    const CREATED: &str = "# Created by the admin API at 2026-03-01T14:30:00.000Z\n";
    const LIMIT: &str = "limits.concurrency_limit = 3\n";
    for (before, after) in [(PAUSE_A, LIMIT), (LIMIT, PAUSE_A)] {
        let file = RulesFile::new(before);
        let member = file.start(&Topic::new());
        let controls = || (rules(&member), member.metrics().flow.concurrency_limit);
        let earlier = controls();
        file.write(&format!("{CREATED}{after}"));
        until("the problem", || member.get("/health").to_string().contains("was created anew"));
        assert_eq!(controls(), earlier);
        file.write(after);
        until("the new version", || controls().0 != earlier.0 && controls().1 != earlier.1);
        member.stop();
    }
}

#[test]
#[ignore = "long: cargo xtask ci --only scenarios"]
fn the_file_has_a_size_limit_that_no_change_can_exceed() {
    let file = RulesFile::new(&format!("#{}\n", "x".repeat((8 << 20) - 2)));
    let member = file.start(&Topic::new());
    let response = member.post("/rules/add", json!({ "key": "a", "action": "pause" })).json();
    assert_eq!(response["durable"], false, "{response}");
    assert!(response["why"].to_string().contains("limit of 8 MiB"), "{response}");
    member.stop();
    file.write(&format!("{}\n", file.text()));
    let refused = try_start(file.launch(&Topic::new(), &[])).unwrap_err();
    assert!(refused.to_string().ends_with("exceeds the limit of 8 MiB"), "{refused}");
}

#[test]
fn a_file_that_is_emptied_in_place_lifts_no_pause() {
    let (topic, file) = (Topic::new(), RulesFile::new(PAUSE_A));
    (0..10).for_each(|_| topic.send("a", ""));
    let member = file.start(&topic);
    await_blocked(&member, "a");
    fs::write(&file.path, "").unwrap();
    until("the problem", || {
        !member.problems("rules_file").is_empty() || member.metrics().delivered > 0
    });
    assert_eq!(member.metrics().delivered, 0);
    assert!(member.problems("rules_file")[0].contains("write `rules = []`"));
    // A change must not fill the file either, which would drop the pause.
    let other = json!({ "id": "q", "key": "b", "action": "pause" });
    assert_eq!(member.post("/rules/add", other).summary(), "200 durable=false");
    fs::write(&file.path, PAUSE_A).unwrap();
    until("the new version", || member.problems("rules_file").is_empty());
    assert_eq!(
        (rules(&member), member.metrics().delivered),
        (json!([["p", true], ["q", false]]), 0)
    );
    // An empty file that atomically replaces the old one, as with a ConfigMap, is intentional and
    // clears the rules.
    file.write("");
    topic.await_commit(10);
    member.stop();
}

#[test]
fn removing_the_last_rule_reaches_the_members_that_share_the_file() {
    let file = RulesFile::new(PAUSE_A);
    let [one, other] = [(); 2].map(|()| file.start(&Topic::new()));
    assert_eq!(one.post("/rules/remove", json!({ "id": "p" })).summary(), "200 durable=true");
    assert_eq!(file.text(), "rules = []\n");
    until("the removal", || rules(&other) == json!([]));
    other.post("/rules/add", json!({ "id": "q", "key": "b", "action": "pause" }));
    until("the next rule", || rules(&one) == json!([["q", true]]));
    _ = [one, other].map(Member::stop);
}

#[test]
fn a_stored_concurrency_limit_is_capped_at_the_members_workers() {
    let file = RulesFile::new("limits.concurrency_limit = 30");
    let path = [("rules_file", file.path.to_str().unwrap())];
    let in_code = Topic::new().service(&path).engine(|builder| builder.shards(16));
    for launch in [
        file.launch(&Topic::new(), &[("open_max", "16")]),
        in_code.run_blocking((), |_, _| Outcome::Done),
    ] {
        let member = Member::start(launch);
        let status = member.get("/status");
        assert_eq!(status["limits"]["concurrency"], 16);
        assert_eq!(status["stored_limits"], json!({ "concurrency_limit": 30 }));
        let warning = status["warnings"][0].as_str().unwrap();
        assert!(warning.contains("rules.toml is capped at 16,"), "{warning}");
        assert_eq!(
            member.post("/limit", json!({ "concurrency_limit": 17 })).summary(),
            "400 invalid"
        );
        member.stop();
    }
}

#[test]
fn a_member_that_starts_during_a_write_gets_the_rules() {
    let file = RulesFile::new("");
    let path = file.path.clone();
    let writer = std::thread::spawn(move || {
        std::thread::sleep(std::time::Duration::from_millis(300));
        fs::write(path, "[[rules]]\nkey = 'a'\naction = 'pause'\n").unwrap();
    });
    let member = file.start(&Topic::new());
    assert_eq!(member.get("/rules")["rules"][0]["key"], "a");
    writer.join().unwrap();
}

#[test]
fn a_rules_file_is_read_as_people_type_it() {
    let file = RulesFile::new(
        "\u{feff}limits.rate_limit = 1_000\n\
         [[rules]]\nkey = 1.10\naction = 'limit'\nrate = 5\n\
         [[rules]]\nkey = 'a'\naction = 'dead-letter'\nuntil = 1970-01-02\n\
         [[rules]]\nkey = 'b'\naction = 'Skip'\nuntil = 1970-01-01T02:00:00+01:00\n",
    );
    let member = file.start(&Topic::new());
    let found = member.get("/rules");
    let found = |index: usize, field: &str| found["rules"][index][field].clone();
    assert_eq!((found(0, "key"), found(0, "rate")), (json!("1.10"), json!({ "per_second": 5.0 })));
    assert_eq!(found(1, "action"), "dead_letter");
    let ends = [1, 2].map(|index| found(index, "until")["timestamp_ms"].clone());
    assert_eq!(ends, [86_400_000, 3_600_000]);
    let other = json!({ "key": "c", "action": "dead-letter", "until": "1970-01-03" });
    assert_eq!(member.post("/rules/add", other).summary(), "200 durable=true");
    member.stop();

    file.write("[[rules]]\nkey = 'a'\naction = 'skip'\nuntil = 2026-03-01T14:30:00");
    let error = try_start(file.launch(&Topic::new(), &[])).unwrap_err().to_string();
    assert!(error.contains("a time with an offset"), "{error}");
}
