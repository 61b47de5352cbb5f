//! Fills the template's `{{NAME}}` placeholders from the stored results.

use std::collections::BTreeMap;
use std::fs;

use super::list::MEASUREMENTS;
use super::{degraded, handovers, outputs, round_trip, tables, waiting};
use crate::folders::root;
use crate::outcome::{Ended, Failure, say};
use crate::report::Report;

/// Each template and its page. A template is not named `.md`, because its links are relative to the
/// page.
const PAGES: [(&str, &str); 2] = [
    ("xtask/src/figures/page.md.in", "docs/reference/benchmarks.md"),
    ("xtask/src/figures/degraded.md.in", "docs/contributing/degraded-results.md"),
];
const GOALS: &str = "crates/keylane-verify/goals.tsv";

type Reports = BTreeMap<&'static str, Report>;

pub(super) fn write() -> Ended {
    let missing = MEASUREMENTS.iter().filter(|it| !it.file().exists());
    let missing = missing.map(|it| it.name).collect::<Vec<_>>().join(",");
    if !missing.is_empty() {
        return Err(Failure::Other(format!("the page also needs the results of --only {missing}")));
    }
    let reports = MEASUREMENTS.iter().map(|it| Ok((it.name, Report::load(&it.file())?)));
    let reports = reports.collect::<Ended<_>>()?;
    for (template, page) in PAGES {
        let text = render(&read(template)?, &reports)?;
        fs::write(root().join(page), text).map_err(|error| Failure::other(page, error))?;
        say(&format!("wrote {page}"));
    }
    Ok(())
}

fn read(file: &str) -> Ended<String> {
    fs::read_to_string(root().join(file)).map_err(|error| Failure::other(file, error))
}

fn render(template: &str, reports: &Reports) -> Ended<String> {
    let mut parts = template.split("{{");
    let mut page = parts.next().unwrap_or_default().to_owned();
    for part in parts {
        let (name, prose) = part.split_once("}}").unwrap_or((part, ""));
        page += value(name, reports).map_err(|failure| Failure::other(name, failure))?.trim_end();
        page += prose;
    }
    Ok(page)
}

fn value(name: &str, reports: &Reports) -> Ended<String> {
    let output = |name: &str| reports[name].output.as_str();
    if let Some(names) = name.strip_prefix("measured ") {
        let version = common(reports, names, |it| &it.version)?;
        let machine = common(reports, names, |it| &it.machine)?;
        return Ok(format!("*Keylane {version} on {machine}.*"));
    }
    match name {
        "threads" => tables::threads(output(name)),
        "channels" => tables::channels(output(name), "64"),
        "deep-channels" => tables::channels(output(name), "1,024"),
        "options" => tables::options(output(name)),
        "flights" | "flights-locked" => tables::flights(output(name)),
        "async" => tables::task_per_key(output(name)),
        "inputs" => tables::inputs(output(name)),
        "thread-memory" => tables::thread_memory(output("inputs")),
        "links" => tables::links(output(name)),
        "idle-kafka" => tables::idle("Kafka | a plain loop on rdkafka", output(name)),
        "idle-rocketmq" => tables::idle("RocketMQ | Java's orderly consumer", output(name)),
        "tenants" => tables::tenants(output(name)),
        "parallel-consumer" | "decaton" | "java-client" => tables::peers(output(name)),
        "outputs-kafka" => outputs::table(output(name), outputs::KAFKA),
        "outputs-rocketmq" => outputs::table(output(name), outputs::ROCKETMQ),
        "outputs-delay" => {
            let kafka = outputs::delays("Kafka", output("outputs-kafka"), outputs::KAFKA)?;
            Ok(kafka + &outputs::delays("RocketMQ", output("outputs-rocketmq"), outputs::ROCKETMQ)?)
        }
        "round-trip" | "round-trip-variants" => round_trip::table(output(name)),
        "round-trip-live" => round_trip::live(output("round-trip-variants")),
        "databases" => tables::databases(output(name)),
        "service" => tables::service(output(name)),
        "forwarder" => tables::forwarder(output(name)),
        "memory" => tables::memory(output(name)),
        "waiting" => waiting::table(output("waiting-kafka"), output("waiting-rocketmq")),
        "handovers" => handovers::summary(output("handover-rocketmq"), output("handover-kafka")),
        "degraded-rocketmq" => degraded::table("RocketMQ", output(name)),
        "degraded-kafka" => degraded::table("Kafka", output(name)),
        "adaptive" => tables::adaptive(&read(GOALS)?),
        "plain-loop-misses" => Ok(tables::plain_loop_misses(&read(GOALS)?).to_string()),
        _ => Err(Failure::usage("unknown placeholder")),
    }
}

/// Returns the value of a field. The value must be the same in all named reports, because one
/// section of the page compares those reports.
fn common(reports: &Reports, names: &str, field: fn(&Report) -> &str) -> Ended<String> {
    let mut groups = BTreeMap::<_, Vec<_>>::new();
    for name in names.split(' ') {
        let report = reports.get(name).ok_or_else(|| Failure::other(name, "unknown result"))?;
        groups.entry(field(report)).or_default().push(name);
    }
    if groups.len() == 1 {
        return Ok(groups.into_keys().collect());
    }
    let groups = groups.iter().map(|(value, names)| format!("\n  {value}: {}", names.join(",")));
    let groups: String = groups.collect();
    Err(Failure::Broken(format!("the results differ; repeat some with --only{groups}")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_sections_results_must_share_their_version_and_machine() {
        let report = |version: &str, machine: &str| {
            let (version, machine) = (version.to_owned(), machine.to_owned());
            Report { version, machine, ..Report::default() }
        };
        let beside = |other| {
            let reports = [("a", report("1", "x")), ("b", other), ("c", report("3", "z"))].into();
            render("{{measured a b}} {{measured c}}", &reports).map_err(|it| it.to_string())
        };
        assert_eq!(beside(report("1", "x")).unwrap(), "*Keylane 1 on x.* *Keylane 3 on z.*");
        assert!(beside(report("2", "x")).unwrap_err().ends_with("1: a\n  2: b"));
        assert!(beside(report("1", "y")).unwrap_err().ends_with("x: a\n  y: b"));
    }
}
