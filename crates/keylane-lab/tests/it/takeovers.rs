//! A Kafka member with a backlog loses its partitions without noticing, and another takes over. The
//! first one must then start no call.

use std::time::Duration;

use keylane_lab::driver::Goal::{Calls, Finished};
use keylane_lab::driver::Step::{Freeze, Heal, Inject, Start, Tell, Thaw, Until};
use keylane_lab::driver::Whom::{Newest, Oldest};
use keylane_lab::driver::{Links, Scenario, Step, Traffic};
use keylane_lab::judge::Symptom::{Overlap, SharedQueue};
use keylane_lab::links::{Fault, Target, every};
use keylane_lab::protocol::{HURRY, Work};

use crate::chaos;
use crate::programs::Assignment::{self, Cooperative, Eager, Kip848, StaticEager, StaticKip848};
use crate::programs::Setup::Plain;
use crate::stages::{Cluster, assert_passes};

fn take_over(assignments: &[Assignment], silence: &[Step]) {
    let mut programs =
        Vec::from_iter(assignments.iter().map(|it| chaos::program(Plain(*it), Cluster::SESSION)));
    for program in &mut programs {
        program.work = Work { call: Duration::from_millis(100), ..Work::default() };
    }
    // The backlog is more than a member handles in a session.
    let traffic = Traffic { backlog: 3_000, ..Traffic::live(3, 120, 0.0) };
    let mut steps = [&[Start, Until(Calls(Oldest, 20))], silence].concat();
    steps.extend([Start, Until(Calls(Newest, 20)), Thaw, Until(Calls(Newest, 60))]);
    steps.extend([Heal, Tell(HURRY), Until(Finished)]);
    let scenario = Scenario::new("takeover", traffic, programs, steps).behind(Links::Separate);
    assert_passes(&scenario.tolerating(&[Overlap, SharedQueue]), &*Cluster::share());
}

#[test]
#[ignore = "needs KEYLANE_KAFKA_CLUSTER"]
fn a_member_that_is_cut_off_starts_no_call_after_its_successor() {
    take_over(
        &[Kip848, StaticKip848, Cooperative],
        &[Inject(Oldest, Target::Cluster, Fault::Drop)],
    );
}

#[test]
#[ignore = "needs KEYLANE_KAFKA_CLUSTER"]
fn a_member_whose_heartbeats_fail_starts_no_call_although_its_commits_are_stored() {
    take_over(&[Kip848], &[Inject(Oldest, every("ConsumerGroupHeartbeat"), Fault::Error)]);
}

/// The member cannot reach a broker, so only its lease can stop it.
#[test]
#[ignore = "needs KEYLANE_KAFKA_CLUSTER"]
fn a_member_that_was_frozen_starts_no_call_after_its_successor() {
    let silence = [Freeze(Oldest), Inject(Oldest, Target::Cluster, Fault::Drop)];
    take_over(&[Eager, StaticEager, Cooperative, Kip848], &silence);
}
