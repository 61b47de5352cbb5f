//! `cargo xtask peers kafka --what isolation`: whether a burst, sorted runs or poison messages
//! block other keys. Parallel Consumer runs with its defaults, and with a buffer that is large
//! enough for all the sorted messages.

use std::ops::Range;
use std::thread;
use std::time::Duration;

use indicatif::HumanCount;
use keylane_harness::workload::{Keys, Work, mix};
use keylane_kafka::{Bulk, KafkaProducer, Record};
use keylane_source::SourceError;

use super::kafka::{JAVA, Kafka, OURS};
use super::timed::{Timed, now_us};
use super::{Arena, Entry, Printed, Setting, printed, unique_name, write};
use crate::load::ceiling;
use crate::outcome::{Ended, Failure};
use crate::plot::{milliseconds, rounded};
use crate::shape::Shape;

const PARTITIONS: u32 = 4;
const KEYS: u32 = 10_000;
const WORK: Duration = Duration::from_millis(1);
/// The messages per second of the other keys around a burst. Their first `WARM_UP` messages precede
/// the burst, and are not measured.
const RATE: u64 = 500;
const WARM_UP: u64 = 10 * RATE;
const TIME_LIMIT: Duration = Duration::from_secs(75);
/// The clients, each with Parallel Consumer's `messageBufferSize` if it is not the default.
const CONTESTANTS: [(&str, Option<&str>); 3] = [(JAVA, None), (JAVA, Some("300000")), (OURS, None)];

struct Case {
    title: String,
    shape: Shape,
    /// The workload. Its `messages` field counts only the messages that can succeed.
    setting: Setting,
}

pub(super) fn run(arena: &Kafka, class_path: &str, quick: bool) -> Ended {
    write(&format!(
        "{PARTITIONS} partitions, 100-byte payloads, at most {TIME_LIMIT:?} per run\n\n\
         | workload | client | result | finished | CPU s | peak MB |\n| --- | --- | --- | --- | --- | --- |\n"
    ))?;
    for case in cases(if quick { 10 } else { 1 }) {
        let Case { title, shape, setting } = &case;
        let is_live = matches!(shape, Shape::Burst(_));
        let backlog = (!is_live).then(|| case.backlog(arena)).transpose()?;
        for (name, buffer) in CONTESTANTS {
            let topic = backlog.clone().map_or_else(|| arena.empty_topic(PARTITIONS), Ok)?;
            let entry =
                Entry { setting, topic: &topic, group: &unique_name("g"), within: TIME_LIMIT };
            let mut command = arena.command(name, &entry, class_path);
            command.envs(buffer.map(|size| ("KEYLANE_PEER_BUFFER", size)));
            let measured = thread::scope(|scope| {
                let consuming = scope.spawn(|| entry.run(name, command));
                if is_live {
                    case.produce_live(arena, &topic)?;
                }
                consuming.join().map_err(|_| Failure::Other(format!("running {name} panicked")))?
            })?;
            let printed = printed(name, &measured.stdout)?;
            write(&format!(
                "| {title} | {name}, {} | {} | {} of {} | {:.1} | {} |\n",
                buffer.map_or("defaults".to_owned(), |size| format!("buffer {size}")),
                case.result(&printed),
                HumanCount(printed.delivered),
                HumanCount(setting.messages),
                printed.cpu_s,
                measured
                    .peak_bytes
                    .map_or("unknown".to_owned(), |bytes| rounded(bytes as f64 / 1e6)),
            ))?;
            if name == OURS && printed.order_violations + printed.duplicates > 0 {
                return Err(Failure::Broken(format!("{name}, {title}: {printed:?}")));
            }
        }
    }
    Ok(())
}

