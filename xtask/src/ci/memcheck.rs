//! The unit tests of the module that speaks to librdkafka, which is written in C, under valgrind: memory
//! that is used after its end, or given back twice, ends the stage.

use super::shell::no_valgrind;
use super::{Depth, Done, nextest};
use crate::outcome::Ended;

pub(super) fn run(_: Depth) -> Ended<Done> {
    if let Some(why) = no_valgrind()? {
        return Ok(Done::Skipped(why));
    }
    let runner = r#"target."cfg(unix)".runner="valgrind -q --error-exitcode=1 --fair-sched=yes""#;
    let tests = "binary_id(=keylane-kafka) & test(native::)";
    let tests = nextest::workspace(&["--run-ignored=all", "--config", runner, "-E", tests])?;
    nextest::run(tests).map(|()| Done::Passed)
}
