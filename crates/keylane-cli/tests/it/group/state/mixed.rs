//! A forwarder of this build and one of an earlier release in one group, operated by both commands.
//! `KEYLANE_RELEASED` names the earlier command.

use std::process::Command;

use serde_json::Value;

use super::{Cluster, until};
use crate::forward::{Endpoint, spawn, status};

pub(super) fn run(group: &mut Cluster) {
    let Ok(released) = std::env::var("KEYLANE_RELEASED") else {
        return keylane_harness::skipped!("KEYLANE_RELEASED does not name an earlier command");
    };
    let programs = [&*released, env!("CARGO_BIN_EXE_keylane")];
    let endpoint =
        Endpoint::start(|it| status(if it.header("keylane-key") == "broken" { 500 } else { 200 }));
    let (topic, via, queues) = (group.topic.clone(), group.by_broker(), group.queues.len());
    let command = |program: &str, line: &str| {
        let mut command = Command::new(program);
        command.args(line.split(' '));
        command
    };
    let fields = "--admin false --probes false --key-field endpoint --tenant-field customer";
    let forward =
        format!("forward {} --topic {topic} --to {} {fields}", group.broker_flags(), endpoint.url);
    let _members = programs.map(|it| {
        spawn(command(it, &forward).env("KEYLANE_FORWARD_STATE_TOPIC", format!("{topic}-state")))
    });
    for program in programs {
        let expect = |line: &str, is_right: &dyn Fn(&[Value]) -> bool| {
            until(&format!("{program} {line}"), || {
                let output = command(program, &format!("{line} --json {via}")).output().unwrap();
                let rows =
                    str::from_utf8(&output.stdout).unwrap().lines().map(|it| it.parse().unwrap());
                (output.status.success() && is_right(&rows.collect::<Vec<_>>())).then_some(())
            })
        };
        let on_both = |pointer: &str, value: Value| {
            expect("status", &|rows| {
                rows.len() == 2 && rows.iter().all(|it| it.pointer(pointer) == Some(&value))
            })
        };
        let change = |line: &str| expect(line, &|rows| rows[0]["done"] == true);
        on_both("/partitions/0/paused", false.into());
        change("pause --all --expires-in 1h");
        on_both("/paused", true.into());
        change("resume --all");
        for action in
            ["unblock skip --key broken", "rules add skip --key broken --until end --id r"]
        {
            (0..queues)
                .for_each(|queue| group.produce(queue, [("broken".to_owned(), 0)].into_iter()));
            expect("blocked", &|rows| rows.len() == queues);
            change(action);
            expect("blocked", &|rows| rows.is_empty());
        }
        on_both("/rules/0/spent", true.into());
        change("rules remove r");
        on_both("/problems_total", 0.into());
    }
}
