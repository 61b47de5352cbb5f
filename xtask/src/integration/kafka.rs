//! The suites that need a real Kafka broker.

mod acls;
mod faults;
mod kfake;
pub(crate) mod stages;

use std::fs;
use std::path::Path;
use std::process::Command;

use super::selection::{Selection, Suite};
use super::{LAB, must_pass_at, tests, tests_and_lab, variable};
use crate::ci::shell::copy_this_program;
use crate::ci::{Depth, examples, nextest};
use crate::outcome::{Ended, Failure};
use xtask::brokers::{KafkaVersion, Place, Running};

/// How many times the deep run kills a member that produces outputs. `BROKER_KILLS` is the same
/// count for the broker. `cargo xtask search` uses 200 for both.
const MEMBER_KILLS: &str = "16";
const BROKER_KILLS: &str = "6";

/// The tests that share one broker. Those on librdkafka's mock cluster need no broker stage.
const SHARED: Selection = &[
    "conformance::",
    "real_broker::",
    "lookups::the_first_offset_of_a_paused",
    "engine::",
    "dead_letters::",
    "topic_client::",
    "memory::",
    "groups::kafka",
    "long_calls::kafka",
    "outputs::kafka",
    "kafka::sending::",
    "--skip",
    "restart::",
    "--skip",
    "expiry::",
    "--skip",
    "outputs::releases::",
];
/// The test that upgrades its broker to 4.4.0, and those that then run on it.
const RELEASES: Selection = &["outputs::releases::"];
const AT_LEAST_ONCE: Selection =
    &["at_least_once", "outputs::kafka", "stores_no_output_after", "--skip", "fenced"];
const KILLS_AT_LEAST_ONCE: Selection = &["broker_kills::kafka_outputs"];
const SECURE: Selection = &["tls::", "login::"];
const ACLS: Selection = &["acls::"];
const EXPIRY: Selection = &["expiry::"];
const KILLS: Selection = &["restart::", "broker_kills::kafka"];
const COMMANDS: Selection = &["brokers::kafka", "group::kafka"];
/// A slow test, which waits up to a minute for the takeover after a kill.
const SCHEMA_CRASH: Selection = &["schema_crash::kafka"];
/// Tests of processes that share a state topic. They mostly wait, but some measure a rate, so only
/// two run at once.
const STATE_TOPIC: Selection = &["group::state::kafka"];
const UPGRADE: Selection = &["group::state::upgrade::kafka"];

const MOCK_FAULTS: Selection = &["mock_cluster"];
const FAULTS: Selection = &["real_cluster"];
const SLOW_REQUESTS: Selection = &["matrix::kafka::slow_requests"];
const RECOVERY: Selection = &["recovery::", "takeovers::", "--skip", "coordinator_move"];
const CHAOS: Selection = &["chaos::", "coordinator_move"];

const RESTART: &str = "KEYLANE_KAFKA_RESTART";
const VARIABLE: &str = "KEYLANE_KAFKA";
pub(super) const SUITES: &[Suite] = &[
    Suite {
        binary: "keylane-kafka::it",
        variable: VARIABLE,
        selections: &[SHARED, SECURE, ACLS, EXPIRY, KILLS, RELEASES],
    },
    Suite {
        binary: LAB,
        variable: VARIABLE,
        selections: &[SHARED, KILLS, MOCK_FAULTS, FAULTS, SLOW_REQUESTS, RECOVERY, CHAOS],
    },
    Suite {
        binary: "keylane-cli::it",
        variable: VARIABLE,
        selections: &[COMMANDS, SCHEMA_CRASH, STATE_TOPIC, UPGRADE],
    },
];

/// Runs the suites that share one broker.
fn test_at(running: &Running, place: &Place, depth: Depth) -> Ended {
    // The examples come first, because they expect topics that no test has written to.
    examples::run_against(running)?;
    // The tests mostly wait for sessions to expire, so run more of them at once than there are
    // cores.
    let mut tests = tests_and_lab(running, place)?;
    tests.args(SHARED).env(nextest::THREADS, "4").env("KEYLANE_KAFKA_JARS", Place::kafka_jars());
    pass_kills(tests, depth, MEMBER_KILLS)?;
    let mut cli = super::tests("keylane-cli", running)?;
    cli.args(COMMANDS);
    if depth >= Depth::Deep {
        cli.envs(depth.variables()).args(SCHEMA_CRASH);
    }
    nextest::run(cli)
}

fn test_state_topic(running: &Running) -> Ended {
    let mut group = tests("keylane-cli", running)?;
    group.args(STATE_TOPIC).env(nextest::THREADS, "2").envs(crate::releases::build_command()?);
    nextest::run(group)
}

