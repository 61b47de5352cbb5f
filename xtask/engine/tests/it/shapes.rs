//! Bursts, sorted runs, poison messages and a stuck key.

use serde_json::Value;

use crate::Run;

fn load(shape: &str) -> Value {
    let run = Run::new(&format!("load --json --work none --shards 4 --queues 2 --keys 10 {shape}"));
    assert_eq!(run.status(), 0, "{}", run.errors());
    run.object()
}

#[test]
fn a_burst_is_in_one_queue_and_other_keys_are_measured_separately() {
    for source in ["log", "memory"] {
        let run = load(&format!("--burst 900 --messages 1000 --rate 500 --source {source}"));
        assert_eq!(run["by_queue"][0]["end"], 950);
        assert_eq!(run["other_keys"]["done"], 100);
        assert!(run["other_keys"]["latency_us"]["p99"].is_u64(), "{run}");
    }
}

#[test]
fn a_run_stays_in_one_queue() {
    let run = load("--runs 100 --messages 300");
    assert_eq!(run["keys"], 3);
    assert_eq!(run["by_queue"][0]["end"], 200);
}

#[test]
fn failing_keys_recover_after_the_others_are_done() {
    for (shape, others) in [("--poison 40", 960..961), ("--stuck-key 0.1 --batch 5", 870..930)] {
        let run = load(&format!("{shape} --messages 1000 --rate 2000"));
        assert!(others.contains(&run["other_keys"]["messages"].as_u64().unwrap()), "{run}");
        assert_eq!(run["other_keys"]["done"], run["other_keys"]["messages"]);
        assert!(run["failed_attempts"].as_u64() > Some(0), "{run}");
        assert_eq!(run["delivered"], 1_000);
    }
}

#[test]
fn an_outage_loses_nothing_and_its_report_plots_the_limit() {
    let folder = tempfile::tempdir().unwrap();
    let report = folder.path().join("load.html");
    let run =
        Run::new(&format!("load --json --outage 1 --messages 3500 --report {}", report.display()));
    assert_eq!(run.status(), 0, "{}", run.errors());
    assert!(run.object()["failed_attempts"].as_u64() > Some(0));
    let report = std::fs::read_to_string(report).unwrap();
    assert!(report.contains("service capacity"));
    assert!(report.contains("A listener that calls a simulated service"), "{report}");
}

#[test]
fn a_noisy_tenant_loses_nothing_and_its_report_plots_both_runs() {
    let folder = tempfile::tempdir().unwrap();
    let report = folder.path().join("load.html");
    let run =
        Run::new(&format!("load --json --noisy-tenant --quick --report {}", report.display()));
    assert_eq!(run.status(), 0, "{}", run.errors());
    let (object, report) = (run.object(), std::fs::read_to_string(report).unwrap());
    for name in ["without_tenants", "with_tenants"] {
        let run = &object[name];
        assert_eq!([&run["delivered"], &run["quiet_delivered"]], [5_000, 1_000], "{run}");
        assert!(run["guarantees_held"] == true && run["quiet_latency_us"]["p99"].is_u64(), "{run}");
        let legend = name.replace('_', " ");
        assert_eq!(report.split("<svg").skip(1).filter(|it| it.contains(&legend)).count(), 2);
    }
    assert_eq!(Run::new("load --noisy-tenant --source kafka").status(), 2);
}
