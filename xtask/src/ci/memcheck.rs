//! The unit tests of the module that speaks to librdkafka, which is written in C, under valgrind: memory
//! that is used after its end, or given back twice, ends the stage.

use std::time::Duration;

use super::built::{Built, Kind};
use super::harness::must_pass_within;
use super::shell::no_valgrind;
use super::{Depth, Done};
use crate::outcome::{Ended, Failure};

pub(super) fn run(_: Depth) -> Ended<Done> {
    if let Some(why) = no_valgrind()? {
        return Ok(Done::Skipped(why));
    }
    let mut all = Built::all(Kind::UnitTest)?.into_iter();
    let tests = all.find(|built| built.folder.ends_with("keylane-kafka"));
    let tests = tests.ok_or_else(|| Failure::Broken("keylane-kafka has no tests".to_owned()))?;
    let watched = ["--quiet", "--error-exitcode=1", "--fair-sched=yes"];
    let mut valgrind = tests.command_under("valgrind", &watched);
    valgrind.arg("native::");
    must_pass_within(valgrind, Duration::from_secs(3_600)).map(|()| Done::Passed)
}
