//! A group in which release 3 meets newer commit metadata: by tenant, or with a crash mark.

use std::collections::{HashMap, HashSet};
use std::ffi::OsString;
use std::fs::{self, File};
use std::io::Write;
use std::process::{Child, Command, Stdio};

use keylane::{Consumer, CrashIsolation, Message, Outcome, Tenants, listen};
use keylane_kafka::Record;
use rdkafka::consumer::{CommitMode, Consumer as _};
use tempfile::NamedTempFile;

use super::{STOP, Stage, until, until_assigned};

const PARTITIONS: u32 = 2;
/// The number of keys per partition. Even keys belong to the tenant that is down, and are too many
/// to list.
const KEYS: u64 = 1_000;
/// Messages per partition and step, with more gaps than commit metadata can list by offset.
const STEP: u64 = 4_000;

/// A process of a `released_member.rs`. Dropping it stops it gracefully.
pub(super) struct Released(pub(super) Child);

impl Drop for Released {
    fn drop(&mut self) {
        // Closes its standard input first.
        let status = self.0.wait().unwrap();
        assert!(status.success() || std::thread::panicking(), "{status}");
    }
}

struct Group {
    stage: Stage,
    program: OsString,
    /// Every member appends its id, the partition and the offset of each successful call.
    effects: NamedTempFile,
    /// The end offset of each partition.
    end: u64,
}

impl Group {
    fn new(name: &str) -> Option<Self> {
        let Some(program) = std::env::var_os("KEYLANE_KAFKA_RELEASE_3_MEMBER") else {
            keylane_testkit::skipped!("needs KEYLANE_KAFKA_RELEASE_3_MEMBER, which --deep builds");
            return None;
        };
        let stage = Stage::new(name, PARTITIONS.cast_signed(), &[])?;
        Some(Self { stage, program, effects: NamedTempFile::new().unwrap(), end: 0 })
    }

    fn released(&self, id: &str, state: &str) -> Released {
        let mut member = Command::new(&self.program);
        member
            .args([&self.stage.broker.servers, &self.stage.broker.topic])
            .arg(self.effects.path());
        Released(member.args([id, state]).stdin(Stdio::piped()).spawn().unwrap())
    }

    /// The member "isolating" has crash isolation, and the others have tenants.
    fn current(&self, id: &'static str) -> Consumer {
        let effects = File::options().append(true).open(self.effects.path()).unwrap();
        let listener = listen::each(move |message: &Message, _| {
            if message.key().unwrap().starts_with(b"down") {
                return Ok(Outcome::Retry);
            }
            let line = format!("{id} {} {}\n", message.queue().index(), message.offset());
            (&effects).write_all(line.as_bytes())?;
            Ok(Outcome::Done)
        });
        let tenants = Tenants::by(|message| Ok(message.key_bytes().map(|key| key.slice(..4))));
        let source = self.stage.broker.source().set("session.timeout.ms", "45000");
        let builder = Consumer::builder(source.build().unwrap()).shards(2);
        let builder = match id {
            "isolating" => builder.isolate_crashes(CrashIsolation::default()),
            _ => builder.tenants(tenants.version(1)),
        };
        builder.start(listener).unwrap()
    }

    /// Returns the partition and offset of each effect of the members whose id starts with `id`.
    fn effects(&self, id: &str) -> Vec<(u32, u64)> {
        let text = fs::read_to_string(self.effects.path()).unwrap();
        let lines = text.split_inclusive('\n').filter_map(|line| line.strip_suffix('\n'));
        let effect = |line: &str| {
            let fields: Vec<_> = line.split(' ').collect();
            (fields[1].parse().unwrap(), fields[2].parse().unwrap())
        };
        lines.filter(|line| line.starts_with(id)).map(effect).collect()
    }

