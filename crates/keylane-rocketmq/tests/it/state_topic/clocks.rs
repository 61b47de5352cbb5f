//! Only the broker's clock decides whether a record is older than `handover_max_age`.

use super::*;

const HOUR_MS: i64 = 3_600_000;

/// Makes the stored records look as if their writer's clock had been ahead.
fn shift_writers_clock(cluster: &Cluster, ahead_ms: i64) {
    member::on_broker(cluster, |broker| {
        for put in broker.topics.get_mut("state").unwrap()[0].messages.iter_mut().flatten() {
            let mut record = parse(put).unwrap();
            let Some(time_ms) = record["body"]["time_ms"].as_i64() else { continue };
            record["body"]["time_ms"] = json!(time_ms + ahead_ms);
            put.body = record.to_string().into_bytes();
            put.flags = 0;
        }
    });
}

#[test]
fn a_deploy_repeats_nothing_if_the_members_clocks_differ_from_each_other_and_the_brokers() {
    for ahead_ms in [HOUR_MS, -HOUR_MS] {
        let (cluster, group, config) = local();
        cluster.topic("a", "state", 1);
        let config = config.state_topic("state");
        member::on_broker(&cluster, |broker| broker.clock_ahead_ms = -ahead_ms);
        group.run(&config);
        shift_writers_clock(&cluster, ahead_ms);
        assert_eq!(group.run(&config), 1, "{ahead_ms}");
    }
}

#[test]
fn an_old_record_is_not_trusted_although_the_members_clocks_make_it_look_new() {
    let (cluster, group, config) = local();
    cluster.topic("a", "state", 1);
    let config = config.state_topic("state");
    group.run(&config);
    member::on_broker(&cluster, |broker| broker.clock_ahead_ms = HOUR_MS);
    assert_eq!(group.run(&config), 2);
}
