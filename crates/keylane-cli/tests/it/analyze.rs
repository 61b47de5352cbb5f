//! `keylane analyze` on files.

use std::fs;

use serde_json::{Value, json};

use crate::{Shell, assert_fields};

const ANALYZE: &str = "analyze --input a.csv --key key --queue partition";

fn with_rows(row: impl Fn(u32) -> String) -> Shell {
    let shell = Shell::new();
    let rows: String = (0..6_400).map(|n| row(n) + "\n").collect();
    fs::write(shell.path("a.csv"), format!("Key;Partition\n{rows}")).unwrap();
    shell
}

fn advice(row: impl Fn(u32) -> String) -> Value {
    with_rows(row).json(ANALYZE)[0]["recommendation"].clone()
}

#[test]
fn the_speed_up_ends_at_the_number_of_keys() {
    let shell = with_rows(|n| format!("k{};0", n % 32));
    let result = &shell.json(&format!("{ANALYZE} --concurrency 64,8,32 --handler-time 250ms"))[0];
    let predictions = result["predictions"].as_array().unwrap();
    assert_eq!(
        predictions.iter().map(|it| it["speed_up"].clone()).collect::<Vec<_>>(),
        [8.0, 32.0, 32.0]
    );
    assert_fields(&predictions[0], json!({"per_key_per_s": 32.0, "per_partition_per_s": 4.0}));
    assert_fields(&result["recommendation"], json!({"helps": true, "concurrency": 32}));
    assert_fields(result, json!({"messages": 6_400, "keys": 32, "skew": 1.0, "partial": false}));
}

#[test]
fn the_recommendation_names_the_problem() {
    let keyless = advice(|n| format!(";{}", n % 4));
    assert_eq!(keyless["helps"], false);
    assert!(keyless.to_string().contains("Set no_key to spread"), "{keyless}");
    assert!(advice(|n| format!("{n};0")).to_string().contains("Almost no key repeats"));
    assert!(advice(|n| format!("{};{}", n % 7, n % 2)).to_string().contains("several partitions"));
}

#[test]
fn keys_stay_text_in_the_terminal_and_in_html() {
    let shell = with_rows(|_| "<script>Zoë\u{1b}[2J;0".to_owned());
    let [text, _] = shell.run(&format!("{ANALYZE} --report r.html"), 0);
    assert!(text.contains(r"<script>Zoë\u{1b}[2J") && !text.contains('\u{1b}'), "{text}");
    let html = fs::read_to_string(shell.path("r.html")).unwrap();
    assert!(html.contains("&lt;script&gt;Zoë") && !html.contains("<script"));
    assert_eq!(html.matches("<svg").count(), 2);
}

#[test]
fn without_a_partition_column_keys_are_hashed() {
    let shell = with_rows(|n| format!("{};{n}", n % 101));
    let result = &shell.json("analyze --input a.csv --key key --queues 3 --messages 999")[0];
    assert_fields(result, json!({"partitions": 3, "keys_in_several_partitions": 0}));
    assert_fields(result, json!({"messages": 999, "partial": true}));
}

#[test]
fn invalid_options_and_files_are_errors() {
    let shell = with_rows(|n| if n == 99 { "a;\"0" } else { "a;0" }.to_owned());
    shell.fails(ANALYZE, 3, "a.csv: line 101: unclosed quote");
    shell.fails(&format!("{ANALYZE} --report ./a.csv"), 2, "would overwrite");
    shell.fails(&format!("{ANALYZE} --log folder"), 2, "cannot be used with");
    shell.fails("analyze --input a.csv --key id", 2, "its columns are: Key, Partition");
    shell.fails("analyze --topic orders", 2, "select a source");
}

#[test]
fn json_lines_are_not_taken_for_csv() {
    let shell = Shell::new();
    fs::write(shell.path("a.jsonl"), "\n{\"key\": 1, \"n\": 2}\n".repeat(3)).unwrap();
    shell.fails("analyze --input a.jsonl --key key", 2, "a.jsonl is JSON Lines, not CSV");
}

#[test]
fn skipped_rows_are_reported() {
    let shell = with_rows(|n| if n == 3 { ";" } else { "a;0" }.to_owned());
    let [_, notes] = shell.run(ANALYZE, 0);
    assert!(notes.contains("a.csv: skipped 1 row without content (line 5)"), "{notes}");
}