fn cases(divisor: u64) -> [Case; 4] {
    let [burst, others, run, healthy] = [30_000, 5_000, 2_000, 4_000_000].map(|n| n / divisor);
    let case = |title: &str, shape, threads, work, messages| Case {
        title: format!("{title}, {threads} threads"),
        shape,
        setting: Setting { queues: PARTITIONS, keys: KEYS, skew: 0.0, threads, work, messages },
    };
    [
        case("no burst, 1 ms", Shape::Burst(0), 16, WORK, WARM_UP + others),
        case(
            &format!("burst of {burst}, 1 ms"),
            Shape::Burst(burst),
            16,
            WORK,
            WARM_UP + burst + others,
        ),
        case(&format!("128 runs of {run}, 1 ms"), Shape::Runs(run), 64, WORK, 128 * run),
        case("40 poison messages, no work", Shape::Poison(40), 16, Duration::ZERO, healthy),
    ]
}

impl Case {
    fn result(&self, printed: &Printed) -> String {
        let throughput = printed.delivered as f64 / printed.elapsed_s.max(1e-9);
        if let Shape::Burst(_) = self.shape {
            let p99 = printed.waits_us.get(2).map(|us| milliseconds(*us as f64 / 1e3));
            return format!("other keys' p99 {}", p99.as_deref().unwrap_or("unknown"));
        }
        match ceiling::measure(self.setting.threads, Work::Sleep(self.setting.work)) {
            Some(best) => format!(
                "{} msg/s, {:.0} % of the best schedule",
                rounded(throughput),
                throughput * 100.0 / best
            ),
            None => format!("{} msg/s for {:.1} s", rounded(throughput), printed.elapsed_s),
        }
    }

    /// Creates a topic with all messages.
    fn backlog(&self, arena: &Kafka) -> Ended<String> {
        let (topic, producer) = (arena.empty_topic(PARTITIONS)?, producer(arena, "50")?);
        let sent = producer.send_all(|bulk| {
            for n in 0..self.shape.head() + self.setting.messages {
                self.push(bulk, &topic, n, &[b'x'; 100])?;
            }
            Ok(())
        });
        sent.map_err(failed)?;
        Ok(topic)
    }

    /// Sends other keys at a steady rate, and the burst after the warm-up.
    fn produce_live(&self, arena: &Kafka, topic: &str) -> Ended {
        let (producer, burst) = (producer(arena, "0")?, self.shape.head());
        let payload =
            |due_us, counts| format!("{:100}", Timed { due_us, work: WORK, counts }.text());
        let paced = |numbers: Range<u64>| {
            // The time to produce the burst is not the consumer's latency.
            let mut due_us = now_us();
            producer.send_all(|bulk| {
                for n in numbers {
                    thread::sleep(Duration::from_micros(due_us.saturating_sub(now_us())));
                    self.push(bulk, topic, burst + n, payload(due_us, n >= WARM_UP).as_bytes())?;
                    due_us += 1_000_000 / RATE;
                }
                Ok(())
            })
        };
        paced(0..WARM_UP).map_err(failed)?;
        let of_burst = payload(now_us(), false);
        let sent = producer.send_all(|bulk| {
            for n in 0..burst {
                self.push(bulk, topic, n, of_burst.as_bytes())?;
            }
            Ok(())
        });
        sent.and_then(|()| paced(WARM_UP..self.setting.messages - burst)).map_err(failed)
    }

    fn push(
        &self,
        bulk: &mut Bulk<'_>,
        topic: &str,
        n: u64,
        payload: &[u8],
    ) -> Result<(), SourceError> {
        let record = Record::to(topic).payload(payload);
        match self.shape.place(n, PARTITIONS, KEYS, 1) {
            Some((partition, key)) => bulk.push(record.key(&key).partition(partition)),
            None => bulk.push(record.key(&Keys::name(mix(&[n]) % u64::from(KEYS)))),
        }
    }
}

fn producer(arena: &Kafka, linger_ms: &str) -> Ended<KafkaProducer> {
    KafkaProducer::builder(arena.servers()).set("linger.ms", linger_ms).build().map_err(failed)
}

fn failed(error: impl std::fmt::Display) -> Failure {
    Failure::other("Kafka: produce", error)
}
