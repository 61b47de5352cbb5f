//! The setting `check` ends the process, so it checks every service that is about to start.
//!
//! A service cannot know whether the program will start another one. The environment can: while it
//! requests the check of a service that has not appeared, the program continues for a limited time.

use std::collections::{BTreeSet, VecDeque};
use std::io::Write;
use std::time::Duration;

use parking_lot::Mutex;

use super::Launch;
use crate::Settings;
use crate::check::{self, Check, Finding, Format};

/// How long the program may take to start its other services.
const WAIT: Duration = Duration::from_secs(10);
/// One of these tells the prefix of a service from that of a variable such as `HEALTH_CHECK`.
const SERVICE_SETTINGS: [&str; 5] = ["topic", "group", "kafka", "rocketmq", "log.folder"];

/// `None` until a check is requested.
static CHECKS: Mutex<Option<Checks>> = Mutex::new(None);

struct Checks {
    /// That of the first request.
    format: Format,
    /// `join!` makes all of its futures, which defers their services, before it polls the first.
    deferred: VecDeque<(Launch, Format)>,
    /// The prefixes of the services that have yet to appear.
    expected: BTreeSet<String>,
}

/// Runs the checks and exits when it is dropped, so that a program cannot end without their result.
#[derive(Debug)]
pub(super) struct Postponed(());

impl Drop for Postponed {
    fn drop(&mut self) {
        run_and_exit();
    }
}

fn requested_prefixes() -> BTreeSet<String> {
    let prefix = |name: &str| {
        // The forwarder is a program of its own.
        let prefix = name.strip_suffix("_CHECK").filter(|it| !it.starts_with("KEYLANE_"))?;
        let mut settings = Settings::from_env(prefix).ok()?;
        check::requested(&mut settings).ok()??;
        SERVICE_SETTINGS.iter().find_map(|name| settings.layer(name))?;
        settings.prefix().map(str::to_owned)
    };
    std::env::vars_os().filter_map(|(name, _)| prefix(name.to_str()?)).collect()
}

pub(super) fn defer(launch: Launch, format: Format) {
    let mut checks = CHECKS.lock();
    let checks = checks.get_or_insert_with(|| Checks {
        format,
        deferred: VecDeque::new(),
        expected: requested_prefixes(),
    });
    checks.expected.remove(launch.parts.settings.prefix().unwrap_or_default());
    checks.deferred.push_back((launch, format));
}

/// The format of a check that is about to end the process. No service may start then.
pub(super) fn pending() -> Option<Format> {
    CHECKS.lock().as_ref().map(|checks| checks.format)
}

fn with<T>(access: impl FnOnce(&mut Checks) -> T) -> T {
    access(CHECKS.lock().as_mut().expect("a service was deferred"))
}

/// The program has named all of its services, so other requests are for other programs.
pub(super) fn expect_no_more() {
    with(|it| it.expected.clear());
}

/// Returns only if another service is expected.
pub(super) fn run_or_postpone() -> Postponed {
    let timer = std::thread::Builder::new().name("keylane-check".to_owned());
    let expire = || {
        std::thread::sleep(WAIT);
        run_and_exit();
    };
    if with(|it| it.expected.is_empty()) || timer.spawn(expire).is_err() {
        run_and_exit();
    }
    Postponed(())
}

/// Checks the deferred services, and exits with 1 if any has a fault or has not appeared.
pub(super) fn run_and_exit() -> ! {
    // Another thread that gets here waits for the exit, after it has deferred its service.
    static RUNNING: Mutex<()> = Mutex::new(());
    let _running = RUNNING.lock();
    let (mut has_fault, mut is_one_of_several) = (false, false);
    // The exit status has the result, even if nobody reads the output.
    let mut report = |check: Check, format| {
        has_fault |= !check.passed();
        _ = writeln!(std::io::stdout(), "{}", check.render(format));
    };
    while let Some((launch, format)) = with(|it| it.deferred.pop_front()) {
        is_one_of_several |= with(|it| it.deferred.len() + it.expected.len() > 0);
        if is_one_of_several && matches!(format, Format::Text) {
            let group = launch.parts.settings.get::<String>("group").ok().flatten();
            _ = writeln!(std::io::stdout(), "group {:?}:", group.unwrap_or_default());
        }
        report(launch.check(), format);
    }
    let (missing, format) = with(|it| (it.expected.clone(), it.format));
    for prefix in missing {
        let what = format!("{prefix}CHECK is set, but that service was not started in time");
        let fix = "start the services with Launch::start_all, or unset the variable";
        report(Check::new(None, vec![Finding::fault("settings", what, fix)]), format);
    }
    check::rehearsal::await_clients();
    std::process::exit(i32::from(has_fault))
}
