//! The members that several suites use.

use std::time::Duration;

use keylane_lab::protocol::{Listener, Program, Properties, Protocol, Seating, Tuning, Work};

/// The session timeout of brokers and of librdkafka, in seconds, unless it is configured.
pub(crate) const DEFAULT_SESSION: u64 = 45;

/// How a Kafka member gets its partitions.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Assignment {
    Assign,
    Eager,
    Cooperative,
    Kip848,
    StaticEager,
    StaticCooperative,
    StaticKip848,
}

/// What a Kafka member of the fault suites does with each message.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Setup {
    Plain(Assignment),
    /// It stores an output, exactly once.
    Outputs(Assignment),
    /// The same, but the first outputs need several transactions.
    LargeOutputs(Assignment),
    DeadLetters(Assignment),
}

pub(crate) fn properties(pairs: &[(&str, &str)]) -> Properties {
    pairs.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned())).collect()
}

/// Returns a program with calls of 1 ms and a few slow ones, and frequent commits. Its stop must
/// be clean.
pub(crate) fn member(listener: Listener, tuning: Tuning) -> Program {
    let tuning = Tuning {
        commit_interval: Some(Duration::from_millis(200)),
        stop_timeout: Duration::from_secs(20),
        ..tuning
    };
    let work = Work { call: Duration::from_millis(1), has_slow_calls: true, ..Work::default() };
    Program { listener, work, shards: Some(8), tuning: Some(tuning), ..Program::default() }
}

/// Returns a program that stores outputs at least once, and one that does so exactly once. Some
/// calls fail.
pub(crate) fn copiers(tuning: &Tuning) -> [Program; 2] {
    [false, true].map(|is_exactly_once| {
        let mut program = member(Listener::Outputs, Tuning { is_exactly_once, ..tuning.clone() });
        program.work = Work { failing_percent: 2, ..Work::default() };
        program
    })
}

impl Assignment {
    pub(crate) fn protocol(self) -> Protocol {
        match self {
            Self::Kip848 | Self::StaticKip848 => Protocol::Kip848,
            Self::Cooperative | Self::StaticCooperative => Protocol::Cooperative,
            Self::Assign | Self::Eager | Self::StaticEager => Protocol::Eager,
        }
    }

    pub(crate) fn seating(self) -> Seating {
        match self {
            Self::Assign => Seating::AllQueues,
            Self::Eager | Self::Cooperative | Self::Kip848 => Seating::Dynamic,
            _ => Seating::Static,
        }
    }

    /// Returns the timeouts for a session of this many seconds. The brokers set KIP-848's session.
    pub(crate) fn timeouts(self, session: u64) -> Properties {
        let all = [
            ("max.poll.interval.ms", session * 1_500),
            ("session.timeout.ms", session * 1_000),
            ("heartbeat.interval.ms", session * 100),
        ];
        let count = match self.protocol() {
            _ if session == DEFAULT_SESSION => 0,
            Protocol::Kip848 => 1,
            _ => 3,
        };
        all[..count].iter().map(|(name, ms)| ((*name).to_owned(), ms.to_string())).collect()
    }
}

impl Setup {
    pub(crate) fn assignment(self) -> Assignment {
        let (Self::Plain(it) | Self::Outputs(it) | Self::LargeOutputs(it) | Self::DeadLetters(it)) =
            self;
        it
    }

    /// Returns a program with two shards and occasional slow calls, whose stop may fail. Its classic
    /// sessions last this many seconds.
    pub(crate) fn program(self, session: u64, mut tuning: Tuning) -> Program {
        let assignment = self.assignment();
        tuning.seating = assignment.seating();
        tuning.may_fail_to_stop = true;
        tuning.is_exactly_once = matches!(self, Self::Outputs(_) | Self::LargeOutputs(_));
        tuning.broker_session.take_if(|_| assignment.protocol() != Protocol::Kip848);
        tuning.consumer_properties.extend(assignment.timeouts(session));
        tuning.producer_properties = properties(match self {
            // librdkafka pipelines a partition's batches only if they have few messages.
            Self::LargeOutputs(_) | Self::DeadLetters(_) => &[("batch.num.messages", "1")],
            // Recovery must not depend on a connection that happens to close.
            Self::Outputs(Assignment::Cooperative) => &[("connections.max.idle.ms", "0")],
            _ => &[],
        });
        let large_outputs = if matches!(self, Self::LargeOutputs(_)) { 20 } else { 0 };
        Program {
            listener: match self {
                Self::Plain(_) => Listener::Blocking,
                Self::Outputs(_) | Self::LargeOutputs(_) => Listener::Outputs,
                Self::DeadLetters(_) => Listener::Letters,
            },
            protocol: Some(assignment.protocol()),
            shards: Some(2),
            work: Work { has_slow_calls: true, large_outputs, ..Work::default() },
            tuning: Some(tuning),
            ..Program::default()
        }
    }
}
