//! Tests authentication and authorization. The first tests use the in-process broker. The others
//! need a secured one: `cargo xtask brokers up rocketmq --secure` prints the variables to set.
#![cfg(feature = "tls")]

use std::fs::File;
use std::path::Path;
use std::time::Duration;

use keylane_rocketmq::{Access, Client, Config, Tls};
use keylane_source::{SeekTo, Source};
use serde_json::json;

use crate::broker::frame::Frame;
use crate::broker::{Cluster, What};
use crate::durability;
use crate::member::{Member, config, queue};
use crate::real::{self, Real};

mod least_privilege;

#[test]
fn every_request_is_signed() {
    let cluster = Cluster::start(&["a"]);
    cluster.topic("a", "t", 1);
    let access = Access::new().keys("reader", "secret").security_token("token").instance("mq-1");
    let mut member = Member::join(config(&cluster).access(access));
    member.assigned(1);
    member.source.seek(queue("a", 0), SeekTo::Earliest);
    member.until_so("it reads", |_| cluster.count("a", 11) > 0);
    assert!(member.close().1.is_ok());
    for (_, code, fields) in &cluster.state().seen {
        for (name, value) in [("AccessKey", "reader"), ("SecurityToken", "token"), ("ns", "mq-1")] {
            assert_eq!(fields.get(name).map(String::as_str), Some(value), "{name} of {code}");
        }
        assert!(fields.contains_key("Signature"), "{code}");
    }
}

#[test]
fn a_sink_has_the_credentials_of_its_config() {
    let cluster = Cluster::start(&["a"]);
    cluster.topic("a", "t", 1);
    cluster.topic("a", "dead", 1);
    let config = config(&cluster).access(Access::new().keys("reader", "secret"));
    for sink in [config.dead_letters(), config.dead_letters_in("dead")] {
        durability::until_stored(&mut sink.unwrap(), queue("a", 0));
    }
    let seen = cluster.state().seen.clone();
    assert!(seen.iter().all(|(_, _, fields)| fields.contains_key("Signature")));
    let end = |topic: &str| cluster.state().brokers["a"].topics[topic][0].end();
    assert_eq!([end("%DLQ%g"), end("dead")], [10, 10]);
}

#[test]
#[ignore = "needs KEYLANE_ROCKETMQ_KEYS"]
fn a_sink_from_a_config_stores_letters_over_tls() {
    let real = secure(1);
    let origin = real.route.readable()[0];
    real.configure_group(&json!({"groupName": real.group}));
    let of_group = real::create_dead_letter_topic(&real.client, &real.group);
    let ordinary =
        real::create_topic(&real.client, &format!("{}-dead", real.topic), 1).readable()[0];
    let config = real.config();
    let sinks = [config.dead_letters(), config.dead_letters_in(ordinary.topic())];
    for (sink, destination) in sinks.into_iter().zip([of_group, ordinary]) {
        durability::until_stored(&mut sink.unwrap(), origin);
        real::until_readable(&real.client, destination, 10);
    }
}

#[test]
fn a_refusal_is_a_state_and_is_not_asked_for_in_a_loop() {
    let cluster = Cluster::start(&["a"]);
    cluster.topic("a", "t", 1);
    cluster.fault("a", 34, usize::MAX, What::Refuse(16)); // For example, an expired token.
    let mut member = Member::join(config(&cluster));
    member.until_so("it is refused", |member| member.errors.len() >= 4);
    let error =
        format!("heartbeat to {}: access denied: as told", cluster.state().brokers["a"].address);
    assert!(member.errors.iter().all(|known| known.to_string() == error), "{:?}", member.errors);
    assert_eq!(member.status(), error);
    assert_eq!(cluster.count("a", 34), 1, "one request, however often it is wanted");
}

/// Creates a topic on a broker that requires keys.
fn secure(queues: u32) -> Real {
    keylane_harness::required(real::KEYS);
    real::real(queues)
}

fn trusting() -> Tls {
    Tls::new().authority(std::env::var_os(real::AUTHORITY).unwrap())
}

