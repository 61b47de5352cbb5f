//! The rules for single files.

use super::{Finding, is_production};

/// The maximum number of lines in a non-test Rust file.
const LINES_MAX: usize = 600;
const COLUMNS_MAX: usize = 100;
/// The maximum width of a comment line. rustfmt does not wrap comments, so they may exceed the
/// code's width by about a word.
const COMMENT_MAX: usize = 105;

/// Markers of unfinished work. Each is split in two, so that this file does not trigger the rule.
const UNFINISHED: [(&str, &str); 6] = [
    ("FIX", "ME"),
    ("XX", "X"),
    ("todo", "!("),
    ("unimplemented", "!("),
    ("dbg", "!("),
    ("#[ign", "ore"),
];

/// The accepted reasons for ignoring a test. The stage `scenarios` runs the long ones, and the stage
/// that sets a variable runs those that need it.
const SCENARIO: &str = r#" = "long: cargo xtask ci --only scenarios"]"#;
const NEEDS: &str = r#" = "needs KEYLANE_"#;

/// Machine-specific path prefixes. Each is split in two, so that this file does not trigger the
/// rule.
const MACHINE: [(&str, &str); 4] =
    [("/wo", "rk/"), ("/ho", "me/"), ("/ro", "ot/"), ("/tmp/", "target")];

/// The only file of the engine that may read the clock, and the only one that may create threads.
const CLOCK: &str = "crates/keylane/src/time.rs";
const THREADS: &str = "crates/keylane/src/pipeline/threads.rs";

/// The files of the engine that may branch on the mode: its definition, and the routing code.
const MODES: [&str; 3] = [
    "crates/keylane/src/config.rs",
    "crates/keylane/src/pipeline/route/order.rs",
    "crates/keylane/src/pipeline/route/order/",
];

/// The crates that are not published. The other crates must not refer to `docs/`, because their
/// packages do not contain it.
const UNPUBLISHED: [&str; 6] = [
    "example-bank",
    "keylane-docs",
    "keylane-fuzz",
    "keylane-harness",
    "keylane-lab",
    "keylane-verify",
];

/// Returns all violations in one file.
pub(super) fn check(file: &str, text: &str) -> Vec<Finding> {
    let mut findings = Vec::new();
    let mut found = |line: usize, what: String| {
        findings.push(Finding { file: file.to_owned(), line, what });
    };
    for (index, line) in text.lines().enumerate() {
        each_line(file, line, &mut |what| found(index + 1, what));
    }
    if !file.ends_with(".rs") {
        return findings;
    }
    // A `tests.rs` needs no module documentation, because its parent module describes it.
    if !file.ends_with("/tests.rs") && !begins_with_document(text) {
        found(0, "missing module documentation (`//!`)".to_owned());
    }
    let lines = text.lines().count();
    if is_production(file) && lines > LINES_MAX {
        found(0, format!("{lines} lines, {LINES_MAX} at most"));
    }
    if file.starts_with("crates/keylane/src/") && is_production(file) {
        engine(file, text, &mut found);
    }
    let module = file.strip_prefix("crates/keylane-service/src/");
    if module.is_some_and(|it| !it.starts_with("admin") && it != "server.rs") {
        for (index, _) in code(text).filter(|(_, line)| has_word(line, "axum")) {
            found(index + 1, "axum: only admin and server.rs speak HTTP".to_owned());
        }
    }
    findings
}

fn each_line(file: &str, line: &str, found: &mut dyn FnMut(String)) {
    for (first, second) in MACHINE {
        if has_path(line, &format!("{first}{second}")) {
            found(format!("machine-specific path: {first}{second}"));
        }
    }
    if is_published(file) && has_path(line, "docs/") {
        found("the crate's package has no docs/: state the fact here".to_owned());
    }
    if !file.ends_with(".rs") {
        return;
    }
    let has_stage = line.ends_with(SCENARIO) || line.contains(NEEDS);
    for (first, second) in UNFINISHED {
        if has_word(line, &format!("{first}{second}")) && !has_stage {
            found(format!("unfinished: {first}{second}"));
        }
    }
    if file.contains("/tests/") && line.contains("println!(\"skipped:") {
        found("CI would not notice this skip: use `keylane_harness::skipped!`".to_owned());
    }
    let columns = line.chars().count();
    let most = if line.trim_start().starts_with("//") { COMMENT_MAX } else { COLUMNS_MAX };
    if columns > most && !may_be_long(line) {
        found(format!("{columns} columns, {most} at most"));
    }
}

pub(super) fn is_published(file: &str) -> bool {
    let Some((name, _)) = file.strip_prefix("crates/").and_then(|it| it.split_once('/')) else {
        return false;
    };
    !UNPUBLISHED.contains(&name) && (is_production(file) || file.ends_with("/README.md"))
}

