//! The service and the engine, compiled for other systems without the features that need a C compiler.
//! They are not run there.

use std::path::Path;

use super::shell::{cargo, must_pass, program};
use super::{Depth, Done};
use crate::outcome::Ended;

const TARGETS: [&str; 2] = ["x86_64-pc-windows-msvc", "aarch64-apple-darwin"];

pub(super) fn run(_: Depth) -> Ended<Done> {
    must_pass(program(Path::new("rustup"), &[&["target", "add"], &TARGETS[..]].concat()))?;
    for target in TARGETS {
        let check = ["check", "--locked", "--package", "keylane-service", "--target", target];
        must_pass(cargo(&[&check[..], &["--features", "opentelemetry,rocketmq"]].concat()))?;
    }
    Ok(Done::Passed)
}
