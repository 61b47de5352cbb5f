//! The lab's command line. Cargo builds a package's programs only for such a test, and the short
//! stages run that build.
#![cfg(feature = "suites")]

use std::process::Command;

#[test]
fn an_unknown_case_lists_the_cases_before_any_broker_starts() {
    let mut lab = Command::new(env!("CARGO_BIN_EXE_lab"));
    let output =
        lab.args(["workloads", "--member", "unused", "--cases", "sunny"]).output().unwrap();
    let error = String::from_utf8_lossy(&output.stderr);
    assert_eq!(output.status.code(), Some(2), "{error}");
    assert!(error.contains("quiet-even-blocking-0ms-distant-rocketmq"), "{error}");
    assert!(!error.contains("starting"), "{error}");
}
