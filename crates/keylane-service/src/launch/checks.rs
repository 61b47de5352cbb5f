//! Implements the setting `check`. The check ends the process, so it must first cover every service
//! that the program is about to start.
//!
//! A service cannot know whether the program will start another one, so this module consults the
//! environment. If the environment requests the check of a service that has not started yet, the
//! program gets a limited time to start that service.

use std::collections::{BTreeSet, VecDeque};
use std::io::Write;
use std::time::Duration;

use parking_lot::Mutex;

use super::Launch;
use crate::Settings;
use crate::check::{self, Check, Format};
use crate::finding::Finding;

/// How long the program may take to start its other services.
const WAIT: Duration = Duration::from_secs(10);
/// A prefix of environment variables belongs to a service only if one of these settings is set
/// under it. This excludes unrelated variables such as `HEALTH_CHECK`.
const SERVICE_SETTINGS: [&str; 5] = ["topic", "group", "kafka", "rocketmq", "log.folder"];

/// The process's pending checks, or `None` until a check is requested.
static CHECKS: Mutex<Option<Checks>> = Mutex::new(None);

struct Checks {
    /// The output format of the first requested check.
    format: Format,
    /// The services to check. Services that are awaited with `join!` are all added here before the
    /// first check runs, because `join!` creates all of its futures before it polls any.
    deferred: VecDeque<(Launch, Format)>,
    /// The prefixes of the services whose check is requested, but which have not started yet.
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
        // Skip the forwarder's variables, because it is a separate program.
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

/// Returns the output format if a check is about to end the process. No service may start in that
/// case.
pub(super) fn pending() -> Option<Format> {
    CHECKS.lock().as_ref().map(|checks| checks.format)
}

fn with<T>(access: impl FnOnce(&mut Checks) -> T) -> T {
    access(CHECKS.lock().as_mut().expect("a service was deferred"))
}

/// Stops waiting for further services. The program has listed all of its services, so any other
/// checks that the environment requests belong to other programs.
pub(super) fn expect_no_more() {
    with(|it| it.expected.clear());
}

/// Runs the checks and exits, unless another service is expected. In that case, starts a timer and
/// returns.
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

/// Checks the deferred services and exits. The status is 1 if any has a fault or never started.
pub(super) fn run_and_exit() -> ! {
    // Only one thread runs the checks. Any other thread that gets here has already added its
    // service to the list, and blocks on this mutex until the process exits.
    static RUNNING: Mutex<()> = Mutex::new(());
    let _running = RUNNING.lock();
    let (mut has_fault, mut is_one_of_several) = (false, false);
    // Ignore write errors: the exit status reports the result even if stdout is closed.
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
