//! Pause, seek and `stop_at_end` on a real broker.

use keylane::{Consumer, Outcome, Position, SeekTo, listen};
use keylane_rocketmq::{Outgoing, RocketMqSource};
use keylane_testkit::guarantee::Scope;

use super::{Filler, STOP, Stage, until};
use crate::real::until_readable;

#[test]
#[ignore = "needs KEYLANE_ROCKETMQ"]
fn seeks_are_committed_and_a_backfill_stops_despite_an_empty_queue() {
    let stage = Stage::shared(2, Scope::key());
    let mut filler = Filler::new(&stage, 1);
    filler.put(0, &vec![Outgoing::new("body").sharding_key("key"); 50]);
    let queue = stage.queues[0];
    until_readable(&stage.client, queue, 50);
    let builder = || Consumer::builder(RocketMqSource::new(stage.config()).unwrap());
    let stuck = builder().start(listen::each(|_, _| Ok(Outcome::Retry))).unwrap();
    until("a failure", || (stuck.metrics().failed > 0).then_some(()).ok_or_else(String::new));
    stuck.pause_queue(queue).unwrap();
    for (to, expected) in [(SeekTo::Latest, 50), (SeekTo::Position(Position::new(20).unwrap()), 20)]
    {
        stuck.seek(queue, to).unwrap();
        stage
            .until_committed(&filler.ends.iter().map(|end| expected.min(*end)).collect::<Vec<_>>());
    }
    stuck.stop(STOP).unwrap();

    let backfill =
        builder().stop_at_end(true).start(listen::each(|_, _| Ok(Outcome::Done))).unwrap();
    until("it stops", || (!backfill.health().live).then_some(()).ok_or_else(String::new));
    backfill.wait().unwrap();
    assert_eq!(backfill.metrics().succeeded, 30);
}
