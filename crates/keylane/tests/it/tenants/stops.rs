//! A graceful stop during a backlog, whose finished offsets fair order has scattered.

use super::*;

const MESSAGES: u64 = 40_000;
/// The small tenants have two thirds of the messages below this offset, and the last message.
const SCATTERED: u64 = 1_500;

fn is_small(at: u64) -> bool {
    (at < SCATTERED && !at.is_multiple_of(3)) || at == MESSAGES - 1
}

#[test]
#[expect(clippy::disallowed_methods, reason = "the backlog must outlast the stop")]
fn a_stop_that_cannot_finish_the_backlog_levels_until_the_metadata_fits() {
    let script = Script::new();
    script.keep_metadata(400);
    let message = |at: u64| Message::new(q(0), offset(at)).with_key(at.to_string());
    script.append(q(0), (0..MESSAGES).map(message));
    script.assign(q(0));
    let tenants = Tenants::by(|message| match message.offset().get() {
        at if at == MESSAGES - 1 => Ok(Some("last".into())),
        at if is_small(at) => Ok(Some((at % 20).to_string().into())),
        _ => Ok(Some("large".into())),
    });
    let small = Arc::new(AtomicUsize::new(0));
    let finished = Arc::clone(&small);
    let latch = Latch::new();
    let start = latch.clone();
    let listener = listen::handler(move |message: &Message| {
        start.pass();
        std::thread::sleep(2 * MS);
        finished.fetch_add(usize::from(is_small(message.offset().get())), SeqCst);
        Outcome::Done
    });
    let builder = Consumer::builder(script.source()).shards(2).tenants(tenants);
    let consumer = builder.in_flight_max(100_000).start(listener).unwrap();
    eventually("the backlog", || consumer.metrics().in_flight == MESSAGES);
    latch.open();
    eventually("the small tenants", || small.load(SeqCst) == 1_001);
    let report = consumer.stop_gracefully(20 * SECOND).unwrap();
    assert_eq!(report.redelivered, 0, "{report}");
    assert!(report.finished < MESSAGES / 4, "it goes on although the metadata fits: {report}");
}
