//! Handovers while the in-process brokers fail, and what a handover costs.

use std::collections::BTreeMap;

use keylane::{ProblemKind, StopReport};

use super::*;

const LEASE: Duration = Duration::from_secs(6);
const SENDS: [i32; 2] = [310, 320];

/// One queue with a stuck key. The test itself sends no requests.
struct Rig {
    cluster: Cluster,
    group: Group,
    config: Config,
}

impl Rig {
    fn new() -> Self {
        let cluster = member::cluster(1);
        cluster.topic("a", "state", 1);
        cluster.state().lock_lease = LEASE;
        let mut group = Group::new(Client::new([&cluster.name_server]).unwrap(), "t");
        group.client = Client::new([&cluster.name_server]).unwrap();
        let config = member::config(&cluster).state_topic("state").lock_lease(LEASE);
        Self { cluster, group, config: config.call_timeout(Duration::from_secs(1)) }
    }

    fn catch_up(&self) {
        let key = format!("fine-{}", queue("a", 0));
        let last = self.cluster.put("a", "t", 0, Put::new("m").with("__SHARDINGKEY", &key));
        let last = (queue("a", 0), last.unsigned_abs());
        until_so("it has caught up", || self.group.calls.lock().unwrap().contains_key(&last));
    }

    fn start(&self) -> Consumer {
        let member = self.group.start(&self.config);
        self.catch_up();
        member
    }

    /// Runs a member that stores a list of all finished messages, and returns its running
    /// successor.
    fn start_and_commit(&self) -> Consumer {
        stop(self.start());
        let member = self.group.start(&self.config);
        until_reading(&member);
        member
    }

    fn repeats(&self) -> usize {
        self.group.calls.lock().unwrap().values().map(|calls| calls - 1).sum()
    }

    fn fail(&self, what: What, is_hit: impl Fn(&str, i32) -> bool + Send + 'static) {
        self.cluster.trap(move |server, code, _| is_hit(server, code).then(|| what.clone()));
    }

    fn heal(&self) {
        self.cluster.trap(|_, _, _| None);
    }

    fn token_reads(&self) -> usize {
        let state = self.cluster.state();
        state.seen.iter().filter(|(_, code, it)| *code == 14 && it["queueId"] == "1048576").count()
    }

    fn state_pulls(&self) -> usize {
        let state = self.cluster.state();
        state.seen.iter().filter(|(_, code, it)| *code == 11 && it["topic"] == "state").count()
    }
}

fn stop(member: Consumer) -> StopReport {
    member.stop_gracefully(STOP).unwrap()
}

fn source_problem(member: &Consumer) -> Option<String> {
    let health = member.health();
    let mut problems = health.problems.into_iter().filter(|_| health.ready);
    problems.find(|it| it.kind == ProblemKind::Source).map(|it| it.what)
}

/// A request's code, topic and queue id as text, and the number of equal requests before it.
type Request = (String, usize);

/// Runs a stop and a start in which one request may fail. Returns the requests that they sent, and
/// the number of redeliveries.
fn hand_over(fault: Option<(Request, What)>) -> (BTreeMap<String, usize>, usize) {
    let (rig, seen) = (Rig::new(), Arc::<Mutex<BTreeMap<String, usize>>>::default());
    let (old, counts) = (rig.start_and_commit(), Arc::clone(&seen));
    rig.catch_up();
    rig.cluster.trap(move |_, code, fields| {
        let kind = format!("{code} {:?} {:?}", fields.get("topic"), fields.get("queueId"));
        let earlier =
            *counts.lock().unwrap().entry(kind.clone()).and_modify(|n| *n += 1).or_default();
        fault.clone().filter(|(request, _)| *request == (kind, earlier)).map(|(_, what)| what)
    });
    // The stop returns an error if it cannot leave the group, which does not matter here.
    _ = old.stop_gracefully(STOP);
    let new = rig.start();
    rig.heal();
    _ = new.stop(STOP);
    (std::mem::take(&mut *seen.lock().unwrap()), rig.repeats())
}

#[test]
#[ignore = "long: cargo xtask ci --only scenarios"]
fn no_single_failure_of_a_handovers_request_repeats_a_message() {
    let ways = [What::Refuse(2), What::HangUp, What::Ignore, What::LoseResponse];
    let mut cases = Vec::new();
    for (kind, last) in hand_over(None).0 {
        cases.extend((0..=last).flat_map(|n| ways.clone().map(|way| ((kind.clone(), n), way))));
    }
    assert!(cases.len() > 100, "{cases:?}");
    let (cases, failed) = (Mutex::new(cases), Mutex::new(Vec::new()));
    let next = || cases.lock().unwrap().pop();
    std::thread::scope(|scope| {
        // Use many threads, because the cases mostly wait for timeouts and leases.
        for _ in 0..32 {
            scope.spawn(|| {
                while let Some(case) = next() {
                    if hand_over(Some(case.clone())).1 > 0 {
                        failed.lock().unwrap().push(format!("{case:?}"));
                    }
                }
            });
        }
    });
    assert_eq!(failed.into_inner().unwrap(), [""; 0]);
}