/// Creates a user with these permissions. Resources have the form `Topic:t` or `Group:g`, and
/// actions `SUB` or `SUB|GET`.
fn user(real: &Real, name: &str, allowed: &[(String, &str)]) -> Access {
    let answer = if real::is_before_5() {
        let of = |kind: &str| {
            let one = |(resource, action): &(String, &str)| {
                // Before 5.3 there is no GET, and nothing needs it.
                let action = action.trim_end_matches("|GET");
                Some(format!("{}={action}", resource.strip_prefix(kind)?))
            };
            allowed.iter().filter_map(one).collect::<Vec<_>>().join(",")
        };
        let mut account = Frame::request(50)
            .with("accessKey", name)
            .with("secretKey", "12345678")
            .with("admin", false)
            .with("defaultTopicPerm", "DENY")
            .with("defaultGroupPerm", "DENY");
        for (field, permissions) in [("topicPerms", of("Topic:")), ("groupPerms", of("Group:"))] {
            if !permissions.is_empty() {
                account = account.with(field, permissions);
            }
        }
        // This broker rewrites its file of accounts without a lock, so concurrent requests can lose
        // an account. Use a file lock, because nextest runs each test in its own process.
        let turn = Path::new(env!("CARGO_TARGET_TMPDIR")).join("accounts.lock");
        let turn = File::create(turn).unwrap();
        turn.lock().unwrap();
        real.ask(&account)
    } else {
        let user = json!({"username": name, "password": "12345678", "userType": "Normal"});
        let made =
            real.ask(&Frame::request(3001).with("username", name).with_body(user.to_string()));
        assert_eq!(made.code, 0, "{made:?}");
        let entry = |(resource, actions): &(String, &str)| {
            let actions: Vec<&str> = actions.split('|').collect();
            json!({"resource": resource, "actions": actions, "decision": "Allow"})
        };
        let entries: Vec<_> = allowed.iter().map(entry).collect();
        let subject = format!("User:{name}");
        let policies = json!([{"policyType": "Custom", "entries": entries}]);
        let acl = json!({"subject": subject, "policies": policies});
        real.ask(&Frame::request(3006).with("subject", subject).with_body(acl.to_string()))
    };
    assert_eq!(answer.code, 0, "{answer:?}");
    Access::new().keys(name, "12345678").tls(trusting())
}

/// Returns the status of a member that is denied access with these credentials.
fn refused(real: &Real, access: Access) -> String {
    let mut member = Member::join(real.config().access(access));
    member.until_so("it is refused", |member| member.status().contains("access denied"));
    let status = member.status();
    assert!(!format!("{:?} {status}", member.errors).contains("12345678"), "{status}");
    status
}

#[test]
#[ignore = "needs KEYLANE_ROCKETMQ_KEYS"]
fn a_wrong_secret_is_named() {
    let real = secure(1);
    let name = format!("wrong-{}", real.group);
    user(&real, &name, &[(format!("Topic:{}", real.topic), "SUB")]);
    let status = refused(&real, Access::new().keys(&name, "87654321").tls(trusting()));
    println!("{status}");
    assert!(status.to_lowercase().contains("check signature failed"), "{status}");
}

#[test]
#[ignore = "needs KEYLANE_ROCKETMQ_KEYS"]
fn a_missing_permission_names_the_resource() {
    let real = secure(1);
    let (topic, group) = (format!("Topic:{}", real.topic), format!("Group:{}", real.group));
    let only_topic = user(&real, &format!("topic-{}", real.group), &[(topic.clone(), "SUB")]);
    let status = refused(&real, only_topic);
    println!("{status}");
    assert!(status.contains(&real.group), "{status}");
    let only_group = user(&real, &format!("group-{}", real.group), &[(group.clone(), "SUB")]);
    let status = refused(&real, only_group);
    println!("{status}");
    assert!(status.contains(&real.topic), "{status}");
}

#[test]
#[ignore = "needs KEYLANE_ROCKETMQ_KEYS"]
fn a_client_in_the_clear_is_told_what_may_be_missing() {
    let real = secure(1);
    let error = Client::new([real.server.clone()]).unwrap().route(&real.topic).unwrap_err();
    assert!(error.to_string().ends_with(" without a response: it may require TLS"), "{error}");
    let config = Config::new([real.server.clone()], "g").subscribe("t", "*");
    let mut member = Member::join(config.call_timeout(Duration::from_secs(5)));
    member.until_so("it is told", |member| member.status().contains("it may require TLS"));
}
