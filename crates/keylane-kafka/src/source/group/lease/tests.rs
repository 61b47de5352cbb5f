//! A source on the mock cluster, with lines that another librdkafka might log.

use keylane_source::{FetchLimits, Source, SourceStatus};
use rdkafka::mocking::MockCluster;

use super::*;
use crate::KafkaSource;
use crate::source::context::context;

#[test]
fn an_unknown_heartbeat_line_is_a_problem_and_does_not_end_the_lease() {
    let session = Duration::from_secs(6);
    let cluster = MockCluster::new(1).unwrap();
    cluster.create_topic("t", 4, 1).unwrap();
    let source = KafkaSource::builder(cluster.bootstrap_servers(), "g").subscribe(["t"]);
    let source = source.set("session.timeout.ms", "6000").set("heartbeat.interval.ms", "500");
    let mut source = source.build().unwrap();
    let (start, limits) = (Instant::now(), FetchLimits::new(1, 1));
    let (mut leases, mut problems, mut events) = (Vec::new(), Vec::new(), Vec::new());
    let is_renewed = |leases: &[Instant]| leases.iter().any(|it| *it > leases[0] + session / 2);
    while !is_renewed(&leases) || problems.is_empty() {
        assert!(start.elapsed() < 10 * session, "{leases:?} {problems:?}");
        _ = source.poll(limits, Duration::from_millis(20), &mut events);
        let line = "Heartbeat round trip took 1ms";
        source.group.track_membership(&context!(source), "HEARTBEAT", line, Instant::now());
        for event in events.drain(..) {
            match event {
                SourceEvent::Lease { until, .. } => leases.push(until),
                SourceEvent::QueueStatus { problem, .. } => problems.extend(problem),
                SourceEvent::Lost { queue, .. } => panic!("{queue} is lost"),
                _ => {}
            }
        }
    }
    let [problem] = &problems[..] else { panic!("{problems:?}") };
    let version = rdkafka::util::get_rdkafka_version().1;
    assert!(problem.to_string().starts_with(&format!("librdkafka {version} ")), "{problem}");
    assert!(matches!(source.status(), SourceStatus::Working), "{:?}", source.status());
}

#[test]
fn a_brokers_session_timeout_that_the_poll_interval_cannot_cover_is_a_problem() {
    let cluster = MockCluster::new(1).unwrap();
    cluster.create_topic("t", 1, 1).unwrap();
    let source = KafkaSource::builder(cluster.bootstrap_servers(), "g").subscribe(["t"]);
    let source = source.set("group.protocol", "consumer").set("max.poll.interval.ms", "60000");
    let mut source = source.build().unwrap();
    let (start, mut events) = (Instant::now(), Vec::new());
    let problem = loop {
        assert!(start.elapsed() < Duration::from_secs(60), "no problem was reported");
        _ = source.poll(FetchLimits::new(1, 1), Duration::from_millis(20), &mut events);
        // The mock has no group settings.
        let session = Ok("121000".to_owned());
        source.group.on_session_setting(&mut source.options, session, Instant::now());
        let problem = events.drain(..).find_map(|event| match event {
            SourceEvent::QueueStatus { problem, .. } => problem,
            _ => None,
        });
        if let Some(problem) = problem {
            break problem.to_string();
        }
    };
    assert!(problem.contains("at least half of the session timeout (121s)"), "{problem}");
}
