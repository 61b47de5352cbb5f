//! The adaptor's tests on franz-go's `kfake`, a second implementation of the broker's protocol.
//!
//! They find assumptions that hold only for Apache Kafka. `kfake/go.sum` pins the modules.

use std::io::{BufRead, BufReader};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

use super::VARIABLE;
use crate::ci::Done;
use crate::ci::built::Built;
use crate::ci::harness::must_pass_within;
use crate::ci::shell::{must_pass, program};
use crate::folders::{root, target_folder};
use crate::integration::LIMIT;
use crate::integration::selection::Selection;
use crate::outcome::{Ended, Failure, say};

const TESTS: Selection = &[
    "conformance::",
    "real_broker::",
    "dead_letters::",
    "topic_client::",
    "engine::backfill::",
    "engine::crashes::",
    "engine::processes::",
    "engine::topics::",
    // Not those that wait for the first commit of a fixed assignment: kfake fails the lookup of a
    // group that does not exist yet.
    "engine::outputs::each_output_is_stored_once_while_a_group",
    "engine::outputs::each_output_is_stored_once_while_the_producer",
    // It is not configured to compact, and it accepts invalid topic names.
    "--skip",
    "compaction",
    "--skip",
    "a_topic_is_created_once",
];

pub(super) fn test() -> Ended<Done> {
    let Some(kfake) = build()? else {
        return Ok(Done::Skipped("there is no go on PATH".to_owned()));
    };
    let mut tests = Built::tests_of("keylane-kafka")?.command();
    let failed = |error| Failure::other("run kfake", error);
    let mut broker = Command::new(kfake);
    // It exits when its input closes, so it cannot outlive this process.
    let mut broker = broker.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().map_err(failed)?;
    let tested = read_address(&mut broker).and_then(|address| {
        say(&format!("kfake listens on {address}"));
        tests.env(VARIABLE, address).args(TESTS).arg("--test-threads=4");
        must_pass_within(tests, LIMIT)
    });
    // Waiting closes its input first.
    let ended = broker.wait();
    tested?;
    ended.map(|_| Done::Passed).map_err(failed)
}

/// Returns the program, or `None` without Go.
fn build() -> Ended<Option<PathBuf>> {
    let go = |arguments: &[&str]| program(Path::new("go"), arguments);
    if go(&["version"]).output().is_err() {
        return Ok(None);
    }
    let kfake = target_folder().join("tools").join("bin").join("kfake");
    let mut build = go(&["build", "-buildvcs=false", "-o", &kfake.to_string_lossy(), "."]);
    build.current_dir(root().join("xtask/src/integration/kafka/kfake"));
    must_pass(build)?;
    Ok(Some(kfake))
}

fn read_address(broker: &mut Child) -> Ended<String> {
    let output = broker.stdout.take().expect("it is piped");
    match BufReader::new(output).lines().next() {
        Some(Ok(address)) => Ok(address),
        Some(Err(error)) => Err(Failure::other("read kfake's address", error)),
        None => Err(Failure::other("start kfake", "it exited without an address")),
    }
}
