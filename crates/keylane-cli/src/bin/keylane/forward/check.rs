//! The forwarder's part of `--check`: filters, routes, connections and tokens. It posts no message.

use std::collections::HashSet;
use std::sync::Arc;
use std::time::Duration;

use keylane_service::rehearsal::{Fate, Finding, Rehearsal};
use keylane_service::{Call, Launch, Settings};
use parking_lot::Mutex;
use tokio::runtime::Handle;
use tokio::task::JoinSet;

use super::endpoint::{Endpoint, Withheld};
use super::event::Encoded;
use super::misses::{Level, Mismatch};
use super::preview::Preview;
use super::routes::UNUSED_ROUTE;
use super::transport::ConnectError;

/// The timeout of each connection probe. It equals the time limit for reading the sample of
/// messages, which happens concurrently.
const TIME_MAX: Duration = Duration::from_secs(8);

struct DryRun {
    endpoint: Endpoint,
    is_batched: bool,
    preview: Option<Preview>,
    /// The labels of the routes that at least one sampled message matched.
    used: Mutex<HashSet<String>>,
}

impl Rehearsal for DryRun {
    fn fate(&self, call: &Call<()>) -> Fate {
        let target = match self.endpoint.target(call) {
            Ok(target) => target,
            Err(Withheld::Filtered) => return Fate::Filtered,
            Err(Withheld::Invalid(reason)) => return Fate::Rejected(reason),
        };
        self.used.lock().insert(target.route.label.clone());
        let encoder = &self.endpoint.encoder;
        if !self.is_batched
            && let Err(reason) = encoder.single(call, None)
        {
            return Fate::Rejected(reason);
        }
        if let Some(preview) = &self.preview {
            preview.offer(&target, |payloads| {
                let decoded = payloads.decode(call.message()).ok()?;
                match self.is_batched {
                    true => Some(Encoded::batch(&[encoder.event(call, &decoded)])),
                    false => encoder.single(call, decoded).ok(),
                }
            });
        }
        Fate::Delivered
    }

    fn output_topic(&self) -> Option<&str> {
        self.endpoint.replies.as_ref().map(|replies| replies.topic())
    }

    fn output_bytes_max(&self) -> Option<usize> {
        self.endpoint.replies.as_ref().map(|replies| replies.bytes_max())
    }
}

/// Runs the check, and returns its report and whether it passed. This blocks, and must be called
/// within a tokio runtime's context.
pub(super) fn run(
    launch: Launch,
    settings: Settings,
    endpoint: Endpoint,
    is_batched: bool,
    preview: Option<Preview>,
    is_json: bool,
) -> (String, bool) {
    let dry_run = Arc::new(DryRun { endpoint, is_batched, preview, used: Mutex::default() });
    let probes = start_probes(&dry_run.endpoint);
    let check = launch.rehearse(Arc::<DryRun>::clone(&dry_run), || {
        let mut probed = Handle::current().block_on(probes.join_all());
        probed.sort_by_key(|(position, _)| *position);
        dry_run.selectors(settings).into_iter().chain(probed.into_iter().map(|it| it.1)).collect()
    });
    let report = match (dry_run.preview.as_ref().map(Preview::text), is_json) {
        (None, false) => check.to_string(),
        (None, true) => check.to_json(),
        (Some(request), false) => {
            format!("{}\n\n{check}", request.unwrap_or("no sampled message would be sent"))
        }
        (Some(request), true) => {
            let mut json: serde_json::Value = check.to_json().parse().expect("it is JSON");
            json["request"] = request.into();
            json.to_string()
        }
    };
    (report, check.passed())
}

impl DryRun {
    fn selectors(&self, settings: Settings) -> Vec<Finding> {
        let Endpoint { filter, routes, .. } = &self.endpoint;
        let finding = |kind, Mismatch { what, fix, level, .. }| match level == Level::Mistake {
            true => Finding::fault(kind, what, fix),
            false => Finding::warning(kind, what, fix),
        };
        let mut mismatches = filter.mismatches(1);
        if mismatches.is_empty() {
            mismatches = filter.unused_values();
        }
        // The check must fail if the start would.
        if !filter.has_passed_any() && mismatches.iter().all(|found| found.level != Level::Mistake)
        {
            mismatches = filter.refusal(settings).map_or(mismatches, |refusal| vec![refusal]);
        }
        let mut findings: Vec<_> = mismatches.into_iter().map(|it| finding("filter", it)).collect();
        let used = self.used.lock();
        if let Some(mismatch) = routes.mismatch(1) {
            findings.push(finding("routes", mismatch));
        } else if !used.is_empty() {
            let labels = routes.all().iter().map(|route| &route.label);
            findings.extend(labels.filter(|it| !it.is_empty() && !used.contains(*it)).map(
                |label| {
                    Finding::warning(
                        "routes",
                        format!("{label}it selects no sampled message"),
                        UNUSED_ROUTE,
                    )
                },
            ));
        }
        findings
    }
}

/// Spawns one probe per origin and per token source. Each task returns its finding with that
/// finding's position in the report.
fn start_probes(endpoint: &Endpoint) -> JoinSet<(usize, Finding)> {
    let mut probes = JoinSet::new();
    let (mut origins, mut sources) = (HashSet::new(), HashSet::new());
    for route in endpoint.routes.all() {
        let (label, origin, transport) = (&route.label, route.origin, endpoint.transport.clone());
        if origins.insert(origin) {
            let subject = format!("{label}the endpoint {}", route.url.origin().authority());
            let fix = "correct the URL, the certificates, http2 or proxy";
            spawn(
                &mut probes,
                ("endpoint", subject, fix),
                async move { transport.probe(origin).await },
            );
        }
        if let Some(source) = route.credentials.token_source()
            && sources.insert(Arc::as_ptr(&source))
        {
            let about = (
                "oauth2",
                format!("{label}the token server"),
                "correct the settings in oauth2, or proxy",
            );
            spawn(&mut probes, about, async move { source.probe().await });
        }
    }
    probes
}

fn spawn(
    probes: &mut JoinSet<(usize, Finding)>,
    (kind, subject, fix): (&'static str, String, &'static str),
    probe: impl Future<Output = Result<&'static str, ConnectError>> + Send + 'static,
) {
    let position = probes.len();
    probes.spawn(async move {
        let late = |_| Err(ConnectError::temporary(format!("no response within {TIME_MAX:?}")));
        let finding = match tokio::time::timeout(TIME_MAX, probe).await.unwrap_or_else(late) {
            Ok(result) => Finding::passed(kind, format!("{subject} {result}")),
            Err(ConnectError { text, is_misconfigured: true }) => {
                Finding::fault(kind, format!("{subject} cannot be used: {text}"), fix)
            }
            // This is only a warning, because a check in an init container runs before the endpoint
            // has started.
            Err(ConnectError { text, .. }) => Finding::warning(
                kind,
                format!("{subject} is unavailable: {text}"),
                format!("start it, or {fix}"),
            ),
        };
        (position, finding)
    });
}
