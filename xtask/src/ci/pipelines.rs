//! Tests `keylane forward` end to end, with real Kafka, PostgreSQL, Debezium and Apicurio.
//!
//! This module downloads the programs. Python scripts run them, with a timeout on every wait.
//! `PIPELINE_KEYLANE` selects another build of the command, such as a release.

use std::path::{Path, PathBuf};

use xtask::brokers::{Broker, Place, jars};

use super::built::Built;
use super::python::Environment;
use super::shell::{must_pass, output, program};
use super::{Depth, Done, debian, is_gate};
use crate::folders::{lock, target_folder};
use crate::integration::with_broker;
use crate::outcome::{Ended, Failure};

const SCRIPTS: &str = "crates/keylane-cli/tests/pipelines";
const PACKAGES: [&str; 2] = ["confluent-kafka==2.17.0", "psycopg[binary,pool]==3.3.11"];
const POMS: [(&str, &str); 3] = [
    ("connect", include_str!("pipelines/connect.xml")),
    ("converter", include_str!("pipelines/converter.xml")),
    ("registry", include_str!("pipelines/registry.xml")),
];

pub(super) fn cdc(_: Depth) -> Ended<Done> {
    run(&["cdc"], &POMS)
}

pub(super) fn effects(_: Depth) -> Ended<Done> {
    run(&["effects", "recipes"], &[])
}

pub(super) fn growth(_: Depth) -> Ended<Done> {
    run(&["growth"], &[])
}

fn run(scripts: &[&str], poms: &[(&str, &str)]) -> Ended<Done> {
    let folder = target_folder().join("pipelines");
    let tools =
        postgres(&folder).and_then(|it| Ok((it, Environment::with("pipelines", &PACKAGES)?)));
    let (postgres, python) = match tools {
        Ok(tools) => tools,
        Err(failure) if is_gate() => return Err(failure),
        Err(failure) => return Ok(Done::Skipped(failure.to_string())),
    };
    let keylane = match std::env::var_os("PIPELINE_KEYLANE") {
        Some(path) => path,
        None => Built::program("keylane")?.command().get_program().to_owned(),
    };
    with_broker(&format!("pipeline-{}", scripts[0]), Place::usual(Broker::Kafka), |kafka, _| {
        for (name, pom) in poms {
            jars(&folder.join(name), pom, "the pipeline's").map_err(Failure::Other)?;
        }
        for script in scripts {
            let mut command = python.command("python")?;
            command.args(["-B", "-u", &format!("{SCRIPTS}/{script}.py")]);
            command.env("PIPELINE_KEYLANE", &keylane).env("PIPELINE_KAFKA", &kafka.address);
            command.env("PIPELINE_POSTGRES", &postgres).env("PIPELINE_JARS", &folder);
            must_pass(command)?;
        }
        Ok(())
    })
}

/// Unpacks the distribution's PostgreSQL server and any libraries that the system lacks, and
/// returns their folder.
fn postgres(folder: &Path) -> Ended<PathBuf> {
    let _lock = lock("postgres")?;
    let folder = folder.join("postgres");
    let marker = folder.join("complete");
    if marker.exists() {
        return Ok(folder);
    }
    let apt = |name, arguments: &[&str]| {
        debian::with_lists(|| output(program(Path::new(name), arguments)))
    };
    let depends = apt("apt-cache", &["depends", "postgresql"])?;
    let server = depends.split_whitespace().find(|word| word.starts_with("postgresql-"));
    let server = server.ok_or_else(|| Failure::Other("apt has no PostgreSQL server".to_owned()))?;
    let plan = apt("apt-get", &["install", "--simulate", "--no-install-recommends", server])?;
    let missing = plan.lines().filter_map(|line| line.strip_prefix("Inst ")?.split(' ').next());
    let libraries = missing.filter(|name| name.starts_with("lib"));
    debian::unpack(&libraries.chain([server]).collect::<Vec<_>>(), &folder)?;
    std::fs::write(marker, "").map_err(|error| Failure::other(folder.display(), error))?;
    Ok(folder)
}
