//! The commands beside a group member that is no service.

use std::time::Duration;

use keylane_source::{FetchLimits, Source, SourceEvent};

use crate::Shell;
use crate::group::member::until;

pub(super) fn join(source: &mut impl Source) {
    until("the member has joined", || {
        let mut events = Vec::new();
        let limits = FetchLimits::new(1, 1);
        _ = source.poll(limits, Duration::from_millis(100), &mut events);
        events.iter().any(|event| matches!(event, SourceEvent::Assigned { .. })).then_some(())
    });
}

/// `source` subscribes as `group`, and the topic `{group}-state` exists.
pub(super) fn run(mut source: impl Source, broker: &str, group: &str) {
    join(&mut source);
    let shell = Shell::new();
    for command in ["status", "blocked"] {
        for state_topic in [String::new(), format!("--state-topic {group}-state")] {
            let [_, errors] =
                shell.run(&format!("{command} {broker} --group {group} {state_topic}"), 1);
            assert!(errors.contains("(1), but they publish no status"), "{errors}");
            assert!(!errors.contains("no member is running"), "{errors}");
            assert!(!errors.contains("blocked keys:"), "{errors}");
        }
    }
    let nobody = format!("status {broker} --group {group}-other");
    shell.fails(&format!("{nobody} --state-topic {group}-state"), 1, "no member is running");
    shell.fails(&nobody, 2, "use --admin");
}
