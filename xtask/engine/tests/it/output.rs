//! Tests the text and the charts that people read.

use std::fs;

use tempfile::TempDir;

use crate::{Run, command};

/// Returns the standard output of a successful run.
#[track_caller]
fn printed(arguments: &str, folder: &TempDir) -> String {
    let run = Run { output: command(arguments, folder).output().unwrap() };
    assert_eq!(run.status(), 0, "{arguments}: {}", run.errors());
    String::from_utf8(run.output.stdout).unwrap()
}

/// Replaces each sequence of spaces and line breaks with one space.
pub(crate) fn unwrapped(text: &str) -> String {
    text.split_whitespace().collect::<Vec<_>>().join(" ")
}

#[track_caller]
fn assert_fits(text: &str) {
    for line in text.lines() {
        assert!(line.chars().count() <= 80, "more than 80 columns: {line}");
    }
}

#[test]
fn load_describes_its_input_and_shows_both_modes_side_by_side() {
    let text = printed("load --messages 200 --report r.html", &TempDir::new().unwrap());
    for part in [
        "Consuming 200 flights that left New York in 2013, from a temporary embedded log.",
        "Results key-sharded queue-locked keeps order per key per queue messages 200 200",
        "each key's messages ran in order ✓ ✓",
        "no message was lost ✓ ✓",
        "each aircraft's delays add up* ✓ ✓",
    ] {
        assert!(unwrapped(&text).contains(part), "{part} is not in {text}");
    }
    assert!(!text.contains("G1") && !text.contains("earlier runs"), "{text}");
    assert_fits(&text);
}

#[test]
fn a_failed_check_is_marked_and_concurrent_mode_claims_no_order() {
    let options = "--source memory --work none --keys 5 --messages 20000 --shards 2";
    let run = Run::new(&format!("load {options} --mode concurrent --break loss"));
    assert_eq!(run.status(), 1, "{}", run.errors());
    let text = unwrapped(&String::from_utf8(run.output.stdout).unwrap());
    assert!(text.contains("no message was lost ✗") && !text.contains("in order"), "{text}");
}

#[test]
fn a_hot_key_is_named_as_the_limit() {
    let folder = TempDir::new().unwrap();
    let others: String = (0..60).map(|key| format!("{key}\n")).collect();
    fs::write(folder.path().join("hot.csv"), format!("k\n{}{others}", "hot\n".repeat(40))).unwrap();
    let limit = "The limit is the busiest key, which has 40.0% of the messages.";
    let load = "load --input hot.csv --key k --mode key-sharded";

    let text = printed(load, &folder);
    assert!(text.contains(limit) && unwrapped(&text).contains("at most 2.5×"), "{text}");
    assert!(fs::read_to_string(folder.path().join("report.html")).unwrap().contains(limit));

    let text = printed(&format!("{load} --shards 2"), &folder);
    assert!(!text.contains("busiest key"), "the threads are the limit: {text}");
}

#[test]
fn the_report_of_load_names_its_input() {
    let folder = TempDir::new().unwrap();
    fs::write(folder.path().join("a&b.csv"), "<k>\n1\n2\n").unwrap();
    for (options, expected) in [
        ("--input a&b.csv --key <k>", "2 rows of a&amp;b.csv"),
        ("--input a&b.csv --key <k>", "The key is the column &quot;&lt;k&gt;&quot;"),
        ("--keys 5 --messages 200", "200 synthetic messages"),
    ] {
        printed(&format!("load --source memory --work none {options}"), &folder);
        let report = fs::read_to_string(folder.path().join("report.html")).unwrap();
        assert!(report.contains(expected), "{expected} is not in {report}");
        assert!(!report.contains("flights") && !report.contains("a sample of"), "{report}");
    }
}

#[test]
fn help_fits_into_80_columns() {
    let folder = TempDir::new().unwrap();
    for task in ["", "load", "compare", "crash", "peers"] {
        for flag in ["-h", "--help"] {
            let help = printed(&format!("{task} {flag}"), &folder);
            assert!(help.contains("Usage: ") && !help.contains('\x1b'), "{help}");
            assert_fits(&help);
        }
    }
}

#[test]
fn the_table_of_compare_fits_into_80_columns() {
    let arguments = "compare --quick --work none --shards 1 --messages 40 --report r.html";
    assert_fits(&printed(arguments, &TempDir::new().unwrap()));
}

#[test]
fn the_chart_of_compare_has_every_column_of_the_table() {
    let folder = TempDir::new().unwrap();
    let options = "--quick --work sleep:20ms --shards 1 --messages 3 --report r.html --svg .";
    printed(&format!("compare {options}"), &folder);
    let report = fs::read_to_string(folder.path().join("r.html")).unwrap();
    let picture = fs::read_to_string(folder.path().join("compare-sleep20ms-uniform.svg")).unwrap();
    for text in [report, picture] {
        let (_, chart) = text.split_once("<svg").unwrap();
        let (chart, _) = chart.split_once("</svg>").unwrap();
        for name in ["queue-locked", "key-sharded", "by hand", "concurrent", "bare threads"] {
            assert!(chart.contains(name), "{name} is not in the chart");
        }
    }
}
