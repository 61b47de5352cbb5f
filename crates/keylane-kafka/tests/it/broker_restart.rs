//! A broker is killed and restarted under load.

use std::collections::BTreeSet;
use std::fs::File;
use std::io::{Seek, SeekFrom, Write};
use std::time::{Duration, Instant};

use keylane::{Consumer, Outcome, listen};
use keylane_kafka::{KafkaSource, Record};
use keylane_source::{QueueId, ResetCause, SeekTo, Source};

use crate::engine::until;
use crate::member::{Member, commit, position};
use crate::observed::{wait_for, wait_for_problem};
use crate::real_broker::{Broker, block_on, restart};

#[test]
#[ignore = "needs KEYLANE_KAFKA_RESTART"]
fn nothing_is_lost_when_the_broker_is_killed_and_comes_back() {
    if std::env::var_os("KEYLANE_KAFKA_KILLS").is_none() {
        keylane_harness::skipped!(
            "runs with KEYLANE_KAFKA_KILLS; broker_kills::kafka covers the same fault"
        );
        return;
    }
    let restart = restart();
    let broker = Broker::with_topic("restart", 4, &[]);
    let (sent, until) = (6_000_u64, Duration::from_secs(300));
    let producer = broker.patient_producer();
    let mut sends = Vec::new();
    let mut member = Member::joined(broker.source().set("session.timeout.ms", "6000"), 4);
    let restarting = std::thread::spawn(move || {
        std::thread::sleep(Duration::from_secs(1));
        restart();
    });
    let start = Instant::now();
    let mut next = 0;
    loop {
        while next < sent && u128::from(next) < start.elapsed().as_millis() {
            let payload = next.to_string();
            let record = Record::to(&broker.topic).key(payload.as_bytes());
            sends.push(producer.send_async(record.payload(payload.as_bytes())));
            next += 1;
        }
        member.poll(Duration::from_millis(5));
        for queue in member.owned.keys().copied().collect::<Vec<_>>() {
            if let Some(position) = member.positions.get(&queue)
                && position.get() % 100 < 10
            {
                member.source.commit(commit(queue, position.get(), ""));
            }
        }
        let seen: BTreeSet<_> = member.messages.values().flatten().map(|m| m.key()).collect();
        if seen.len() as u64 == sent {
            break;
        }
        let errors = &member.errors;
        assert!(start.elapsed() < until, "{} of {sent}, {errors:?}", seen.len());
    }
    restarting.join().unwrap();
    for send in sends {
        block_on(send).unwrap();
    }
    // Commits work again, and a restart finds them.
    let ends: Vec<_> = member.positions.iter().map(|(queue, at)| (*queue, *at)).collect();
    for (queue, end) in &ends {
        member.source.commit(commit(*queue, end.get(), "end"));
    }
    member.until("the ends are committed", |m| {
        let stored =
            m.results.iter().filter(|(commit, result)| commit.metadata == "end" && result.is_ok());
        stored.count() == ends.len()
    });
    member.close().unwrap();
    let mut again = Member::joined(broker.source(), 4);
    again.until("the ends are told", |m| m.positions.len() == 4);
    assert_eq!(again.count(), 0);
    again.close().unwrap();
}

/// `KEYLANE_KAFKA_DATA` is the folder in which the broker has a folder for each partition.
#[test]
#[ignore = "needs KEYLANE_KAFKA_RESTART"]
fn a_log_that_has_lost_its_end_is_read_on_from_where_it_ends_now() {
    let restart = restart();
    let data = keylane_harness::required("KEYLANE_KAFKA_DATA");
    let broker = Broker::with_topic("truncated", 1, &[]);
    let queue = QueueId::new(&broker.topic, 0);
    broker.fill(0, 0..900);
    let segment = format!("{data}/{}-0/00000000000000000000.log", broker.topic);
    let segment = File::options().write(true).open(segment).unwrap();
    let kept = segment.metadata().unwrap().len();
    broker.fill(0, 900..1_000);
    // Use a fixed assignment, because a group's session could expire meanwhile.
    let source = KafkaSource::builder(&broker.servers, &broker.topic);
    let mut member = Member::joined(source.assign([(&broker.topic, 0)]), 1);
    member.until("it is read", |m| m.count() == 1_000);
    // A second group is offline during the truncation: only its commit has the leader epoch.
    let offline = KafkaSource::builder(&broker.servers, format!("{}-offline", broker.topic));
    let offline = offline.assign([(&broker.topic, 0)]);
    let mut before = Member::new(offline.clone());
    before.until("it is read", |m| m.count() == 1_000);
    before.commit(commit(queue, 930, "")).unwrap();
    before.close().unwrap();
    // Simulate a power loss, which loses acknowledged writes that are not on disk yet.
    assert!(segment.metadata().unwrap().len() > kept);
    segment.set_len(kept).unwrap();
    restart();
    member.until("the loss is told", |m| !m.resets.is_empty());
    let [(_, ResetCause::Truncated { to, .. })] = member.resets[..] else {
        panic!("{:?}", member.resets)
    };
    assert_eq!(to, position(900));
    member.source.seek(queue, SeekTo::Position(to));
    broker.fill(0, 900..950);
    member.until("the others are read", |m| m.count() == 1_050);
    assert_eq!(member.offsets(queue)[1_000..], (900..950).collect::<Vec<_>>());
    // A successful commit shows that the coordinator has loaded its offsets.
    until("commits work", || member.commit(commit(queue, 950, "")).map_err(|e| e.to_string()));
    member.close().unwrap();
    let mut after = Member::new(offline);
    after.until("it resumes", |m| !m.resets.is_empty() || m.count() > 0);
    let detected =
        matches!(after.resets[..], [(_, ResetCause::Truncated { to, .. })] if to.get() == 900);
    assert!(detected, "{:?}, offsets {:?}", after.resets, after.offsets(queue));
}

#[test]
#[ignore = "needs KEYLANE_KAFKA_DATA"]
fn a_corrupt_batch_stalls_its_partition_visibly_until_it_is_repaired() {
    let data = keylane_harness::required("KEYLANE_KAFKA_DATA");
    let broker = Broker::with_topic("corrupt", 1, &[]);
    broker.fill(0, 0..100);
    broker.fill(0, 100..200);
    let segment = format!("{data}/{}-0/00000000000000000000.log", broker.topic);
    let mut segment = File::options().write(true).open(segment).unwrap();
    // The last digit of the payload "199", before the record's header count.
    let digit = segment.metadata().unwrap().len() - 2;
    broker.fill(0, 200..300);
    let mut write = |byte| {
        segment.seek(SeekFrom::Start(digit)).unwrap();
        segment.write_all(&[byte]).unwrap();
    };
    write(b'x');
    let source = KafkaSource::builder(&broker.servers, &broker.topic);
    let builder = Consumer::builder(source.assign([(&broker.topic, 0)]).build().unwrap());
    // Otherwise health reports a problem about the missing keys.
    let builder = builder.no_key(keylane::NoKey::OneLane);
    let consumer = builder.start(listen::each(|_, _| Ok(Outcome::Done))).unwrap();
    wait_for_problem(&consumer, &[&broker.queue(0).to_string(), &broker.servers, "CRC32C"]);
    assert!(consumer.metrics().succeeded < 200);
    write(b'9');
    wait_for("it recovers", || {
        consumer.metrics().succeeded >= 300 && crate::observed::is_clean(&consumer)
    });
    assert_eq!(consumer.metrics().succeeded, 300);
}
