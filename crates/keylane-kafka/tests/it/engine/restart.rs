//! The broker dies under load.

use std::time::Duration;

use super::outputs::{Flow, Guarantee, kills, with_each_guarantee};
use super::{Filler, Stage, start, under_load, until, until_assigned};
use crate::real_broker::restart;

#[test]
#[ignore = "needs KEYLANE_KAFKA_RESTART"]
fn a_broker_that_is_killed_under_load_loses_nothing() {
    let restart = restart();
    let stage = Stage::new("killed", 4, &[]);
    let source = || stage.broker.source().set("session.timeout.ms", "10000");
    let members: Vec<_> = (0..2)
        .map(|nth| {
            let recorder =
                if nth == 0 { stage.recorder.clone() } else { stage.recorder.another_member() };
            start(source(), &recorder, Duration::from_millis(1))
        })
        .collect();
    members.iter().for_each(|member| until_assigned(member, 2));
    let mut filler = Filler::new(&stage, 4, 500);
    under_load(&mut filler, || {
        let done = || members.iter().map(|member| member.metrics().succeeded).sum::<u64>();
        until("messages flow", || match done() {
            now if now > 1_000 => Ok(()),
            now => Err(now.to_string()),
        });
        restart();
        // Consumption continues while the load is still running.
        let before = done();
        until("messages flow again", || match done() {
            now if now > before + 1_000 => Ok(()),
            now => Err(format!("{before}, {now}")),
        });
    });
    stage.until_committed(4);
    stage.verdict(members, filler.sent);
}

with_each_guarantee!(outputs_are_stored_while_the_broker_is_killed);

fn outputs_are_stored_while_the_broker_is_killed(guarantee: Guarantee) {
    let restart = restart();
    let flow = Flow::new("killed-broker", guarantee);
    flow.disturbed(kills(1), |_, _| restart());
}
