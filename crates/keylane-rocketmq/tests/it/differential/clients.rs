//! The two clients, with the same options and the same listener.

use std::collections::{BTreeMap, HashMap};
use std::io::{BufRead, BufReader, Write};
use std::process::{ChildStdin, Stdio};
use std::sync::{Arc, LazyLock, Mutex};
use std::time::Duration;

use keylane::{Consumer, Event, FailurePolicy, OrderlyStatus, StartFrom, listen};
use keylane_rocketmq::{Allocation, Config, RocketMqSource};

use crate::apache;
use crate::engine::until;
use crate::real::Real;

/// The number of deliveries before a message is dead-lettered.
const ATTEMPTS: u32 = 4;

/// The listener's calls in order, by queue: the body, followed by `#attempt` if it is a retry.
pub(super) type Calls = BTreeMap<u32, Vec<String>>;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Kind {
    Java,
    Keylane,
}

#[derive(Debug, Clone, Copy)]
pub(super) struct Options {
    pub(super) filter: &'static str,
    pub(super) is_sql: bool,
    pub(super) start: StartFrom,
    pub(super) by_circle: bool,
}

pub(super) const ALL: Options =
    Options { filter: "*", is_sql: false, start: StartFrom::Earliest, by_circle: false };

pub(super) struct Running {
    group: String,
    /// Keylane's consumer. `None` for Java's client.
    pub(super) consumer: Option<Consumer>,
    pub(super) dead_letter_error: Arc<Mutex<String>>,
    calls: Arc<Mutex<Calls>>,
}

impl Running {
    pub(super) fn start(kind: Kind, real: &Real, options: Options) -> Result<Self, String> {
        let (group, calls) = (real.group.clone(), Arc::default());
        let dead_letter_error = Arc::default();
        if kind == Kind::Keylane {
            let consumer =
                Some(keylane(real, options, Arc::clone(&calls), Arc::clone(&dead_letter_error)));
            return Ok(Self { group, consumer, dead_letter_error, calls });
        }
        GROUPS.lock().unwrap().entry(group.clone()).or_default().calls = Arc::clone(&calls);
        let start = match options.start {
            StartFrom::TimestampMs(ms) => ms.to_string(),
            StartFrom::Latest => "last".to_owned(),
            _ => "first".to_owned(),
        };
        let language = if options.is_sql { "sql" } else { "tags" };
        let (retries, circle) = ((ATTEMPTS - 1).to_string(), options.by_circle.to_string());
        let Real { server, topic, .. } = real;
        java(
            &group,
            &["start", server, topic, language, options.filter, &start, &retries, &circle],
        )?;
        Ok(Self { group, consumer: None, dead_letter_error, calls })
    }

    pub(super) fn count(&self) -> usize {
        self.calls.lock().unwrap().values().map(Vec::len).sum()
    }

    pub(super) fn stop(self) -> Calls {
        match self.consumer {
            Some(consumer) => drop(consumer.stop(Duration::from_secs(20)).unwrap()),
            None => java(&self.group, &["stop"]).unwrap(),
        }
        self.calls.lock().unwrap().clone()
    }
}

fn record(calls: &Mutex<Calls>, queue: u32, attempt: u32, body: &str) {
    let placed = body.split_once('@').map(|(body, place)| (body, place.parse().unwrap()));
    let (body, queue) = placed.unwrap_or((body, queue));
    let call = if attempt == 1 { body.to_owned() } else { format!("{body}#{attempt}") };
    calls.lock().unwrap().entry(queue).or_default().push(call);
}

/// Starts Keylane as the migration guide configures it.
fn keylane(
    real: &Real,
    options: Options,
    calls: Arc<Mutex<Calls>>,
    failure: Arc<Mutex<String>>,
) -> Consumer {
    let allocation = if options.by_circle { Allocation::ByCircle } else { Allocation::Averagely };
    let config = Config::new([&real.server], &real.group)
        .allocation(allocation)
        .call_timeout(Duration::from_secs(30))
        .route_every(Duration::from_secs(1));
    let config = match options.is_sql {
        true => config.subscribe_sql(&real.topic, options.filter),
        false => config.subscribe(&real.topic, options.filter),
    };
    let listener = listen::orderly(move |messages, context| {
        let body = std::str::from_utf8(messages[0].payload().unwrap()).unwrap();
        record(&calls, messages[0].queue().index(), context.attempt(), body);
        context.set_suspend_current_queue_time(Duration::from_millis(10));
        match body == "poison" || (body == "flaky" && context.attempt() < 3) {
            true => OrderlyStatus::SuspendCurrentQueueAMoment,
            false => OrderlyStatus::Success,
        }
    });
    // Java has neither a circuit breaker nor a budget, and both delay dead letters.
    Consumer::builder(RocketMqSource::new(config).unwrap())
        .circuit_breaker(None)
        .dead_letter_budget(None)
        .shards(20)
        .batch_max(1)
        .start_from(options.start)
        .failure(FailurePolicy::default().attempts_max(ATTEMPTS))
        .dead_letters(Config::new([&real.server], &real.group).dead_letters().unwrap())
        .observer(move |event: &Event| {
            if let Event::DeadLetterFailed { error, .. } = event {
                *failure.lock().unwrap() = error.to_string();
            }
        })
        .start(listener.rollback_acknowledges(true))
        .unwrap()
}

#[derive(Default)]
struct JavaGroup {
    calls: Arc<Mutex<Calls>>,
    result: Option<Result<(), String>>,
}

static GROUPS: LazyLock<Mutex<HashMap<String, JavaGroup>>> = LazyLock::new(Mutex::default);

/// One JVM for all tests of this process. It exits when the process closes its input.
static JVM: LazyLock<Mutex<ChildStdin>> = LazyLock::new(|| {
    let mut java = apache::java(&apache::peers(), "peer.Scripted");
    let mut child = java.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
    let input = child.stdin.take().unwrap();
    std::thread::spawn(move || {
        for line in BufReader::new(child.stdout.take().unwrap()).lines().map_while(Result::ok) {
            let words: Vec<&str> = line.split(' ').collect();
            let mut groups = GROUPS.lock().unwrap();
            let group = groups.entry(words[0].to_owned()).or_default();
            match words[1..] {
                ["call", queue, attempt, body] => {
                    record(&group.calls, queue.parse().unwrap(), attempt.parse().unwrap(), body);
                }
                ["done"] => group.result = Some(Ok(())),
                _ => group.result = Some(Err(line.clone())),
            }
        }
        child.wait().unwrap();
    });
    Mutex::new(input)
});

/// Runs a command of `peer.Scripted`.
pub(crate) fn java(group: &str, command: &[&str]) -> Result<(), String> {
    writeln!(JVM.lock().unwrap(), "{group}\t{}", command.join("\t")).unwrap();
    let mut result = None;
    until("Java responds", || {
        result = GROUPS.lock().unwrap().get_mut(group).and_then(|group| group.result.take());
        result.as_ref().map(drop).ok_or_else(|| command.join(" "))
    });
    result.unwrap()
}
