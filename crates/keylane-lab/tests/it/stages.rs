//! What the stages of CI provide, and how a scenario runs on it.

use std::fs::File;
use std::ops::Deref;
use std::path::{Path, PathBuf};

use clap::ValueEnum;
use keylane_harness::required;
use keylane_lab::brokers::{self, Brokers, Kafka, RocketMq, Size};
use keylane_lab::driver::{Run, Scenario};
use xtask::brokers::{Broker, Place};
use xtask::outcome::Ended;

/// Defines a test on each broker from each of these functions, which take a [`Broker`].
macro_rules! on_both_brokers {
    ($($test:ident),* $(,)?) => {
        mod kafka {
            $(#[test]
            #[ignore = "needs KEYLANE_KAFKA"]
            fn $test() {
                super::$test(xtask::brokers::Broker::Kafka);
            })*
        }
        mod rocketmq {
            $(#[test]
            #[ignore = "needs KEYLANE_ROCKETMQ"]
            fn $test() {
                super::$test(xtask::brokers::Broker::Rocketmq);
            })*
        }
    };
}
pub(crate) use on_both_brokers;

pub(crate) fn is_deep() -> bool {
    std::env::var_os("KEYLANE_DEEP").is_some_and(|deep| deep == "1")
}

pub(crate) fn is_full() -> bool {
    std::env::var_os("KEYLANE_FULL").is_some_and(|full| full == "1")
}

/// Returns whether a test of the long form has to return at once, and records that.
pub(crate) fn skips_long_form() -> bool {
    if !is_deep() {
        keylane_harness::skipped!("KEYLANE_DEEP is not 1");
    }
    !is_deep()
}

pub(crate) fn number(variable: &str) -> Option<usize> {
    std::env::var(variable).ok().map(|value| value.parse().expect(variable))
}

/// Returns whether `KEYLANE_FAULT_CASES` selects this case.
pub(crate) fn is_selected(name: &str) -> bool {
    let patterns = std::env::var("KEYLANE_FAULT_CASES").unwrap_or_default();
    patterns.split(',').any(|pattern| name.contains(pattern))
}

/// Connects to the broker that the stage's tests share.
pub(crate) fn shared(broker: Broker) -> Box<dyn Brokers> {
    match broker {
        Broker::Kafka => Box::new(Kafka::at(&required("KEYLANE_KAFKA")).unwrap()),
        Broker::Rocketmq => Box::new(RocketMq::at(&required("KEYLANE_ROCKETMQ")).unwrap()),
    }
}

/// Brokers of a test's own.
pub(crate) struct Own {
    brokers: Box<dyn Brokers>,
    /// The adaptor's tests take this lock too, because two cores run only one such cluster well.
    _alone: File,
}

impl Deref for Own {
    type Target = Box<dyn Brokers>;

    fn deref(&self) -> &Self::Target {
        &self.brokers
    }
}

/// Starts brokers of the stage's version, for a test that disturbs them.
pub(crate) fn own(broker: Broker, size: Size) -> Own {
    let name = required(&format!("KEYLANE_{}_VERSION", broker.name().to_uppercase()));
    let place = match broker {
        Broker::Kafka => Place::of_kafka(ValueEnum::from_str(&name, false).unwrap()),
        Broker::Rocketmq => Place::of_version(broker, ValueEnum::from_str(&name, false).unwrap()),
    };
    let locks = Path::new(env!("CARGO_TARGET_TMPDIR")).join("alone");
    std::fs::create_dir_all(&locks).unwrap();
    let _alone = File::create(locks.join(name)).unwrap();
    _alone.lock().unwrap();
    Own { brokers: brokers::start(place, size).unwrap(), _alone }
}

/// The stage's three Kafka nodes, and a test's claim on them.
pub(crate) struct Cluster {
    kafka: Kafka,
    _claim: File,
}

impl Cluster {
    /// The nodes' session timeout of KIP-848 groups, in seconds.
    pub(crate) const SESSION: u64 = 10;

    /// Gives one test the cluster to itself.
    pub(crate) fn reserve() -> Self {
        Self::claim(File::lock)
    }

    /// Shares the cluster between tests that disturb no node and no coordinator.
    pub(crate) fn share() -> Self {
        Self::claim(File::lock_shared)
    }

    /// Returns new clients, for a test that has a claim.
    pub(crate) fn connect() -> Kafka {
        let starting = lock_file("starting");
        starting.lock().unwrap();
        Kafka::in_folder(&folder()).unwrap()
    }

    fn claim(lock: fn(&File) -> std::io::Result<()>) -> Self {
        let _claim = lock_file("in-use");
        lock(&_claim).unwrap();
        Self { kafka: Self::connect(), _claim }
    }
}

impl Deref for Cluster {
    type Target = Kafka;

    fn deref(&self) -> &Kafka {
        &self.kafka
    }
}

fn folder() -> PathBuf {
    required("KEYLANE_KAFKA_CLUSTER").into()
}

/// Locks are files because nextest runs each test in its own process.
fn lock_file(name: &str) -> File {
    std::fs::create_dir_all(folder()).unwrap();
    File::create(folder().join(name).with_extension("lock")).unwrap()
}

/// Runs a scenario, and then a script that continues it.
pub(crate) fn play(
    scenario: &Scenario,
    brokers: &dyn Brokers,
    script: impl FnOnce(&mut Run<'_>) -> Ended,
) -> Ended {
    scenario.check(brokers, Path::new(env!("CARGO_BIN_EXE_lab-member")), script)
}

#[track_caller]
pub(crate) fn assert_passes(scenario: &Scenario, brokers: &dyn Brokers) {
    assert_ok(play(scenario, brokers, |_| Ok(())));
}

#[track_caller]
pub(crate) fn assert_ok(result: Ended) {
    if let Err(failure) = result {
        panic!("{failure}");
    }
}
