//! Measures a service's memory while new keys and tenants keep arriving.
//!
//! Every message has a new key, and every tenth message has a new tenant. The benchmark fails if
//! the heap still grows in the second half of the run. The argument is the number of messages; the
//! default is ten million.
#![expect(clippy::print_stdout, reason = "a benchmark prints its figures")]

use std::alloc::System;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use benches::{Usage, median};
use keylane::{BoxError, Message};
use keylane_harness::memory::MemoryTopic;
use keylane_service::{Call, Service, Settings};
use stats_alloc::{INSTRUMENTED_SYSTEM, StatsAlloc};

#[global_allocator]
static ALLOCATED: &StatsAlloc<System> = &INSTRUMENTED_SYSTEM;
static HANDLED: AtomicU64 = AtomicU64::new(0);

const QUEUES: u32 = 8;
const MIB: f64 = 1_048_576.0;
/// The allowed growth of the heap. The margin covers fluctuations of the messages in flight. In a
/// full run, it equals a leak of 8 bytes per new tenant.
const GROWTH_MAX_MIB: f64 = 4.0;

fn main() -> Result<(), BoxError> {
    let is_bench = std::env::args().any(|argument| argument == "--bench");
    let asked = std::env::args().find_map(|argument| argument.parse().ok());
    let messages: u64 = asked.unwrap_or(if is_bench { 10_000_000 } else { 8_000 });
    let each = messages.div_ceil(QUEUES.into());
    let topic = MemoryTopic::generate("soak", QUEUES, each, move |queue, offset| {
        let id = u64::from(queue.index()) * each + offset.get();
        let payload = format!(r#"{{"tenant":"tenant-{}"}}"#, id / 10);
        Message::new(queue, offset).with_key(format!("key-{id}")).with_payload(payload)
    });

    let runtime = tokio::runtime::Runtime::new()?;
    let _entered = runtime.enter();
    let settings = Settings::new().set_default("admin", false).set_default("probes", false);
    // Use a small budget, because messages that are read ahead would hide other growth of the heap.
    let settings = settings.set_default("in_flight_bytes_max", "256KiB");
    // Set a concurrency limit, so that every call goes through fair queuing and the engine keeps
    // state for each tenant.
    let settings = settings.set_default("tenants.concurrency", 100);
    let service = Service::new(settings).source(topic.source()).tenant_field("/tenant");
    let handler = |_, _: Call<()>| async {
        tokio::time::sleep(Duration::from_millis(1)).await;
        HANDLED.fetch_add(1, Relaxed);
        Ok::<_, BoxError>(())
    };
    let running = service.run((), handler).start()?;

    println!("      keys | resident MiB | heap MiB");
    let tenths = (1..=10).map(|tenth| measure(topic.messages() * tenth / 10));
    let heaps: Vec<_> = tenths.collect();
    runtime.block_on(running.stop())?;
    assert!(topic.is_committed());
    let growth = heaps[9] - heaps[..5].iter().copied().fold(0.0, f64::max);
    assert!(!is_bench || growth <= GROWTH_MAX_MIB, "the second half added {growth:.1} MiB");
    Ok(())
}

/// Waits until this many messages have succeeded, then prints a row. Returns the median heap size
/// during the wait, in MiB.
fn measure(until: u64) -> f64 {
    let mut heaps = Vec::new();
    while heaps.is_empty() || HANDLED.load(Relaxed) < until {
        std::thread::sleep(Duration::from_millis(100));
        let stats = ALLOCATED.stats();
        heaps.push(stats.bytes_allocated.saturating_sub(stats.bytes_deallocated) as f64 / MIB);
    }
    let (heap, resident) = (median(&mut heaps), Usage::own().resident().unwrap_or(0) as f64 / MIB);
    println!("{until:10} | {resident:12.1} | {heap:8.1}");
    heap
}
