//! The service and the engine, compiled for other systems without the features that need a C compiler.
//! They are not run there.

use std::path::Path;

use super::shell::{cargo, must_pass, output, program};
use super::{Depth, Done};
use crate::outcome::Ended;

const TARGETS: [&str; 2] = ["x86_64-pc-windows-msvc", "aarch64-apple-darwin"];

pub(super) fn run(_: Depth) -> Ended<Done> {
    for target in TARGETS {
        // The standard library may have come from another source than rustup.
        let folder = ["--print", "target-libdir", "--target", target];
        if !Path::new(output(program(Path::new("rustc"), &folder))?.trim()).exists() {
            must_pass(program(Path::new("rustup"), &["target", "add", target]))?;
        }
        let check = ["check", "--locked", "--package", "keylane-service", "--target", target];
        must_pass(cargo(&[&check[..], &["--features", "opentelemetry,rocketmq"]].concat()))?;
    }
    Ok(Done::Passed)
}
