//! The setting `check` ends the process, so it checks every service that is about to start.

use std::io::Write;

use parking_lot::Mutex;

use super::Launch;
use crate::check::Format;

/// The services with `check` whose futures exist. `join!` makes all of them before it polls the first.
static AWAITED: Mutex<Vec<(Launch, Format)>> = Mutex::new(Vec::new());

pub(super) fn defer(launch: Launch, format: Format) {
    AWAITED.lock().push((launch, format));
}

/// The format of a check that is about to end the process. No service may start then.
pub(super) fn pending() -> Option<Format> {
    AWAITED.lock().first().map(|(_, format)| *format)
}

/// Checks the deferred services, and exits with 1 if any has a fault.
pub(super) fn run_and_exit() -> ! {
    // Another thread that gets here waits for the exit, after it has deferred its service.
    static RUNNING: Mutex<()> = Mutex::new(());
    let _running = RUNNING.lock();
    let (mut has_fault, mut is_one_of_several) = (false, false);
    loop {
        let (launch, format) = AWAITED.lock().remove(0);
        is_one_of_several |= !AWAITED.lock().is_empty();
        if is_one_of_several && matches!(format, Format::Text) {
            let group = launch.parts.settings.get::<String>("group").ok().flatten();
            _ = writeln!(std::io::stdout(), "group {:?}:", group.unwrap_or_default());
        }
        let check = launch.check();
        if !has_fault && AWAITED.lock().is_empty() {
            check.print_and_exit(format);
        }
        has_fault |= !check.passed();
        let text = match format {
            Format::Text => check.to_string(),
            Format::Json => check.to_json(),
        };
        _ = writeln!(std::io::stdout(), "{text}");
        if AWAITED.lock().is_empty() {
            std::process::exit(1);
        }
    }
}
