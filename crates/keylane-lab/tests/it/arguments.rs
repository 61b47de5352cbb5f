//! The command lines of the lab and its member.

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

#[test]
fn an_incomplete_program_fails_before_the_client_starts() {
    let output = Command::new(env!("CARGO_BIN_EXE_lab-member")).arg("{}").output().unwrap();
    let error = String::from_utf8_lossy(&output.stderr);
    assert!(!output.status.success() && error.contains("missing field"), "{error}");
    assert_eq!(output.stdout, b"");
}
