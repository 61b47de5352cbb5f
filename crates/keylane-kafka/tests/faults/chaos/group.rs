//! A consumer group whose members are processes.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::Read;
use std::path::PathBuf;
use std::time::{Duration, SystemTime};

use keylane_harness::faults::{HealthCheck, HealthSample, Ledger, Proxy};
use keylane_harness::process::Process;
use keylane_source::QueueId;

use super::Frozen;
use super::member::{self, Identity, REPORTS_FILE, Report};
use crate::cluster::{self, CLUSTER};
use crate::consumer::{DEFAULT_SESSION, SHARDS, Setup, servers_of};
use crate::topics::{Offsets, check_outputs, output_topic, retry};
use crate::wire::{self, Kafka};

#[derive(Debug, Clone, Copy)]
pub(super) struct Timing {
    pub(super) session: Duration,
    /// How long each call takes.
    pub(super) call_ms: u64,
}

impl Timing {
    pub(super) const SHORT: Self = Self { session: cluster::SESSION, call_ms: 0 };
    pub(super) const DEFAULT: Self = Self { session: DEFAULT_SESSION, call_ms: 0 };
}

pub(super) struct Group {
    pub(super) setup: Setup,
    pub(super) ledger: Ledger,
    /// The health check. `None` after a violation, which is reported only once.
    pub(super) health: Option<HealthCheck>,
    /// Committed offsets as the members report them: available while the coordinator is not.
    pub(super) positions: BTreeMap<QueueId, u64>,
    /// When each partition's latest call began.
    pub(super) last_calls: BTreeMap<QueueId, SystemTime>,
    /// The number of calls of each member.
    calls: BTreeMap<u32, u64>,
    timing: Timing,
    name: String,
    topics: Vec<String>,
    folder: PathBuf,
    offsets: Offsets,
    reports: File,
    /// The start of a report that is still being written.
    unparsed: Vec<u8>,
    /// The members, oldest first.
    members: Vec<Member>,
    members_started: u32,
    /// Partitions of members that left or were killed, until they are reassigned. The coordinator may
    /// have to wait for a session timeout, and no running member can know of the stall.
    pub(super) orphaned: Vec<QueueId>,
}

struct Member {
    id: u32,
    instance: u32,
    process: Process,
    is_leaving: bool,
    proxy: Proxy,
    health: HealthSample,
    freeze: FreezeAllowance,
}

/// The calls of a frozen member that may seem to begin after its successor's.
///
/// A thread that is stopped between the check of its lease and the listener's reading of the clock
/// reads it only after the freeze, which G2 allows. A thread that is stopped inside a call gets no such
/// allowance, so with long calls the check is almost always exact.
#[derive(Default)]
struct FreezeAllowance {
    /// When the member's latest calls began.
    latest: Vec<SystemTime>,
    /// When the member was frozen, and how many later calls are still allowed.
    allowed: Option<(SystemTime, usize)>,
}

impl FreezeAllowance {
    /// Records a freeze no later than `at`. Each of the process's calls takes at least `call`.
    fn on_freeze(&mut self, at: SystemTime, call: Duration) {
        let inside_a_call = self.latest.iter().filter(|began| **began + call > at).count();
        self.allowed = Some((at, SHARDS - inside_a_call));
    }

    /// Returns whether the call may have passed its check before the freeze.
    fn on_call(&mut self, began: SystemTime) -> bool {
        self.latest.insert(0, began);
        self.latest.truncate(SHARDS);
        match &mut self.allowed {
            Some((at, left @ 1..)) if began > *at => {
                *left -= 1;
                true
            }
            _ => false,
        }
    }
}

impl Member {
    fn leave(&mut self) {
        self.process.request_stop();
        self.is_leaving = true;
    }
}

impl Group {
    /// Starts a group of one member. Its output topic must exist.
    pub(super) fn start(
        setup: Setup,
        timing: Timing,
        name: String,
        topics: &[String],
        ledger: Ledger,
    ) -> Self {
        let folder = cluster::folder().unwrap().join("groups").join(&name);
        fs::create_dir_all(&folder).unwrap();
        if timing.session == DEFAULT_SESSION {
            for (setting, default) in [("session.timeout", "45000"), ("heartbeat.interval", "5000")]
            {
                let (broker, setting) = (CLUSTER.addresses()[0], format!("consumer.{setting}.ms"));
                retry("configure a group", || {
                    wire::configure_group(broker, &name, &setting, default)
                });
            }
        }
        let mut group = Self {
            setup,
            timing,
            last_calls: BTreeMap::new(),
            calls: BTreeMap::new(),
            ledger,
            health: Some(HealthCheck::default()),
            positions: BTreeMap::new(),
            topics: topics.to_vec(),
            offsets: Offsets::new(&CLUSTER.servers, &name),
            reports: File::create_new(folder.join(REPORTS_FILE)).unwrap(),
            unparsed: Vec::new(),
            members: Vec::new(),
            members_started: 0,
            orphaned: Vec::new(),
            name,
            folder,
        };
        group.join();
        group
    }

    fn join(&mut self) {
        self.join_as(self.members_started);
    }

    fn join_as(&mut self, instance: u32) {
        let (id, brokers) = (self.members_started, CLUSTER.addresses());
        self.members_started += 1;
        let proxy = Proxy::start(&brokers, Kafka::new(brokers[0], &self.name)).unwrap();
        let (identity, settings) =
            (Identity { id, instance, servers: servers_of(&proxy) }, (self.setup, self.timing));
        let process = member::spawn(&self.folder, settings, &self.name, &self.topics, &identity);
        let (health, freeze) = (HealthSample::default(), FreezeAllowance::default());
        self.members.push(Member {
            id,
            instance,
            process,
            is_leaving: false,
            proxy,
            health,
            freeze,
        });
    }

