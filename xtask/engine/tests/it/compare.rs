//! `cargo xtask compare` on a user's file.

use super::*;

#[test]
fn a_file_is_compared_in_each_mode_and_by_hand() {
    let folder = TempDir::new().unwrap();
    let (file, report) = (folder.path().join("orders.csv"), folder.path().join("compare.html"));
    let rows: String = (0..30).map(|row| format!("c{},{}\n", row % 6, row % 2)).collect();
    std::fs::write(&file, format!("customer,shop\n{rows}")).unwrap();
    let compare = |key: &str| {
        let files = format!("--input {} --report {}", file.display(), report.display());
        Run::new(&format!("compare --quick --json {files} --key {key} --queue shop"))
    };

    let wrong = compare("client");
    assert!(wrong.status() == 2 && wrong.errors().contains("client"), "{}", wrong.errors());

    let run = compare("customer");
    assert_eq!(run.status(), 0, "{}", run.errors());
    let cells = serde_json::Deserializer::from_slice(&run.output.stdout).into_iter();
    let cells: Vec<Value> = cells.map(Result::unwrap).collect();
    assert!(cells.iter().all(|it| it["messages"] == 30 && it["queues"] == 2), "{cells:?}");
    let by_hand = cells.iter().filter(|it| it["by_hand_per_s"].as_f64() > Some(0.0));
    assert_eq!((cells.len(), by_hand.count()), (30, 8));
    let report = std::fs::read_to_string(&report).unwrap();
    assert!(report.contains("by hand") && report.contains("2 queues"));
}

#[test]
fn work_queues_and_threads_can_be_chosen_for_piped_rows() {
    let folder = TempDir::new().unwrap();
    let rows: String = (0..30).map(|row| format!("c{row}\n")).collect();
    let arguments = "compare --quick --json --report r.html --input - --key k --work none \
                     --queues 3 --shards 2";
    let run = Run::piped(arguments, &folder, &format!("k\n{rows}"));
    assert_eq!(run.status(), 0, "{}", run.errors());
    let cells = serde_json::Deserializer::from_slice(&run.output.stdout).into_iter();
    let cells: Vec<Value> = cells.map(Result::unwrap).collect();
    assert!(cells.iter().all(|it| it["work"] == "none" && it["queues"] == 3), "{cells:?}");
    assert_eq!(Vec::from_iter(cells.iter().map(|it| it["threads"].clone())), [1, 1, 1, 2, 2, 2]);
    let report = std::fs::read_to_string(folder.path().join("r.html")).unwrap();
    let chart = report.split_once("<svg").unwrap().1.split_once("<details>").unwrap().0;
    assert!(cells.iter().all(|it| chart.contains(it["mode"].as_str().unwrap())), "{chart}");
}

#[test]
fn source_payload_rate_and_failures_can_be_chosen() {
    let arguments = "compare --quick --json --report r.html --work none --shards 1 --messages 40 \
                     --source log --payload 2000 --rate 500 --fail-rate 0.1 --panic-rate 0.1";
    let run = Run::piped(arguments, &TempDir::new().unwrap(), "");
    assert!(run.status() == 0 && !run.errors().contains("panicked"), "{}", run.errors());
    let cells = serde_json::Deserializer::from_slice(&run.output.stdout).into_iter();
    let cells: Vec<Value> = cells.map(Result::unwrap).collect();
    assert_eq!((cells.len(), cells.iter().filter(|it| it["rate"] == 500).count()), (6, 3));
    assert!(cells.iter().all(|it| it["messages"] == 40 && it["by_hand_per_s"].is_null()));
}
