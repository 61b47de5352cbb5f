//! The member's argument. Cargo builds a package's programs only for such a test, and the lab's
//! short stages run that build.
#![cfg(feature = "program")]

use std::process::Command;

#[test]
fn an_incomplete_program_fails_before_the_client_starts() {
    let output = Command::new(env!("CARGO_BIN_EXE_lab-member")).arg("{}").output().unwrap();
    let error = String::from_utf8_lossy(&output.stderr);
    assert!(!output.status.success() && error.contains("missing field"), "{error}");
    assert_eq!(output.stdout, b"");
}