#[test]
fn the_state_topic_shares_a_sources_connections_and_follows_its_master() {
    let rig = Rig::new();
    let member = rig.group.start(&rig.config.clone().route_every(Duration::from_millis(100)));
    rig.catch_up();
    for _ in 0..2 {
        let connections = || rig.cluster.open_connections("a");
        until_so("it has a main and a live connection", || connections().len() == 2);
        let old = connections();
        rig.cluster.switches_master("a");
        until_so("it has left the old master", || connections().iter().all(|id| !old.contains(id)));
        rig.catch_up();
    }
    stop(member);
    stop(rig.start());
    assert_eq!(rig.repeats(), 0);
}

#[test]
fn a_member_stops_cleanly_without_name_servers() {
    let rig = Rig::new();
    let member = rig.start_and_commit();
    rig.fail(What::HangUp, |server, code| server.is_empty() || SENDS.contains(&code));
    rig.catch_up();
    until_so("a commit fails", || member.metrics().commit_failures > 0);
    rig.fail(What::HangUp, |server, _| server.is_empty());
    assert_eq!(stop(member).redelivered, 0);
    assert!(rig.cluster.state().brokers["a"].locks.is_empty());
    rig.heal();
    stop(rig.start());
    assert_eq!(rig.repeats(), 0);
}

#[test]
#[ignore = "long: cargo xtask ci --only scenarios"]
fn a_network_failure_that_outlasts_the_lock_keeps_the_list() {
    let rig = Rig::new();
    let member = rig.start_and_commit();
    rig.fail(What::Ignore, |_, code| SENDS.contains(&code));
    rig.catch_up();
    rig.fail(What::Ignore, |_, _| true);
    // Outlast the time for which a failure of only the state topic is retried.
    std::thread::sleep(Duration::from_secs(13));
    // The topic recovers only after the member has begun to take its queue again.
    rig.fail(What::Refuse(2), |_, code| SENDS.contains(&code));
    let before = rig.token_reads();
    until_so("it retries or starts", || rig.token_reads() > before + 1 || rig.repeats() > 0);
    rig.heal();
    rig.catch_up();
    stop(member);
    assert_eq!(rig.repeats(), 1, "only the message that was not committed");
}

#[test]
#[ignore = "long: cargo xtask ci --only scenarios"]
fn a_silent_broker_gets_no_commit_that_would_void_its_list_later() {
    let mut rig = Rig::new();
    rig.cluster.up("b");
    rig.cluster.topic("b", "t", 1);
    rig.config = rig.config.lock_lease(Duration::from_secs(600));
    stop(rig.start());
    let member = rig.start();
    rig.fail(What::Ignore, |_, code| SENDS.contains(&code));
    rig.catch_up();
    rig.fail(What::Ignore, |server, _| server == "a");
    // The topic counts as unusable after 10 s, because the other broker responds.
    std::thread::sleep(Duration::from_secs(12));
    let failures = member.metrics().commit_failures;
    until_so("commits are retried", || member.metrics().commit_failures > failures + 1);
    let seen = std::mem::take(&mut rig.cluster.state().seen);
    rig.heal();
    let mut commits = seen.iter().filter(|(_, code, it)| *code == 15 && it["queueId"] == "0");
    assert_eq!(commits.find(|(.., it)| it["commitOffset"] == STUCK.to_string()), None);
}

#[test]
fn a_broker_that_forgets_its_last_offsets_causes_no_repeats() {
    let rig = Rig::new();
    stop(rig.start());
    let flushed = member::on_broker(&rig.cluster, |a| a.offsets.clone());
    for _ in 0..3 {
        stop(rig.start());
        member::on_broker(&rig.cluster, |a| a.offsets = flushed.clone());
    }
    assert_eq!(rig.repeats(), 0);
}

#[test]
fn other_records_do_not_add_to_the_cost_of_a_takeover() {
    let rig = Rig::new();
    stop(rig.start());
    (0..21_000).for_each(|_| _ = rig.cluster.put("a", "state", 0, Put::new("other")));
    let before = rig.state_pulls();
    stop(rig.start());
    assert_eq!(rig.repeats(), 0);
    assert!(rig.state_pulls() - before < 10);
}

#[test]
fn commits_that_list_nothing_write_no_records() {
    let rig = Rig::new();
    stop(rig.start());
    // Frequent periodic commits would list a message that finishes just after they have read the
    // watermark.
    let member = builder(&rig.config).commit_count(1);
    let member = member.start(listen::each(|_, _| Ok(Outcome::Done))).unwrap();
    let commit_one = |_| {
        let end = rig.cluster.put("a", "t", 0, Put::new("m")) + 1;
        until_so("it is committed", || rig.cluster.committed("a", "g", "t", 0) == Some(end));
        (records(&rig.cluster, "a", "state").len(), rig.cluster.committed("a", "g", "t", 1 << 20))
    };
    let stored: Vec<_> = (0..10).map(commit_one).collect();
    assert_eq!(stored[2..], [stored[2]; 8]);
    stop(member);
}

