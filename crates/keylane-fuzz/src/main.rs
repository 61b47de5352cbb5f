//! Fuzz targets for all of the project's parsers of untrusted input.
//!
//! When built with `--cfg keylane_fuzz` and coverage instrumentation, this program runs libFuzzer
//! on the target that `KEYLANE_FUZZ_TARGET` names. A normal build replays input files:
//!
//! ```text
//! keylane-fuzz TARGET FILE...
//! ```
//!
//! `seeds/` holds the initial corpus, and `found/` holds inputs that once caused a failure. The
//! tests replay both. `cargo xtask ci --only fuzz` builds the fuzzer and runs each target.
#![cfg_attr(keylane_fuzz, no_main)]
#![cfg_attr(not(keylane_fuzz), forbid(unsafe_code))]

mod engine;
// These modules belong to a binary crate, which cannot be a dependency, so they are included by
// path.
#[path = "../../../xtask/engine/src/flags/load.rs"]
mod flags;
mod input_file {
    /// A stand-in for the load generator's type. The flags are only parsed here, so a path is
    /// enough.
    pub(crate) type InputFile = std::path::PathBuf;
}
mod json_field;
mod metadata;
mod pipeline;
#[path = "../../keylane-service/src/schema"]
mod schema {
    pub(crate) mod codec;
    pub(crate) use keylane_identity::{declared, frame};
}
mod schema_data;
mod targets;
#[path = "../../../xtask/engine/src/flags/value.rs"]
mod value;

use xtask::outcome;

#[cfg(keylane_fuzz)]
libfuzzer_sys::fuzz_target!(|bytes: &[u8]| targets::from_environment()(bytes));

#[cfg(not(keylane_fuzz))]
fn main() -> std::process::ExitCode {
    outcome::write_directly();
    let mut arguments = std::env::args().skip(1);
    let name = arguments.next().unwrap_or_default();
    let Some(target) = targets::named(&name) else {
        let names: Vec<_> = targets::TARGETS.iter().map(|(name, _)| *name).collect();
        outcome::say(&format!("TARGET FILE...; the targets are {}", names.join(", ")));
        return std::process::ExitCode::from(2);
    };
    for file in arguments {
        match std::fs::read(&file) {
            Ok(bytes) => target(&bytes),
            Err(error) => {
                outcome::say(&format!("{file}: {error}"));
                return std::process::ExitCode::from(3);
            }
        }
    }
    std::process::ExitCode::SUCCESS
}
