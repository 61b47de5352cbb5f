//! A stop that waits for one queue's call hands the other queues over meanwhile.

use std::sync::mpsc;
use std::thread;
use std::time::Duration;

use keylane::{Consumer, Outcome, StartFrom, listen};
use keylane_rocketmq::RocketMqSource;
use keylane_source::Watermark;
use parking_lot::Mutex;

use super::ask;
use crate::broker::Put;
use crate::engine::until;
use crate::member::{Member, cluster, config, queue};

const PATIENCE: Duration = Duration::from_secs(120);

#[test]
fn a_stop_releases_the_idle_queue_and_keeps_the_one_whose_call_runs() {
    let (cluster, [busy, idle]) = (cluster(2), [queue("a", 0), queue("a", 1)]);
    let ((began, has_begun), (end, may_end)) = (mpsc::channel(), mpsc::channel::<()>());
    let may_end = Mutex::new(may_end);
    let listener = listen::each(move |message, _| {
        if message.queue() == busy {
            began.send(())?;
            _ = may_end.lock().recv();
        }
        Ok(Outcome::Done)
    });
    let source = RocketMqSource::new(config(&cluster)).unwrap();
    let consumer = Consumer::builder(source).start_from(StartFrom::Earliest);
    let consumer = consumer.start(listener).unwrap();
    cluster.put("a", "t", 1, Put::new("done").with("KEYS", "idle"));
    let committed = |index| cluster.committed("a", "g", "t", index);
    until("the first commit", || (committed(1) == Some(1)).then_some(()).ok_or_else(String::new));
    cluster.put("a", "t", 0, Put::new("slow").with("KEYS", "busy"));
    has_begun.recv_timeout(PATIENCE).unwrap();

    let stop = thread::spawn(move || consumer.stop(PATIENCE).unwrap());
    // A member that joined before the release could cause an ordinary revocation instead.
    until("the release", || {
        let is_idle = |(_, topic, index): &(String, String, i32)| topic == "t" && *index == 1;
        let is_locked = cluster.change(|state| state.brokers["a"].locks.keys().any(is_idle));
        (!is_locked).then_some(()).ok_or_else(String::new)
    });
    let mut next = Member::join(config(&cluster));
    next.assigned(2);
    next.until_so("the idle queue is free", |next| ask(next, idle) == "held");
    assert_eq!(ask(&mut next, busy), "refused");

    drop(end);
    let report = stop.join().unwrap();
    let reported: Vec<_> =
        report.queues.iter().map(|it| it.committed.map(Watermark::get)).collect();
    assert_eq!((reported, committed(0)), (vec![Some(1); 2], Some(1)), "{report}");
    assert_eq!(ask(&mut next, busy), "held");
}