#[test]
fn an_unusable_topic_is_a_problem_and_the_stop_reports_its_repeats() {
    let rig = Rig::new();
    let member = rig.start_and_commit();
    rig.fail(What::Refuse(2), |_, code| SENDS.contains(&code));
    rig.catch_up();
    until_so("it is reported", || source_problem(&member).is_some_and(|it| it.contains("written")));
    assert!(!member.health().is_well());
    let report = stop(member);
    rig.heal();
    stop(rig.start());
    assert_eq!((report.redelivered, rig.repeats()), (3, 3));
}

#[test]
fn a_close_stores_the_offset_of_a_commit_whose_record_fails() {
    let (rig, queue) = (Rig::new(), queue("a", 0));
    rig.fail(What::Refuse(2), |_, code| SENDS.contains(&code));
    let mut member = Member::join(rig.config.clone().call_timeout(STOP));
    member.assigned(1);
    member.source.locks().unwrap().acquire(&[queue], LockTag(1));
    member.source.look_up_committed(queue);
    member.until("lookup", |it| matches!(it, SourceEvent::LookedUp { .. }).then_some(()));
    let stored = member::commit(queue, 2, 1);
    member.source.commit(Commit::new(
        stored.queue,
        stored.watermark,
        "list".to_owned(),
        stored.tag,
    ));
    let result = member.close().0.into_iter().find_map(|event| match event {
        SourceEvent::CommitResult { commit, result: Ok(()), .. } => Some(commit),
        _ => None,
    });
    assert_eq!((result, rig.cluster.committed("a", "g", "t", 0)), (Some(stored), Some(2)));
}

#[test]
fn a_stop_reports_the_repeats_of_a_list_that_the_source_has_left_out() {
    let cluster = member::cluster(1);
    for (key, tag) in [("fine", "x"), ("fine", "x"), ("stuck", "x"), ("fine", "x"), ("fine", "y")] {
        cluster.put("a", "t", 0, Put::new("m").with("__SHARDINGKEY", key).with("TAGS", tag));
    }
    // The last message is filtered out, and cannot be read as the list's witness.
    cluster.trap(|_, code, it| {
        let is_witness = code == 11 && it["topic"] == "t" && it["consumerGroup"] != "g";
        is_witness.then_some(What::Refuse(16))
    });
    let client = Client::new([&cluster.name_server]).unwrap();
    let group = Group { client, queues: Vec::new(), calls: Arc::default() };
    let config = member::unsubscribed(&cluster).subscribe("t", "x").state_topic("state");
    let member = group.start(&config);
    until_so("it has caught up", || member.metrics().succeeded == 3);
    until_so("it is reported", || source_problem(&member).is_some());
    assert_eq!(stop(member).redelivered, 1);
}

#[test]
fn members_stay_ready_beside_a_canary_with_another_filter() {
    let rig = Rig::new();
    let old = rig.start();
    let canary = member::unsubscribed(&rig.cluster).subscribe("t", "x").state_topic("state");
    let _canary = rig.group.start(&canary);
    until_so("it is reported", || source_problem(&old).is_some_and(|it| it.contains("subscribes")));
}

#[test]
fn a_service_holds_its_offset_back() {
    let mut rig = Rig::new();
    rig.config = share_state_topic(rig.config, "state");
    let member = rig.start();
    rig.catch_up();
    until_so("it is committed", || rig.cluster.committed("a", "g", "t", 0) == Some(1));
    stop(member);
    assert_eq!(rig.repeats(), 0);
}

#[test]
fn a_lock_is_released_only_after_the_write_of_its_token() {
    let (rig, queue) = (Rig::new(), queue("a", 0));
    let mut member = Member::join(rig.config.clone().call_timeout(STOP));
    member.assigned(1);
    member.source.locks().unwrap().acquire(&[queue], LockTag(1));
    member.source.look_up_committed(queue);
    member.until("lookup", |it| matches!(it, SourceEvent::LookedUp { .. }).then_some(()));
    rig.cluster.state().seen.clear();
    let is_token =
        |code, fields: &HashMap<String, String>| code == 15 && fields["queueId"] == "1048576";
    let slow = What::Slow(Duration::from_millis(500));
    rig.cluster.trap(move |_, code, fields| is_token(code, fields).then(|| slow.clone()));
    let mut listed = member::commit(queue, 2, 1);
    listed.metadata = "list".to_owned();
    member.source.commit(listed);
    member.until_so("the token is being written", |_| {
        rig.cluster.state().seen.iter().any(|(_, code, fields)| is_token(*code, fields))
    });
    member.source.locks().unwrap().release(&[queue]);
    member.source.release(queue);
    member.until_so("it is unlocked", |_| rig.cluster.count("a", 42) == 1);
    assert!(rig.cluster.committed("a", "g", "t", 1 << 20).is_some());
}
