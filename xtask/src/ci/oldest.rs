//! The oldest Rust and the oldest dependencies that the manifests allow.

use std::fs;
use std::path::Path;

use super::shell::{cargo, must_pass, program};
use super::{Depth, Done};
use crate::folders::{root, target_folder};
use crate::outcome::{Ended, Failure};

/// As the published crates say it, in `rust-version`.
const RUST: &str = env!("CARGO_PKG_RUST_VERSION");
/// The oldest that the workspace's manifest allows: librdkafka 2.12.1.
const RDKAFKA_SYS: &str = "4.10.0";

pub(super) fn run(_: Depth) -> Ended<Done> {
    let install = ["toolchain", "install", RUST, "--profile", "minimal"];
    must_pass(program(Path::new("rustup"), &install))?;
    let lock = root().join("Cargo.lock");
    let failed = |error| Failure::other(lock.display(), error);
    let kept = fs::read(&lock).map_err(failed)?;
    let compiled = compile();
    fs::write(&lock, &kept).map_err(failed)?;
    compiled?;
    let tested = test_librdkafka();
    fs::write(&lock, kept).map_err(failed)?;
    tested.map(|()| Done::Passed)
}

/// Runs the Kafka adaptor's tests that need no broker. It changes `Cargo.lock`, too.
fn test_librdkafka() -> Ended {
    must_pass(cargo(&["update", "rdkafka-sys", "--precise", RDKAFKA_SYS]))?;
    must_pass(cargo(&["test", "--package", "keylane-kafka", "--lib", "--tests", "--locked"]))
}

/// With a `Cargo.lock` that has to be put back.
fn compile() -> Ended {
    let mut update = cargo(&["update", "-Zdirect-minimal-versions"]);
    update.env("RUSTC_BOOTSTRAP", "1");
    must_pass(update)?;
    let folder = target_folder().join("oldest");
    let folder = folder.to_string_lossy();
    let check = ["run", RUST, "cargo", "check", "--package", "keylane", "--target-dir", &folder];
    let features = ["--features", "kafka,log,rocketmq,tokio"];
    must_pass(program(Path::new("rustup"), &[&check[..], &features].concat()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_oldest_librdkafka_is_that_of_the_manifest() {
        let manifest = fs::read_to_string(root().join("Cargo.toml")).unwrap();
        assert!(manifest.contains(&format!("rdkafka-sys = {{ version = \"{RDKAFKA_SYS}\"")));
    }
}