    /// Alternates between one member and two.
    pub(super) fn join_or_leave(&mut self) {
        match &mut self.members[..] {
            [oldest, _] => {
                oldest.leave();
                self.orphaned.extend(&oldest.health.assigned);
            }
            _ => self.join(),
        }
    }

    pub(super) fn replace_oldest(&mut self) {
        let killed = self.members.remove(0);
        let instance = killed.instance;
        self.orphaned.extend(&killed.health.assigned);
        drop(killed);
        self.join_as(instance);
    }

    pub(super) fn ensure_two(&mut self) {
        if self.members.len() == 1 {
            self.join();
        }
    }

    pub(super) fn oldest_proxy(&self) -> &Proxy {
        &self.members[0].proxy
    }

    pub(super) fn proxies(&self) -> impl Iterator<Item = &Proxy> {
        self.members.iter().map(|member| &member.proxy)
    }

    pub(super) fn calls_of(&self, member: u32) -> u64 {
        self.calls.get(&member).copied().unwrap_or_default()
    }

    pub(super) fn freeze_oldest(&mut self) -> Frozen {
        self.ensure_two();
        let (id, frozen) = (self.members[0].id, Frozen::new(self.members[0].process.id()));
        let at = SystemTime::now();
        self.poll();
        if let Some(member) = self.members.iter_mut().find(|member| member.id == id) {
            member.freeze.on_freeze(at, Duration::from_millis(self.timing.call_ms));
        }
        frozen
    }

    /// Reads new reports. Panics on an order violation, or if a member has crashed.
    pub(super) fn poll(&mut self) {
        self.reports.read_to_end(&mut self.unparsed).unwrap();
        let complete = self.unparsed.iter().rposition(|byte| *byte == b'\n').unwrap_or_default();
        let lines: Vec<_> = self.unparsed.drain(..complete).collect();
        for (id, report) in String::from_utf8_lossy(&lines).lines().filter_map(member::parse) {
            match (report, self.members.iter_mut().find(|member| member.id == id)) {
                (Report::Handled { epoch, queue, offset, began }, member) => {
                    *self.calls.entry(id).or_default() += 1;
                    self.last_calls.insert(queue, began);
                    if !member.is_some_and(|member| member.freeze.on_call(began)) {
                        self.ledger.began(id, epoch, queue, began);
                    }
                    self.ledger.handled(id, epoch, queue, offset);
                }
                (Report::Health(health), Some(member)) => member.health = health,
                (Report::Health(_), None) => {}
                (Report::Committed(queue, offset), _) => {
                    let position = self.positions.entry(queue).or_default();
                    *position = offset.max(*position);
                }
            }
        }
        self.require(self.ledger.check(&BTreeMap::new()));
        for sample in self.samples() {
            self.orphaned.retain(|queue| !sample.assigned.contains(queue));
        }
        self.members.retain_mut(|member| match member.process.try_wait().unwrap() {
            None => true,
            Some(status) if status.success() && member.is_leaving => false,
            Some(status) => {
                let path = self.folder.join(format!("{}.log", member.id));
                let log = fs::read_to_string(&path).unwrap_or_default();
                let last = log.lines().last().unwrap_or_default();
                panic!("a member exited with {status}; {} ends with: {last}", path.display());
            }
        });
    }

    /// The health of the members that are not leaving.
    pub(super) fn samples(&self) -> Vec<HealthSample> {
        let staying = self.members.iter().filter(|member| !member.is_leaving);
        staying.map(|member| member.health.clone()).collect()
    }

    /// Whether rebalancing is over.
    pub(super) fn is_balanced(&self, partitions: usize) -> bool {
        let assigned = |member: &Member| member.health.assigned.len();
        let works = |it: &Member| !it.is_leaving && assigned(it) > 0;
        self.members.iter().all(works)
            && partitions == self.members.iter().map(assigned).sum::<usize>()
    }

    /// Returns the committed offsets. Panics if one has passed an unhandled message.
    pub(super) fn committed(&mut self, queues: &[QueueId]) -> BTreeMap<QueueId, u64> {
        let committed = self.offsets.committed(queues);
        self.poll();
        self.require(self.ledger.check(&committed));
        committed
    }

    /// Stops the members and checks their outputs.
    pub(super) fn finish(mut self, queues: &[QueueId]) {
        self.members.iter_mut().for_each(Member::leave);
        retry("stop the members", || {
            self.poll();
            self.members.is_empty().then_some(()).ok_or("timed out")
        });
        let committed = self.committed(queues);
        let outputs = match self.setup {
            Setup::Outputs(_) => {
                check_outputs(&CLUSTER.servers, &self.name, &self.ledger, &committed)
            }
            _ => Ok(0),
        };
        let (offsets, outputs) = (committed.values().sum::<u64>(), self.require(outputs));
        println!("{self}: verified {offsets} offsets and {outputs} outputs");
        CLUSTER.delete_topics(&[&output_topic(&self.name)]);
    }

    fn require<T>(&self, result: Result<T, String>) -> T {
        result.unwrap_or_else(|violation| panic!("{self}: {violation}"))
    }
}

impl std::fmt::Display for Group {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{} {:?}", self.name, self.setup)
    }
}