/// Returns whether a line is exempt from the width limit: strings, tables and URLs cannot be
/// wrapped.
fn may_be_long(line: &str) -> bool {
    let text = line.trim_start();
    let is_table = text.trim_start_matches(['/', '!', ' ']).starts_with('|');
    is_table || text.contains('"') || text.contains("://")
}

/// Returns whether the text starts with module documentation, ignoring inner attributes.
fn begins_with_document(text: &str) -> bool {
    let mut lines = text.lines().map(str::trim).filter(|line| !line.is_empty());
    lines.find(|line| !line.starts_with("#![")).is_some_and(|line| line.starts_with("//!"))
}

/// Returns whether `line` contains `word` as a whole word.
fn has_word(line: &str, word: &str) -> bool {
    let mut rest = line;
    while let Some(at) = rest.find(word) {
        let before = rest[..at].chars().next_back();
        let after = rest[at + word.len()..].chars().next();
        let joins = |c: Option<char>| c.is_some_and(|c| c.is_alphanumeric() || c == '_');
        let ends_open = word.ends_with(|c: char| !c.is_alphanumeric());
        if !joins(before) && (ends_open || !joins(after)) {
            return true;
        }
        rest = &rest[at + word.len()..];
    }
    false
}

/// Returns whether a path in `line` starts with `path`. For example, `a/docs/b` does not start with
/// `docs/`.
fn has_path(line: &str, path: &str) -> bool {
    line.match_indices(path).any(|(at, _)| {
        let before = line[..at].chars().next_back();
        !before.is_some_and(|c| c.is_alphanumeric() || "_.-}*)/".contains(c))
    })
}

/// Checks that only the designated files of the engine read the clock, create threads or branch on
/// the mode.
fn engine(file: &str, text: &str, found: &mut dyn FnMut(usize, String)) {
    for (index, line) in code(text) {
        let mut only = |token: &str, allowed: &[&str], what: &str| {
            if line.contains(token) && !allowed.iter().any(|place| file.starts_with(place)) {
                found(index + 1, format!("{token}: only {} {what}", allowed.join(", ")));
            }
        };
        only("Instant::now", &[CLOCK], "reads the clock");
        only("SystemTime::now", &[CLOCK], "reads the clock");
        only("thread::spawn", &[THREADS], "makes threads");
        only("thread::Builder", &[THREADS], "makes threads");
        only("thread::scope", &[THREADS], "makes threads");
        only("ThreadPoolBuilder", &[THREADS], "makes threads");
        for mode in ["Mode::KeySharded", "Mode::QueueLocked", "Mode::Concurrent"] {
            only(mode, &MODES, "tells modes apart");
        }
    }
}

