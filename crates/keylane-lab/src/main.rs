//! The program behind `cargo xtask lab`, which builds it and its members.
#![forbid(unsafe_code)]

fn main() -> std::process::ExitCode {
    xtask::outcome::run(|| keylane_lab::suites::run(&xtask::help::parse()))
}
