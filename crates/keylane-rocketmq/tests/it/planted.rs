//! Checks that the window's property test finds each fault in `planted.txt`.
//!
//! The faults are planted in a copy of the crate, so its own source has no hooks for them.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Output};

const FAULTS: &str = include_str!("planted.txt");
const CRATE: &str = env!("CARGO_MANIFEST_DIR");
const PROPERTY: &str = "window::tests::delivers_what_one_pull_at_a_time_would";
/// A fixed seed, so that a fault is missed only after a change.
const SEARCH: [(&str, &str); 3] =
    [("PROPTEST_RNG_SEED", "1"), ("PROPTEST_CASES", "1000"), ("PROPTEST_MAX_SHRINK_ITERS", "0")];
const SWITCH: &str = r#"
fn planted(name: &str) -> bool {
    static ACTIVE: std::sync::OnceLock<String> = std::sync::OnceLock::new();
    ACTIVE.get_or_init(|| std::env::var("PLANTED").unwrap()) == name
}
"#;

struct Fault {
    name: &'static str,
    file: &'static str,
    before: Vec<&'static str>,
    after: String,
}

fn faults() -> Vec<Fault> {
    let parse = |block: &'static str| {
        let lines = |prefix| block.lines().filter_map(move |line| line.strip_prefix(prefix));
        let after: Vec<&str> = lines("+ ").collect();
        Fault {
            name: block.split_once(':').unwrap().0,
            file: lines("in ").next().unwrap(),
            before: lines("- ").collect(),
            after: after.join("\n").replace("planted(", "crate::planted("),
        }
    };
    FAULTS.split("\nfault ").skip(1).map(parse).collect()
}

/// Returns the text of a source file with all of its faults.
fn plant(file: &Path) -> String {
    let mut text = fs::read_to_string(file).unwrap();
    for fault in faults().iter().filter(|fault| source_file(fault) == file) {
        let mut lines: Vec<&str> = text.lines().map(str::trim).collect();
        let places: Vec<usize> =
            (0..lines.len()).filter(|place| lines[*place..].starts_with(&fault.before)).collect();
        assert_eq!(places.len(), 1, "{}: its lines must occur once in {}", fault.name, fault.file);
        lines.splice(places[0]..places[0] + fault.before.len(), [fault.after.as_str()]);
        text = lines.join("\n");
    }
    text
}

fn source_file(fault: &Fault) -> PathBuf {
    Path::new(CRATE).join("src/source").join(fault.file)
}

fn copy_source(from: &Path, to: &Path) {
    fs::create_dir_all(to).unwrap();
    for entry in fs::read_dir(from).unwrap() {
        let path = entry.unwrap().path();
        let target = to.join(path.file_name().unwrap());
        if path.is_dir() {
            copy_source(&path, &target);
            continue;
        }
        let mut text = plant(&path);
        if path.strip_prefix(CRATE).unwrap().to_string_lossy().contains("handover") {
            // Disable the handover's tests, which need the test kit and sample files.
            text = text.replace("#[cfg(test)]", "#[cfg(any())]");
        } else if path.ends_with("lib.rs") {
            text += SWITCH;
        }
        fs::write(target, text).unwrap();
    }
}

/// Makes the crate a workspace of its own, whose only test dependency is proptest.
fn copy_crate(copy: &Path) {
    let root = Path::new(CRATE).join("../..").canonicalize().unwrap();
    let workspace = fs::read_to_string(root.join("Cargo.toml")).unwrap();
    let shared = &workspace[workspace.find("[workspace.package]").unwrap()..];
    let shared = shared.replace("path = \"", &format!("path = \"{}/", root.display()));
    let manifest = fs::read_to_string(Path::new(CRATE).join("Cargo.toml")).unwrap();
    let package = manifest.split_once("[dev-dependencies]").unwrap().0;
    _ = fs::remove_dir_all(copy.join("src"));
    copy_source(&Path::new(CRATE).join("src"), &copy.join("src"));
    let manifest = format!("{package}[dev-dependencies]\nproptest.workspace = true\n{shared}");
    fs::write(copy.join("Cargo.toml"), manifest).unwrap();
    fs::copy(root.join("Cargo.lock"), copy.join("Cargo.lock")).unwrap();
}

fn run_property(copy: &Path, fault: &str) -> Output {
    let mut cargo = Command::new(env!("CARGO"));
    cargo.args(["test", "--offline", "--lib", PROPERTY]).current_dir(copy);
    cargo.env("CARGO_TARGET_DIR", copy.join("target")).env("PLANTED", fault).envs(SEARCH);
    cargo.output().unwrap()
}

#[test]
fn each_planted_fault_fits_the_source() {
    for fault in faults() {
        let switch = format!("planted({:?})", fault.name);
        assert!(plant(&source_file(&fault)).contains(&switch), "{}", fault.name);
    }
}

#[test]
#[ignore = "long: cargo xtask ci --only scenarios"]
fn each_planted_fault_is_found() {
    if std::env::var("KEYLANE_DEEP").as_deref() != Ok("1") {
        return keylane_harness::skipped!("KEYLANE_DEEP is not 1");
    }
    let copy = Path::new(env!("CARGO_TARGET_TMPDIR")).join("planted-window");
    copy_crate(&copy);
    let healthy = run_property(&copy, "none");
    assert!(String::from_utf8_lossy(&healthy.stdout).contains("ok. 1 passed"), "{healthy:?}");
    let mut missed = Vec::new();
    for fault in faults() {
        let printed = String::from_utf8(run_property(&copy, fault.name).stdout).unwrap();
        let after = |prefix| printed.lines().find_map(|line| line.trim().strip_prefix(prefix));
        match after("Test failed: ").zip(after("successes: ")) {
            Some((reason, cases)) => {
                println!("{}: found after {cases} cases: {reason}", fault.name)
            }
            None => missed.push(fault.name),
        }
    }
    assert!(missed.is_empty(), "not found: {missed:?}");
}