/// Returns the lines of code with their indices, without comments and `#[cfg(test)]` items.
///
/// This relies on rustfmt's layout: a test item ends at the first line that is indented no further
/// than its attribute and ends with `;`, `}` or `,`.
pub(super) fn code(text: &str) -> impl Iterator<Item = (usize, &str)> {
    let mut test_item = None;
    text.lines().enumerate().filter(move |(_, line)| {
        let code = line.trim_start();
        let indent = line.len() - code.len();
        match test_item {
            _ if code.starts_with("//") => {}
            None if code == "#[cfg(test)]" => test_item = Some(indent),
            None => return true,
            Some(outer) => {
                let code = code.split(" //").next().unwrap_or_default();
                if indent <= outer && code.ends_with([';', '}', ',']) {
                    test_item = None;
                }
            }
        }
        false
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check_line(file: &str, line: &str) -> Vec<String> {
        let text = format!("//! A module.\n{line}\n");
        check(file, &text).into_iter().map(|finding| format!("{}", finding.line)).collect()
    }

    fn objects_to(file: &str, line: &str) -> bool {
        !check_line(file, line).is_empty()
    }

    #[test]
    fn a_published_crate_does_not_refer_to_the_manual() {
        assert!(objects_to("crates/keylane/src/a.rs", "/// See `docs/a.md`."));
        assert!(objects_to("crates/keylane/README.md", "See docs/a.md."));
        assert!(!objects_to("crates/keylane/tests/it/a.rs", "/// See `docs/a.md`."));
        assert!(!objects_to("crates/keylane-docs/src/lib.rs", "/// See `docs/a.md`."));
    }

    #[test]
    fn a_test_does_not_only_print_that_it_is_skipped() {
        let line = r#"eprintln!("skipped: no broker");"#;
        assert!(objects_to("crates/keylane/tests/it/a.rs", line));
        assert!(!objects_to("benches/a.rs", line));
    }

    #[test]
    fn a_module_begins_with_a_document() {
        assert_eq!(check("xtask/src/a.rs", "#![forbid(unsafe_code)]\n//! A.\n"), []);
        assert_eq!(check("xtask/src/a.rs", "// A.\n").len(), 1);
        assert_eq!(check("xtask/src/a.rs", "").len(), 1);
        assert_eq!(check("xtask/src/a/tests.rs", "use super::*;\n"), []);
        assert_eq!(check("docs/a.md", "A.\n"), []);
    }

    #[test]
    fn long_files_are_found_and_tests_may_be_long() {
        let text = format!("//! A.\n{}", "//\n".repeat(LINES_MAX));
        assert_eq!(check("xtask/src/a.rs", &text).len(), 1);
        assert_eq!(check("xtask/src/a/tests.rs", &text), []);
        assert_eq!(check("crates/a/tests/it/a.rs", &text), []);
    }

    #[test]
    fn long_lines_are_found_where_they_could_be_broken() {
        let long = "x".repeat(COLUMNS_MAX + 1);
        assert!(objects_to("xtask/src/a.rs", &long));
        assert!(!objects_to("xtask/src/a.rs", &long[1..]));
        assert!(!objects_to("xtask/src/a.rs", &format!("\"{long}\"")));
        assert!(!objects_to("xtask/src/a.rs", &format!("//! | {long} |")));
        assert!(!objects_to("docs/a.md", &long));
        let comment = "/".repeat(COMMENT_MAX);
        assert!(!objects_to("xtask/src/a.rs", &comment));
        assert!(objects_to("xtask/src/a.rs", &format!("{comment}/")));
    }

    #[test]
    fn unfinished_things_are_found() {
        for (first, second) in UNFINISHED {
            let word = format!("{first}{second}");
            assert!(objects_to("xtask/src/a.rs", &format!("    {word} later")), "{word}");
        }
        let ignored = |reason| objects_to("xtask/src/a.rs", &["#[ign", "ore", reason].concat());
        assert_eq!(["]", r#" = "flaky"]"#, SCENARIO].map(ignored), [true, true, false]);
        assert!(!ignored(r#" = "needs KEYLANE_KAFKA"]"#));
        assert!(!objects_to("xtask/src/a.rs", "let XXXL = 1;"));
        assert!(!objects_to("xtask/src/a.rs", "a_todo!()"));
    }

    #[test]
    fn paths_of_one_machine_are_found_in_all_files() {
        for (first, second) in MACHINE {
            assert!(objects_to("docs/a.md", &format!("see {first}{second}/x")), "{second}");
            assert!(!objects_to("docs/a.md", &format!("see some{first}{second}/x")), "{second}");
        }
    }

    #[test]
    fn one_file_reads_the_clock_and_one_makes_threads() {
        let (now, thread) = ("let now = Instant::now();", "thread::Builder::new()");
        let elsewhere = "crates/keylane/src/pipeline/route/router.rs";
        assert!(objects_to(elsewhere, now) && objects_to(elsewhere, thread));
        assert!(!objects_to(CLOCK, now) && objects_to(CLOCK, thread));
        assert!(!objects_to(THREADS, thread) && objects_to(THREADS, now));
        assert!(!objects_to("crates/keylane-log/src/log.rs", now));
        assert!(!objects_to(elsewhere, "// Instant::now() is elsewhere"));
        assert!(!objects_to(elsewhere, &format!("#[cfg(test)]\nmod tests {{ {now} }}")));
        assert!(!objects_to("crates/keylane/src/pipeline/route/router/tests.rs", now));
    }

    #[test]
    fn code_after_an_item_for_tests_is_checked() {
        let (file, now) = ("crates/keylane/src/builder.rs", "Instant::now();");
        for item in [
            "#[cfg(test)]\nmod tests;".to_owned(),
            "#[cfg(test)]\nuse a::b; // Why.".to_owned(),
            format!(
                "#[cfg(test)]\n#[path = \"a\"]\nmod a {{\n    fn b() {{\n    }}\n\n    {now}\n}}"
            ),
            format!("    #[cfg(test)]\n    fn a(\n        b: B,\n    ) {{\n        {now}\n    }}"),
            "    #[cfg(test)]\n    field: u8,".to_owned(),
        ] {
            let last = (item.lines().count() + 2).to_string();
            assert_eq!(check_line(file, &format!("{item}\n{now}")), [last], "{item}");
        }
    }

    #[test]
    fn one_place_tells_modes_apart() {
        let line = "match mode { Mode::QueueLocked => {} }";
        assert!(objects_to("crates/keylane/src/pipeline/route/router.rs", line));
        assert!(!objects_to("crates/keylane/src/pipeline/route/order/keys.rs", line));
        assert!(!objects_to("crates/keylane/src/pipeline/route/order.rs", line));
    }

    #[test]
    fn only_the_http_modules_of_the_service_use_axum() {
        let objects =
            |file| objects_to(&format!("crates/keylane-service/src/{file}"), "use axum::Json;");
        assert_eq!(["control/execute.rs", "admin/routes.rs"].map(objects), [true, false]);
    }
}
