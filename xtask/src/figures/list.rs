//! The list of measurements. Without those of CI stages, they must fit into 45 minutes on two cores.
//!
//! The template states each measurement's rows and number of runs, and `tables` rounds its figures
//! to match.

use std::path::PathBuf;

use xtask::brokers::Broker::{self, Kafka, Rocketmq};

use crate::folders::root;

pub(super) struct Measurement {
    pub(super) name: &'static str,
    pub(super) method: Method,
}

#[derive(Clone, Copy)]
pub(super) enum Method {
    /// Runs a program with these arguments, on a new broker if it needs one.
    Run(Program, &'static str, Option<Broker>),
    /// Uses the report of a CI stage for this broker.
    Stage(&'static str, Broker),
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Program {
    Bench { package: &'static str, name: &'static str },
    Xtask,
}

const THREADS: Program = Program::Bench { package: "benches", name: "threads" };
const TASKS: Program = Program::Bench { package: "benches", name: "task_per_key" };
const TENANTS: Program = Program::Bench { package: "benches", name: "tenants" };
pub(super) const INPUTS: Program = Program::Bench { package: "benches", name: "kafka" };
const SERVICE: Program = Program::Bench { package: "keylane-service", name: "service" };
const FORWARD: Program = Program::Bench { package: "keylane-cli", name: "forward" };
pub(super) const DATABASES: Program = Program::Bench { package: "example-bank", name: "databases" };
const XTASK: Program = Program::Xtask;

// Each round-trip measurement starts a cluster of its own, with a proxy.
const ROUND_TRIP: &str =
    "peers rocketmq --what round-trip --cases plain --chart docs/pictures/round-trip.svg";
const ROUND_TRIP_VARIANTS: &str =
    "peers rocketmq --what round-trip --cases disk,tuned,proxy,tag,live";

pub(super) const MEASUREMENTS: &[Measurement] = &[
    local("threads", THREADS, "chart ../docs/pictures/threads.svg"),
    local("channels", THREADS, "hand 5x256 1x256 10x4096"),
    local("deep-channels", THREADS, "hand deep 5x256 1x256 10x4096"),
    local("options", THREADS, "options"),
    local("flights", XTASK, "load --json"),
    local("flights-locked", XTASK, "load --json --mode queue-locked --quick"),
    local("async", TASKS, "sleep yield ready many"),
    local("tenants", TENANTS, "flood"),
    on(Kafka, "inputs", INPUTS, "inputs"),
    on(Kafka, "links", INPUTS, "links"),
    on(Kafka, "parallel-consumer", XTASK, "peers kafka --warm-up 20 --window 10 --cases even-1ms"),
    on(Kafka, "decaton", XTASK, "peers kafka --what decaton --warm-up 20 --window 10"),
    on(Rocketmq, "java-client", XTASK, "peers rocketmq --warm-up 20 --window 5 --cases 4queues"),
    on(Kafka, "outputs-kafka", XTASK, "peers kafka --what outputs"),
    on(Rocketmq, "outputs-rocketmq", XTASK, "peers rocketmq --what outputs"),
    local("round-trip", XTASK, ROUND_TRIP),
    local("round-trip-variants", XTASK, ROUND_TRIP_VARIANTS),
    on(Kafka, "databases", DATABASES, "even zipf one-even one-zipf bad large"),
    on(Kafka, "service", SERVICE, "readme 1 once"),
    on(Kafka, "forwarder", FORWARD, "once"),
    on(Kafka, "memory", FORWARD, "footprint 600000 160000"),
    Measurement { name: "idle-rocketmq", method: Method::Stage("idle", Rocketmq) },
    Measurement { name: "idle-kafka", method: Method::Stage("idle", Kafka) },
    Measurement { name: "waiting-rocketmq", method: Method::Stage("waiting", Rocketmq) },
    Measurement { name: "waiting-kafka", method: Method::Stage("waiting", Kafka) },
    Measurement { name: "handover-rocketmq", method: Method::Stage("handover", Rocketmq) },
    Measurement { name: "handover-kafka", method: Method::Stage("handover", Kafka) },
    Measurement { name: "degraded-rocketmq", method: Method::Stage("degraded", Rocketmq) },
    Measurement { name: "degraded-kafka", method: Method::Stage("degraded", Kafka) },
];

const fn local(name: &'static str, program: Program, arguments: &'static str) -> Measurement {
    Measurement { name, method: Method::Run(program, arguments, None) }
}

const fn on(
    broker: Broker,
    name: &'static str,
    program: Program,
    arguments: &'static str,
) -> Measurement {
    Measurement { name, method: Method::Run(program, arguments, Some(broker)) }
}

impl Measurement {
    pub(super) fn file(&self) -> PathBuf {
        root().join(format!("benches/results/{}.txt", self.name))
    }
}

impl Program {
    /// The command that repeats a measurement by hand.
    pub(super) fn shown(self, arguments: &str, broker: Option<Broker>) -> String {
        let Self::Bench { package, name } = self else { return format!("cargo xtask {arguments}") };
        let bench = format!("cargo bench --profile release -p {package} --bench {name}");
        match broker.map(Broker::name) {
            Some(broker) => {
                let variable = format!("KEYLANE_{}=host:port", broker.to_uppercase());
                format!("{variable} {bench} --features {broker} -- {arguments}")
            }
            None => format!("{bench} -- {arguments}"),
        }
    }
}