fn test_tls(running: &Running) -> Ended {
    let at = running.tls.as_ref().ok_or_else(|| Failure::Other("it has no TLS port".to_owned()))?;
    let features = tls_features();
    let mut tests = nextest::command(&["run", "--locked", "-p", "keylane-kafka", "--test", "it"])?;
    tests.args(["--features", features, "--run-ignored=all", "--"]);
    tests.env(variable(running), &running.address);
    tests.env("KEYLANE_KAFKA_TLS", &at.servers).env("KEYLANE_KAFKA_CA", &at.certificate);
    tests.env("KEYLANE_KAFKA_LOGIN", &at.login).env("KEYLANE_KAFKA_MUTUAL", &at.mutual);
    tests.env("KEYLANE_KAFKA_KEYSTORE", &at.keystore);
    // For Kerberos: a path at which the test puts its chosen keytab, and an in-memory credential
    // cache that ends with the test.
    tests.env("KEYLANE_KAFKA_KEYTABS", &at.keytabs).env("KRB5_CONFIG", &at.kerberos);
    tests.env("KRB5_CLIENT_KTNAME", at.keytabs.join("used")).env("KRB5CCNAME", "MEMORY:tests");
    // For IAM: use a profile that the test writes, and never query the EC2 metadata service.
    tests.env("AWS_CONFIG_FILE", at.keytabs.join("aws")).env("AWS_EC2_METADATA_DISABLED", "true");
    for (name, _) in std::env::vars_os() {
        let is_ours = name == "AWS_CONFIG_FILE" || name == "AWS_EC2_METADATA_DISABLED";
        if name.to_string_lossy().starts_with("AWS_") && !is_ours {
            tests.env_remove(name);
        }
    }
    tests.args(SECURE);
    nextest::run(tests)
}

/// Returns the Cargo features for TLS and authentication. Enabling them recompiles librdkafka.
fn tls_features() -> &'static str {
    let found = Command::new("pkg-config").args(["--exists", "openssl"]).status();
    if found.is_ok_and(|status| status.success()) || std::env::var_os("OPENSSL_DIR").is_some() {
        "oidc-vendored,kerberos-vendored,msk-iam"
    } else {
        "tls-vendored,oidc-vendored,kerberos-vendored,msk-iam"
    }
}

/// Upgrades the broker to 4.4.0 under a member with transactions, and then tests the outputs that
/// need none.
fn test_4_4(running: &Running, place: &Place, depth: Depth) -> Ended {
    let upgraded = Place { kafka_version: KafkaVersion::V4_4, ..place.clone() };
    test_restarts(running, &upgraded, ("KEYLANE_KAFKA_UPGRADE", RELEASES), depth)?;
    let mut outputs = tests_and_lab(running, &upgraded)?;
    outputs.args(AT_LEAST_ONCE).env(nextest::THREADS, "4");
    pass_kills(outputs, depth, MEMBER_KILLS)?;
    test_restarts(running, &upgraded, (RESTART, KILLS_AT_LEAST_ONCE), depth)
}

fn test_kills(running: &Running, place: &Place, depth: Depth) -> Ended {
    test_restarts(running, place, (RESTART, KILLS), depth)
}

/// Runs tests one at a time, with a variable whose command kills the broker and starts `place`.
fn test_restarts(
    running: &Running,
    place: &Place,
    (variable, selection): (&str, Selection),
    depth: Depth,
) -> Ended {
    let mut tests = tests_and_lab(running, place)?;
    tests.args(selection).env(nextest::THREADS, "1");
    let program = place.folder.join("xtask");
    copy_this_program(&program)?;
    tests.env(variable, restart_command(&program, place));
    // The restarted brokers inherit this option. They run too briefly for the optimizing JIT
    // compiler to pay off.
    tests.env("JAVA_TOOL_OPTIONS", "-XX:TieredStopAtLevel=1");
    tests.env("KEYLANE_KAFKA_DATA", place.kafka_data());
    let tested = pass_kills(tests, depth, BROKER_KILLS);
    let removed = fs::remove_file(&program);
    tested?;
    removed.map_err(|error| Failure::other(program.display(), error))
}

/// Runs tests that repeatedly kill a process, with a number of kills that depends on `depth`.
fn pass_kills(mut tests: Command, depth: Depth, deep_kills: &str) -> Ended {
    if depth >= Depth::Deep {
        tests.env("KEYLANE_KAFKA_KILLS", if depth == Depth::Full { "200" } else { deep_kills });
    }
    must_pass_at(tests, depth)
}

/// Returns a command line for `sh -c` that kills and restarts the broker.
fn restart_command(program: &Path, place: &Place) -> String {
    let quoted = |path: &Path| format!("'{}'", path.display().to_string().replace('\'', r"'\''"));
    let (program, folder) = (quoted(program), quoted(&place.folder));
    format!(
        "{program} brokers restart kafka --version {} --folder {folder}",
        place.kafka_version.name()
    )
}

#[cfg(test)]
mod tests {
    use xtask::brokers::Broker;

    use super::*;

    #[test]
    fn a_broker_is_restarted_by_a_copy_that_runs() {
        let folder = tempfile::tempdir().unwrap();
        let program = folder.path().join("it's");
        copy_this_program(&program).unwrap();
        let place = Place { folder: folder.path().to_owned(), ..Place::usual(Broker::Kafka) };
        let command = restart_command(&program, &place);
        let quoted = format!("'{}/it'\\''s'", folder.path().display());
        let expected = format!(
            "{quoted} brokers restart kafka --version 4.2.2 --folder '{}'",
            folder.path().display()
        );
        assert_eq!(command, expected);
        // In this test the copied program is the test binary, so `--list` prints its tests.
        let listed = Command::new("sh").args(["-c", &format!("{quoted} --list")]).output().unwrap();
        let listed = String::from_utf8(listed.stdout).unwrap();
        assert!(listed.contains("a_broker_is_restarted_by_a_copy_that_runs"), "{listed}");
    }
}
