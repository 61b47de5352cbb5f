//! The adaptor's tests on franz-go's `kfake`, a second implementation of the broker's protocol.
//!
//! They find assumptions that hold only for Apache Kafka. `kfake/go.sum` pins the modules.

use super::VARIABLE;
use crate::ci::Done;
use crate::ci::go::with_go_server;
use crate::ci::nextest;
use crate::integration::LAB;
use crate::integration::selection::Selection;
use crate::outcome::Ended;

const TESTS: Selection = &[
    "conformance::",
    "real_broker::",
    "dead_letters::",
    "topic_client::",
    "engine::backfill::",
    "engine::crashes::",
    "groups::kafka",
    "engine::topics::",
    // Leave out the output tests that wait for the first commit of a fixed assignment. These tests
    // cannot pass, because kfake fails the offset lookup of a group that does not exist yet.
    "kafka::outputs_are_stored_while_a_group",
    "once_while_its_producer_is_fenced",
    // kfake is not configured to compact, and it accepts invalid topic names.
    "--skip",
    "compaction",
    "--skip",
    "a_topic_is_created_once",
    // This test also looks up the offsets of groups that do not exist yet.
    "--skip",
    "a_redrive_is_refused",
];

pub(super) fn test() -> Ended<Done> {
    with_go_server("xtask/src/integration/kafka/kfake", |address| {
        let mut tests = nextest::binaries(&["keylane-kafka::it", LAB])?;
        tests.env(VARIABLE, address).args(TESTS).env(nextest::THREADS, "4");
        nextest::run(tests)
    })
}
