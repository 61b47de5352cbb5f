//! Two routes beside one handler, on two topics of the embedded log, with calls of 1 ms.

use std::hint::black_box;
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use benches::{cpu_time, median};
use keylane::log::{Fsync, Log, Options, Record};
use keylane_service::{Call, Launch, Outcome, Route, Service};
use tokio::runtime::Runtime;

use crate::hooks::Hook;
use crate::settings;

const TOPICS: [&str; 2] = ["balance", "orders"];
const KEYS: u32 = 5_000;
const CALL: Duration = Duration::from_millis(1);

/// Times a run from its first message until it has finished `messages`.
#[derive(Default)]
struct Progress {
    messages: u32,
    finished: AtomicU32,
    first: OnceLock<(Instant, Duration)>,
    last: OnceLock<(Instant, Duration)>,
}

type State = Arc<Progress>;
type Contender = fn(Service, State) -> Launch;

impl Progress {
    fn finish(&self, hook: Hook) -> Outcome {
        black_box(hook);
        let clocks = || (Instant::now(), cpu_time().unwrap_or_default());
        self.first.get_or_init(clocks);
        if self.finished.fetch_add(1, Ordering::Relaxed) + 1 == self.messages {
            self.last.get_or_init(clocks);
        }
        Outcome::Done
    }
}

async fn wait(hook: Hook, progress: Call<State>) -> Outcome {
    tokio::time::sleep(CALL).await;
    progress.finish(hook)
}

fn block(hook: Hook, progress: Call<State>) -> Outcome {
    std::thread::sleep(CALL);
    progress.finish(hook)
}

fn two_routes(service: Service, state: State, route: fn() -> Route<State>) -> Launch {
    service.route(TOPICS[0], route()).route(TOPICS[1], route()).run(state)
}

/// Each case has a name, a divisor of the number of messages, one handler, and two routes.
const CASES: [(&str, u32, [Contender; 2]); 2] = [
    (
        "async",
        1,
        [
            |service, state| service.json().run(state, wait),
            |service, state| two_routes(service, state, || Route::json(wait)),
        ],
    ),
    (
        "blocking, on 16 threads in total",
        20,
        [
            |service, state| service.json().run_blocking(state, block),
            |service, state| two_routes(service, state, || Route::json(block).concurrency(8)),
        ],
    ),
];

fn fill(log: &Log, topic: &str, messages: u32) {
    log.create_topic(topic, 4).expect("the log is new");
    let producer = log.producer(topic).expect("the topic exists");
    let mut batch = producer.batch();
    let note = "x".repeat(145);
    for id in 0..messages {
        let key = format!("{topic}-{:05}", id % KEYS);
        let data = format!(r#"{{"order":"o-{id}","cents":1999,"note":"{note}"}}"#);
        let hook = format!(
            r#"{{"id":{id},"endpoint":"{key}","customer":"acme","event":"paid","data":{data}}}"#
        );
        batch.push(&Record::new().with_key(&key).with_payload(&hook)).expect("it is small");
        if id % 1_000 == 999 || id + 1 == messages {
            producer.append(&mut batch).expect("the disk has room");
        }
    }
}

/// Returns the messages per second, and the CPU time per message in microseconds.
fn measure(runtime: &Runtime, service: Service, contender: Contender, messages: u32) -> [f64; 2] {
    let progress = Arc::new(Progress { messages, ..Progress::default() });
    let running =
        contender(service, Arc::clone(&progress)).start().expect("the settings are valid");
    let last = *progress.last.wait();
    let first = *progress.first.wait();
    runtime.block_on(running.stop()).expect("it stops");
    let messages = f64::from(messages);
    [messages / (last.0 - first.0).as_secs_f64(), (last.1 - first.1).as_secs_f64() * 1e6 / messages]
}

/// Prints the medians of interleaved runs. Each run ends while both topics still have a backlog.
pub(crate) fn compare(runtime: &Runtime, messages: u32, rounds: u32) {
    let folder = tempfile::tempdir().expect("a temporary folder");
    let log = Options::new().fsync(Fsync::Never).open(folder.path()).expect("the folder is new");
    for topic in TOPICS {
        fill(&log, topic, messages);
    }
    let mut groups = 0..;
    for (name, divisor, contenders) in CASES {
        let mut run = |contender| {
            let group = groups.next().expect("it has no end").to_string();
            let source = log.topics_source(&TOPICS, &group).expect("the group is new");
            measure(runtime, Service::new(settings()).source(source), contender, messages / divisor)
        };
        let runs: Vec<_> = (0..rounds).map(|_| contenders.map(&mut run)).collect();
        let middle = |figure: fn(&[[f64; 2]; 2]) -> f64| {
            median(&mut Vec::from_iter(runs.iter().map(figure)))
        };
        println!(
            "{name}: one handler {:.0} msg/s, {:.1} CPU µs; two routes {:.0} msg/s, {:.1} CPU µs; share {:.2}",
            middle(|[one, _]| one[0]),
            middle(|[one, _]| one[1]),
            middle(|[_, two]| two[0]),
            middle(|[_, two]| two[1]),
            middle(|[one, two]| two[0] / one[0]),
        );
    }
}
