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