    /// Produces more, and waits until the healthy tenant is finished.
    fn advance(&mut self) {
        let (producer, topic) = (self.stage.broker.producer(), &self.stage.broker.topic);
        let sent = producer.send_all(|bulk| {
            for offset in self.end..self.end + STEP {
                let tenant = if offset % 2 == 0 { "down" } else { "well" };
                for partition in 0..PARTITIONS {
                    let key = format!("{tenant}/{partition}/{}", offset % KEYS);
                    bulk.push(Record::to(topic).partition(partition).key(key.as_bytes()))?;
                }
            }
            Ok(())
        });
        sent.unwrap();
        self.end += STEP;
        until("the healthy tenant is finished", || {
            let handled = HashSet::<_>::from_iter(self.effects("")).len() as u64;
            let expected = self.end / 2 * u64::from(PARTITIONS);
            (handled == expected).then_some(()).ok_or_else(|| format!("{handled} of {expected}"))
        });
    }

    fn until_stored_by_tenant(&self, partitions: usize) {
        until("metadata lists the tenant", || {
            let metadata = |at| self.stage.commit_of(at).elements()[0].metadata().to_owned();
            let all = [0, 1].map(metadata);
            let count = all.iter().filter(|it| it.starts_with("keylane3:")).count();
            (count == partitions).then_some(()).ok_or_else(|| format!("{all:?}"))
        });
    }

    /// Every key's effects skip no message, and end on its last one.
    fn assert_complete_and_in_order(&self) {
        let mut next = HashMap::new();
        for (partition, offset) in self.effects("") {
            let (highest, last) = next.entry((partition, offset % KEYS)).or_insert((0, 0));
            assert!(offset / KEYS <= *highest, "{partition}: {offset} overtakes a message");
            *last = offset / KEYS + 1;
            *highest = (*highest).max(*last);
        }
        assert_eq!(next.len() as u64, KEYS * u64::from(PARTITIONS));
        for (key, (_, last)) in next {
            assert_eq!(last, self.end / KEYS, "{key:?} ends on an old message");
        }
    }
}

#[test]
fn a_rolling_upgrade_and_a_rollback_lose_nothing_of_a_tenant_that_is_down() {
    let Some(mut group) = Group::new("upgrade-tenants") else { return };

    let old = group.released("old", "down");
    group.advance();
    let new = group.current("upgraded");
    until_assigned(&new, 1);
    group.advance();
    group.until_stored_by_tenant(1);
    drop(old);
    until_assigned(&new, 2);
    group.advance();
    new.stop(STOP).unwrap();
    group.until_stored_by_tenant(2);

    let (new, restarted_at) = (group.current("restarted"), group.end);
    group.advance();
    let first = group.effects("restarted").into_iter().map(|(_, offset)| offset).min();
    assert_eq!(first, Some(restarted_at + 1), "the restart repeats a healthy message");

    let old = group.released("rolled-back", "down");
    until_assigned(&new, 1);
    group.advance();
    let first = group.effects("rolled-back").into_iter().map(|(_, offset)| offset).min();
    assert_eq!(first, Some(1), "release 3 redelivers from the committed offset");
    drop(old);

    // A rollback of the whole group, after the outage.
    until_assigned(&new, 2);
    group.advance();
    new.stop(STOP).unwrap();
    group.until_stored_by_tenant(2);
    let repaired = group.released("repaired", "up");
    group.stage.until_committed(PARTITIONS);
    drop(repaired);
    group.assert_complete_and_in_order();
}

#[test]
fn release_3_uses_the_metadata_of_a_member_that_has_crashed_with_a_mark() {
    let Some(mut group) = Group::new("upgrade-crashes") else { return };
    let new = group.current("isolating");
    group.advance();
    let commits = || [0, 1].map(|partition| group.stage.commit_of(partition));
    until("the metadata is full", || {
        let lengths = commits().map(|commit| commit.elements()[0].metadata().len());
        lengths.iter().all(|it| *it > 3_000).then_some(()).ok_or_else(|| format!("{lengths:?}"))
    });
    let with_marks = commits();
    new.stop(STOP).unwrap();
    // A crash would have left these commits.
    for commit in &with_marks {
        group.stage.outsider.commit(commit, CommitMode::Sync).unwrap();
    }

    let repaired = group.released("repaired", "up");
    group.stage.until_committed(PARTITIONS);
    drop(repaired);
    let repeated = group.effects("repaired").into_iter().filter(|(_, offset)| offset % 2 == 1);
    assert!(repeated.map(|(_, offset)| offset).all(|offset| offset > 500), "it has ignored them");
    group.assert_complete_and_in_order();
}
