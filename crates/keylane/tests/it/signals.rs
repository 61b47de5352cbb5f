//! `stop_on_signal`. Each test runs again in a child process, which receives the signals.

use std::os::unix::process::ExitStatusExt;
use std::process::{Command, ExitStatus, Stdio};

use keylane::{Outcome, listen};
use signal_hook::consts::{SIGINT, SIGTERM};
use signal_hook::low_level::raise;

use crate::support::{Latch, PATIENCE, Rig, eventually, q};

/// Runs `test` in a child process and returns its status, or returns `None` in that process.
fn in_child(test: impl FnOnce()) -> Option<ExitStatus> {
    const IS_CHILD: &str = "KEYLANE_TEST_SIGNALS";
    if std::env::var_os(IS_CHILD).is_some() {
        test();
        return None;
    }
    let mut child = Command::new(std::env::current_exe().unwrap());
    child.args(["--exact", std::thread::current().name().unwrap(), "--nocapture"]);
    Some(child.env(IS_CHILD, "1").stdout(Stdio::null()).status().unwrap())
}

#[test]
fn a_signal_stops_every_consumer_that_asked_for_it_and_no_other() {
    let status = in_child(|| {
        let rigs = [(); 3].map(|()| Rig::with_queues(1));
        let start = |index: usize| {
            let builder = rigs[index].builder().stop_on_signal(index < 2);
            builder.start(listen::handler(|_| Outcome::Done)).unwrap()
        };
        let consumers = [0, 1, 2].map(start);
        raise(SIGTERM).unwrap();
        for consumer in &consumers[..2] {
            assert!(consumer.wait().unwrap().all_committed());
        }
        rigs[2].wait_for_commit(q(0), rigs[2].produce(q(0), "k") + 1);
    });
    assert!(status.is_none_or(|status| status.success()), "{status:?}");
}

#[test]
fn a_second_signal_abandons_a_call_and_a_third_ends_the_process() {
    let status = in_child(|| {
        let rig = Rig::with_queues(1);
        let latch = Latch::new();
        rig.produce(q(0), "k");
        let builder = rig.builder().stop_timeout(PATIENCE * 10).stop_on_signal(true);
        let consumer = builder.start(rig.passing(&latch, |_| true)).unwrap();
        latch.wait_for_arrivals(1);
        eventually("it is ready", || consumer.health().ready);
        raise(SIGINT).unwrap();
        eventually("it is stopping", || !consumer.health().ready);
        raise(SIGINT).unwrap();
        assert_eq!(consumer.wait().unwrap_err().report().unwrap().abandoned.len(), 1);
        raise(SIGTERM).unwrap();
        eventually("the process ends", || false);
    });
    assert!(status.is_none_or(|status| status.signal() == Some(SIGTERM)), "{status:?}");
}
