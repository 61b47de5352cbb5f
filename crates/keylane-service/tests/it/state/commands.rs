//! Every command has the same result over every transport and with every store.

use keylane::source::TopicClient;
use keylane_service::operator::{Command, Operator};

use super::whole::STUCK;
use super::*;

/// One command per line: its route, its body, the result, and a part of the resulting status. The
/// member has no tenants.
const PLAIN: &str = r#"
limit {"concurrency_limit":100000} invalid /limits/concurrency_limit=null
limit {"concurrency_limit":"default","rate_limit":{"per_second":5}} invalid /limits/rate_limit=null
limit {"group_tenant_rate_limit":{"per_second":5}} invalid
limit {"concurrency_limit":7} ok /limits/concurrency_limit=7
limit {"concurrency_limit":"default"} ok /limits/concurrency_limit=null
rules/add {"tenant":"acme","action":"pause"} invalid /rules=[]
rules/add {"key":"k","action":"limit","weight":2} invalid
rules/add {"key":"k","action":"limit","rate":{"per_second":0}} invalid
rules/add {"id":"k","key":"k","action":"pause"} ok /rules/0/id="k"
resume {} still_paused
pause {} ok /paused=true
resume {} ok /paused=false
rules/remove {"id":"k"} ok /rules=[]
rules/remove {"id":"k"} no_rule
pause {"queue":"other/0"} not_assigned
pause {"queue":"hooks/07"} not_assigned
resume {"queue":"hooks/7"} not_assigned
pause {"queue":"hooks/7"} ok
resume {"queue":"hooks/7"} ok
pause {"queue":"hooks/0"} ok /partitions/0/paused=true
resume {"queue":"hooks/0"} ok /partitions/0/paused=false
unowned {"owned":[]} ok"#;

/// The commands that need a running member, which has tenants.
const OF_MEMBER: &str = r#"
rules/check {"tenant":"acme","action":"pause"} ok /counters/failed=1
rules/check {"tenant":"acme","action":"skip"} invalid
release {"tenant":"acme"} ok
rules/add {"tenant":"acme","action":"pause"} ok
release {"tenant":"acme"} still_paused
unblock {"queue":"hooks/0","offset":9,"action":"skip"} not_blocked
seek {"queue":"hooks/0","to":{"offset":9}} past_end
seek {"queue":"hooks/0","to":"latest","no_skip":true} would_skip
seek {"queue":"hooks/0","to":"latest","dry_run":true} ok
unblock {"queue":"hooks/0","offset":0,"action":"skip"} ok /counters/skipped=1
seek {"queue":"hooks/0","to":{"offset":0}} ok /counters/failed=2"#;

#[derive(Debug, Clone, Copy, PartialEq)]
enum Way {
    HttpToProcess,
    HttpToFile,
    HttpToTopic,
    ThroughAnotherMember,
    CommandToMember,
    CommandToTopic,
    NoMemberRuns,
}

pub(super) fn operator(broker: &Broker, group: &str) -> Operator {
    let broker = broker.clone();
    let connect = move || Ok(Box::new(broker.clone()) as Box<dyn TopicClient>);
    Operator::connect(connect, ("", STATE, group), Duration::from_secs(120)).unwrap()
}

fn run(table: &str, tenant_field: &str, way: Way) {
    let (broker, folder) = (&Broker::default(), tempfile::tempdir().unwrap());
    let file = folder.path().join("rules.toml");
    std::fs::write(&file, "rules = []").unwrap();
    let mut settings = [&STUCK[..], &[("tenant_field", tenant_field)]].concat();
    settings.extend(
        matches!(way, Way::HttpToProcess | Way::HttpToFile).then_some(("state_topic", "false")),
    );
    settings.extend((way == Way::HttpToFile).then_some(("rules_file", file.to_str().unwrap())));
    let pod = Pod::start(broker, 0, &["poison"], &settings);
    until("the first call", || pod.calls("poison") == 1);
    let id = pod.member.get("/status")["member"]["id"].take();
    let relay = (way == Way::ThroughAnotherMember).then(|| Pod::ready(broker, 1, &settings));
    let mut member = Some(pod.member);
    member.take_if(|_| way == Way::NoMemberRuns).map(Member::stop);
    let operator = operator(broker, "g");
    if matches!(way, Way::CommandToTopic | Way::NoMemberRuns) {
        until("a report", || !operator.abilities().is_empty());
    }
    let post = |member: &Member, route, body| {
        let response = member.post(&format!("/{route}"), body);
        (response.status >= 300).then(|| response.json()["code"].as_str().unwrap().to_owned())
    };
    for row in table.trim().lines() {
        let [route, body, expected, effects @ ..] = &row.split(' ').collect::<Vec<_>>()[..] else {
            panic!("{row}")
        };
        let body: Value = serde_json::from_str(body).unwrap();
        let command = Command::parse(route, body.clone());
        let code = match (way, &relay) {
            (_, Some(relay)) => post(
                &relay.member,
                "group/call",
                json!({"member": id, "route": route, "body": body}),
            ),
            (Way::CommandToMember, _) => command
                .and_then(|it| operator.call(id.as_str().unwrap(), &it))
                .err()
                .map(|it| it.code.unwrap()),
            (Way::CommandToTopic | Way::NoMemberRuns, _) => {
                command.and_then(|it| operator.execute(&it)).err().map(|it| it.code.unwrap())
            }
            _ => post(member.as_ref().unwrap(), route, body),
        };
        assert_eq!(code.as_deref().unwrap_or("ok"), *expected, "{way:?}: {row}");
        for (member, (pointer, value)) in
            member.iter().zip(effects.iter().filter_map(|it| it.split_once('=')))
        {
            until(&format!("{way:?}: {row}"), || {
                member.get("/status").pointer(pointer) == Some(&value.parse().unwrap())
            });
        }
    }
}

#[test]
fn a_command_means_the_same_everywhere() {
    use Way::*;
    std::thread::scope(|scope| {
        for way in [
            HttpToProcess,
            HttpToFile,
            HttpToTopic,
            ThroughAnotherMember,
            CommandToMember,
            CommandToTopic,
            NoMemberRuns,
        ] {
            scope.spawn(move || run(PLAIN, "false", way));
            if !matches!(way, CommandToTopic | NoMemberRuns) {
                scope.spawn(move || run(OF_MEMBER, "t", way));
            }
        }
    });
}

#[test]
fn a_misspelled_group_is_refused_once_another_has_used_the_topic() {
    let broker = &Broker::default();
    assert!(!operator(broker, "g").knows_group().unwrap());
    let pod = Pod::ready(broker, 0, &[]);
    until("a pulse", || !network::written(broker, "pulse").is_empty());
    pod.member.stop();
    assert!(operator(broker, "g").knows_group().unwrap());
    assert_eq!(
        operator(broker, "gg").knows_group().unwrap_err().error,
        r#"hooks-state has no group "gg", only "g""#
    );
}
