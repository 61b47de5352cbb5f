//! The preflight check: validates the settings, the login, the topics and a sample of their
//! messages.

use std::sync::Arc;
use std::time::Instant;

use keylane::source::wrapper::EmptySource;

use crate::finding::Finding;
use crate::intake::Verify;
use crate::plan::{Concurrency, EnginePlan, Origin, Parts, Plan};
use crate::source::Sink;
use crate::{Error, Settings};
use inspection::Inspection;
use rehearsal::Rehearsal;
pub use report::Check;
pub(crate) use report::Format;

mod inspection;
mod no_sink;
mod origins;
mod reader;
pub mod rehearsal;
mod report;
mod sample;
mod sampler;
pub(crate) mod spread;
pub(crate) mod start;
mod states;
mod threads;

/// Reads the setting `check`.
pub(crate) fn requested(settings: &mut Settings) -> Result<Option<Format>, Error> {
    let Some(text) = settings.take::<String>("check")? else { return Ok(None) };
    match settings.get::<bool>("check") {
        Ok(is_on) => Ok((is_on == Some(true)).then_some(Format::Text)),
        Err(_) if text.eq_ignore_ascii_case("json") => Ok(Some(Format::Json)),
        Err(_) => Err(settings.invalid("check", "expected true, false or json")),
    }
}

/// Describes each route, as the program and the settings define it.
fn routes(engine: &EnginePlan) -> impl Iterator<Item = Finding> {
    engine.routes.iter().map(|route| {
        let topic = route.topic();
        let key = engine.watches.of_topic(topic).keys().key_name();
        let letters = engine.subscription.letters.of(topic).map(|letters| &letters.name);
        let to = letters.map(|name| format!(", dead letters to {name}")).unwrap_or_default();
        let what = format!("route {topic}: {}, in order of {key}{to}", route.describe());
        Finding::passed("route", what).with_facts(serde_json::json!({
            "topic": topic, "concurrency": route.workers(), "dead_letter_topic": letters,
        }))
    })
}

pub(crate) fn run(
    parts: Parts,
    concurrency: Concurrency,
    verify: Verify,
    rehearsal: Option<Arc<dyn Rehearsal>>,
) -> Check {
    let start = Instant::now();
    let warning = |text: &String| Finding::warning("settings", text, "correct the variable");
    let mut findings: Vec<_> = parts.settings.warnings().iter().map(warning).collect();
    let plan = Plan::read(parts, concurrency).and_then(|mut plan| {
        let sink = plan.engine.has_sink.then(|| Sink(Box::new(no_sink::NoSink)));
        plan.engine.builder(Box::new(EmptySource), sink).map(|_| plan)
    });
    let Plan { origin, engine, .. } = match plan {
        Ok(plan) => plan,
        Err(error) => {
            findings.push(Finding::fault("settings", error, "correct that, and repeat the check"));
            return Check::new(None, findings);
        }
    };
    let fix = "correct its name, unless the program reads this variable itself";
    findings.extend(engine.settings.ignored().map(|it| Finding::warning("settings", it, fix)));
    if !engine.has_sink {
        let what =
            "there is no dead-letter topic, so a failing or malformed message blocks its key";
        findings.push(Finding::warning("dead_letters", what, "set dead_letter_topic"));
    }
    findings.extend(routes(&engine));
    findings.extend(
        origin.doubt(&engine.settings).map(|(what, fix)| Finding::warning("source", what, fix)),
    );
    let Origin::Settings(broker) = origin else {
        let what = "the program provides its own source, so only the settings were checked";
        findings.push(Finding::warning("source", what, "select the source in the settings"));
        return Check::new(None, findings);
    };
    let name = broker.name();
    let inspection = Inspection::new(broker, engine, verify, rehearsal, start);
    findings.extend(inspection.run_until_deadline());
    Check::new(Some(name), findings)
}
