//! Simulates bursts, stuck keys, compaction and an unreliable spill file, and checks key isolation
//! (guarantee G7).

use std::collections::BTreeMap;
use std::io::{self, Cursor, Read, Seek, SeekFrom, Write};
use std::ops::Range;
use std::time::Instant;

use keylane_source::{Message, ResetCause};
use keylane_testkit::guarantee::{Epoch, Event, MemberId};

use super::broker::position;
use super::plan::{MS, Plan};
use super::random::Random;
use super::world::{SharedWorld, World};
use crate::config::Setting;
use crate::config::{Mode, StartFrom};
use crate::pipeline::shared::scratch::Disk;

/// A run's settings for key isolation and live control.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Isolation {
    /// The probability that a message has the same key as the previous one.
    pub(super) repeats: f64,
    /// The number of keys that fail until the faults end.
    stuck_keys: usize,
    disk_faults: f64,
    pub(super) compacts: f64,
    pub(super) operates: f64,
}

impl Plan {
    /// Randomly chooses the settings for key isolation. Uses a separate generator, so that the
    /// seed's other random choices do not change.
    pub(super) fn with_isolation(mut self, seed: u64) -> Self {
        let (mut random, options) = (Random::new(seed.rotate_left(51)), &mut self.options);
        let is_drawn = random.chance(0.4);
        if !is_drawn {
            options.in_flight_max = Setting::Chosen(options.in_flight_max.get());
            return self;
        }
        self.isolation = Isolation {
            repeats: random.pick(&[0.0, 0.0, 0.0, 0.9, 0.99]),
            stuck_keys: random.pick(&[0, 1, 1, 2]),
            disk_faults: random.pick(&[0.0, 0.01, 0.2]),
            compacts: random.pick(&[0.0, 0.1]),
            operates: random.pick(&[0.0, 0.3]),
        };
        if options.mode != Mode::KeySharded {
            return self;
        }
        options.in_flight_max = Setting::Default(options.in_flight_max.get().max(7));
        options.queue_in_flight_max = None;
        options.in_flight_bytes_max = random.pick(&[20_000, 100_000, 1 << 20]);
        options.spill = random.chance(0.5).then(|| ("".into(), random.pick(&[5_000, 1 << 30])));
        options.batch_distinct_keys = random.chance(0.3);
        (options.metadata_by_key, options.route_version) = (Some(true), Some(1));
        if random.chance(0.5) {
            // Size the commit metadata so that a few keys fit, but a list of offset ranges does
            // not.
            (self.metadata_max, self.hot_key, self.no_key) = (110, 0.4, self.no_key.min(0.1));
            (self.queues, options.span_max) = (self.queues.min(2), options.span_max.max(65));
            self.messages = self.messages.max(500);
            (self.isolation.stuck_keys, self.isolation.repeats) = (random.pick(&[1, 2]), 0.0);
            self.keys = (0..5).map(|n| format!("key-{n}{n}").into()).collect();
            options.in_flight_bytes_max = options.in_flight_bytes_max.max(100_000);
            options.fetch_max = options.fetch_max.max(20);
            (options.fetch_bytes_max, options.start_from) = (1 << 20, Some(StartFrom::Earliest));
            options.failure.attempts_max.take_if(|_| !self.routes);
            self.chaos = self.chaos.max(3_000 * MS);
        }
        self
    }

    /// Returns the maximum number of messages that one process may have parked or spilled.
    pub(super) fn parked_max(&self) -> usize {
        match self.options.spill {
            Some(_) => 1 << 20,
            None if self.options.parks() => self.options.in_flight_bytes_max / 200,
            None => 0,
        }
    }
}

/// The messages that wait although a worker is idle. Each has the time and the source thread's step
/// at which it was first seen waiting.
pub(super) type Starved = BTreeMap<String, (Instant, u64)>;

impl World {
    /// Makes the listener's next result a failure, if this message has a stuck key.
    pub(super) fn note_key(&mut self, message: &Message) {
        let postponed = if self.plan.service.postpones { self.plan.keys.len() / 2 } else { 0 };
        let mut stuck = self.plan.keys.iter().take(self.plan.isolation.stuck_keys.max(postponed));
        self.is_stuck |= !self.calm && stuck.any(|key| Some(key) == message.key_bytes());
    }

    /// Simulates compaction by removing one record at or shortly after the committed offset. Commit
    /// metadata may list a record in that range.
    pub(super) fn compact(&mut self, slot: usize) {
        let queue = &mut self.broker.queues[slot];
        let index =
            queue.seek(queue.stored.map_or(0, |it| it.get())) + self.random.pick(&[0, 0, 1, 5]);
        if index + 1 >= queue.log.len() || queue.untold.is_some() {
            return;
        }
        let offset = queue.log.remove(index).offset;
        self.trace.line(|| format!("{} offset {offset} is compacted", queue.id));
        let (asked, begin, end) = (position(offset), position(offset + 1), position(queue.end));
        let cause = &ResetCause::out_of_range(asked, begin, end);
        self.watch.observe(&Event::Reset { queue: queue.id, epoch: Epoch(0), cause });
    }

    /// Checks guarantee G7 (isolation): within the budget, no runnable message waits for long while
    /// a worker is idle.
    pub(super) fn check_isolation(
        &mut self,
        member: MemberId,
        (starved, step): (Vec<String>, u64),
    ) {
        let (before, now) = (std::mem::take(&mut self.desk(member).starved), self.now);
        for what in starved {
            let (since, since_step) = before.get(&what).copied().unwrap_or((now, step));
            if now > since + 100 * MS && step > since_step + 10 {
                self.wrong(format!("G7: {member:?} has an idle worker, and {what}"));
            }
            self.desk(member).starved.insert(what, (since, since_step));
        }
    }
}

/// A spill file that fails and damages data.
pub(super) struct SimDisk(Cursor<Vec<u8>>, SharedWorld);

impl SimDisk {
    pub(super) fn new(world: &SharedWorld) -> Box<Self> {
        Box::new(Self(Cursor::default(), world.clone()))
    }

    fn fault(&self) -> io::Result<()> {
        let world = &mut *self.1.lock();
        if world.fault(world.plan.isolation.disk_faults) {
            Err(io::Error::other("simulated"))
        } else {
            Ok(())
        }
    }
}

impl Read for SimDisk {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.fault().and_then(|()| self.0.read(buffer))
    }
}

impl Write for SimDisk {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.fault()?;
        if self.fault().is_err() {
            self.0.write(&vec![0; bytes.len()])
        } else {
            self.0.write(bytes)
        }
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl Seek for SimDisk {
    fn seek(&mut self, to: SeekFrom) -> io::Result<u64> {
        self.0.seek(to)
    }
}

impl Disk for SimDisk {
    fn truncate(&mut self, length: u64) -> io::Result<()> {
        self.0.get_mut().truncate(usize::try_from(length).expect("it is in memory"));
        Ok(())
    }

    fn punch_hole(&mut self, range: Range<u64>) -> io::Result<()> {
        let bytes = self.0.get_mut();
        let within = |at| usize::try_from(at).expect("it is in memory").min(bytes.len());
        let hole = within(range.start)..within(range.end);
        bytes[hole].fill(0);
        Ok(())
    }
}
