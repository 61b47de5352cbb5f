//! Runs the examples and checks their output.

use std::process::Command;
use std::time::Duration;

use tempfile::TempDir;
use xtask::brokers::{Broker, Place, Running};

use super::built::{Built, Kind};
use super::shell::{cargo, must_pass, output_within, program};
use super::{Depth, Done, debian, nextest};
use crate::folders::target_folder;
use crate::integration::{on_new_broker, variable, with_broker};
use crate::outcome::{Ended, Failure, say};

const LIMIT: Duration = Duration::from_secs(300);

/// How an example is checked.
enum Check {
    /// The example must print this text.
    Prints(&'static str),
    /// Given a broker's address and these arguments, the example must print this text.
    Against(Broker, &'static [&'static str], &'static str),
    /// The example is only compiled, for the given reason.
    Compiled(&'static str),
}

/// Returns how the named example is checked. An example that is missing here fails the stage.
fn check_of(name: &str) -> Ended<Check> {
    Ok(match name {
        "accounts" => Check::Prints("-80"),
        "dead_letter" => Check::Prints("[5, -3, 1]"),
        "futures" => Check::Prints("10,000 messages of 50 ms each in"),
        "graceful_stop" => Check::Prints(" committed, "),
        "hello" => Check::Prints("account-4: change 3"),
        "metrics" => Check::Prints(" 90\n"),
        "orderly" => Check::Prints(r#"[("a", 8, 0), ("b", 15, 1)]"#),
        "orders" => Check::Against(Broker::Kafka, &[], "account-4, change 3"),
        "locks" => Check::Against(Broker::Rocketmq, &[], "    256 "),
        "drill" | "plain_consumer" => Check::Compiled("the stage pages runs it"),
        "hooks" | "shop" => Check::Compiled("it runs until a signal, like the tutorial's service"),
        "production" => Check::Compiled("the stage bank runs it"),
        "notify" => Check::Compiled("the tests of keylane-cli run it on each broker"),
        "own_token" => Check::Compiled("it needs a token provider"),
        "application" | "chat" | "debezium" | "invoices" | "webhooks" => {
            Check::Compiled("the tests of keylane-service run it")
        }
        "async_kafka" | "service" | "shards" => {
            Check::Compiled("it has a fixed broker address and runs until a signal")
        }
        _ => return Err(Failure::Broken(format!("example {name} has no check in {}", file!()))),
    })
}

/// Runs the examples that need no broker.
pub(super) fn run(_: Depth) -> Ended<Done> {
    let mut ran = 0;
    for example in Built::all(Kind::Example)? {
        let name = &example.name;
        match check_of(name)? {
            Check::Prints(text) => {
                must_print(name, example.command(), text)?;
                ran += 1;
            }
            Check::Against(broker, ..) => say(&format!("{name} runs in stage {}", broker.name())),
            Check::Compiled(why) => say(&format!("{name} is only compiled: {why}")),
        }
    }
    if ran == 0 { Err(Failure::Broken("no example ran".to_owned())) } else { Ok(Done::Passed) }
}

/// Runs the examples that need this broker.
pub(crate) fn run_against(running: &Running) -> Ended {
    for example in Built::all(Kind::Example)? {
        if let Check::Against(broker, arguments, text) = check_of(&example.name)?
            && broker == running.broker
        {
            let mut command = example.command();
            command.arg(&running.address).args(arguments);
            must_print(&example.name, command, text)?;
        }
    }
    Ok(())
}

/// Runs the tests of `example-bank`, which are behind a feature because each starts PostgreSQL.
pub(super) fn bank(_: Depth) -> Ended<Done> {
    // With `--workspace`, Cargo reuses the libraries of the other tests.
    let build = ["run", "--locked", "--workspace", "--features", "example-bank/kafka"];
    let test = [&build[..], &["--test", "bank"]].concat();
    must_pass(nextest::command(&[&test[..], &["--no-run"]].concat())?)?;
    debian::with_lists(|| must_pass(program("apt-cache".as_ref(), &["depends", "postgresql"])))?;
    let pgbouncer = debian::program_folder("pgbouncer")?;
    // This example has a unit test, so `cargo test` does not build it as a program.
    must_pass(cargo(&[&["build"], &build[1..], &["--example", "production"]].concat()))?;
    let production = target_folder().join("debug/examples/production");
    with_broker("bank-rocketmq", Place::usual(Broker::Rocketmq), |rocketmq, _| {
        on_new_broker("bank-kafka", Place::usual(Broker::Kafka), |kafka, _| {
            let mut test = nextest::command(&test)?;
            test.envs([kafka, rocketmq].map(|it| (variable(it), &it.address)));
            test.env("KEYLANE_PGBOUNCER", &pgbouncer);
            test.env("KEYLANE_PRODUCTION", &production);
            nextest::run(test)
        })
    })
}

fn must_print(name: &str, mut command: Command, text: &str) -> Ended {
    // Some examples keep a log in the temporary folder.
    let folder = TempDir::new().map_err(|error| Failure::other("create a folder", error))?;
    command.env("TMPDIR", folder.path());
    let printed = output_within(command, LIMIT)?;
    if printed.contains(text) {
        return Ok(());
    }
    Err(Failure::Broken(format!("example {name} did not print {text:?}, but:\n{printed}")))
}
