//! Transactions on the releases of Kafka that have KAFKA-20734.

use std::process::Command;

use keylane::Consumer;

use super::{Filler, Flow, Guarantee, KEYS, PARTITIONS, STOP, pass_on};
use crate::observed::wait_for;

fn warns(consumer: &Consumer) -> bool {
    consumer.health().problems.iter().any(|problem| problem.to_string().contains("KAFKA-20734"))
}

/// The broker starts as 4.2, and `KEYLANE_KAFKA_UPGRADE` restarts it as 4.4.0.
#[test]
#[ignore = "needs KEYLANE_KAFKA_UPGRADE"]
fn an_upgrade_to_4_4_is_reported_and_new_members_are_refused() {
    let upgrade = keylane_harness::required("KEYLANE_KAFKA_UPGRADE");
    let flow = Flow::new("upgraded", Guarantee::ExactlyOnce);
    let mut filler = Filler::new(&flow.stage, PARTITIONS, KEYS);
    let mut copy_more = || {
        for _ in 0..KEYS {
            filler.send();
        }
        filler.flush();
        flow.verdict(filler.sent);
    };
    let running = pass_on(flow.patient_source(), &flow.outputs.topic);
    copy_more();
    assert!(!warns(&running));

    assert!(Command::new("sh").args(["-c", &upgrade]).status().unwrap().success());
    copy_more();
    wait_for("health reports the upgrade", || warns(&running));
    running.stop(STOP).unwrap();

    let error = pass_on(flow.patient_source(), &flow.outputs.topic).wait().unwrap_err().to_string();
    for way_out in ["kafka_20734_fixed", "without exactly_once"] {
        assert!(error.contains(way_out), "{error}");
    }

    let declared = pass_on(flow.patient_source().kafka_20734_fixed(true), &flow.outputs.topic);
    copy_more();
    assert!(!warns(&declared));
    declared.stop(STOP).unwrap();
}
