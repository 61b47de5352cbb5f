//! With `lockInStrictMode`, a broker acknowledges an unlock before it applies it.

use keylane_source::{QueueId, Source};
use serde_json::json;

use super::ask;
use crate::apache::Apache;
use crate::member::{Member, cluster, config, on_broker, queue};
use crate::real::{Real, is_before_5, is_deep, real_at};

/// Releases the queue's lock, and sends the unlock.
fn release(member: &mut Member, queue: QueueId) {
    member.source.locks().unwrap().release(&[queue]);
    member.poll_for(std::time::Duration::ZERO);
}

#[test]
fn a_queue_is_locked_again_only_once_its_unlock_is_applied() {
    for client_id in [None, Some("pod-0")] {
        let cluster = cluster(1);
        let queue = queue("a", 0);
        on_broker(&cluster, |a| a.forwarded_unlocks = Some(Vec::new()));
        let mut member =
            Member::join(client_id.into_iter().fold(config(&cluster), |c, id| c.client_id(id)));
        member.assigned(1);
        assert_eq!(ask(&mut member, queue), "held");
        release(&mut member, queue);
        assert_eq!(ask(&mut member, queue), "refused");

        on_broker(&cluster, |a| {
            for unlock in a.forwarded_unlocks.take().unwrap() {
                a.unlock(&unlock, "a");
            }
            a.forwarded_unlocks = Some(Vec::new());
        });
        assert_eq!(ask(&mut member, queue), "held");
        let holders: Vec<_> = on_broker(&cluster, |a| a.locks.values().cloned().collect());
        assert_eq!(holders[0].0, member.source.client_id());
        let requests = cluster.count("a", 41);
        assert_eq!(ask(&mut member, queue), "held");
        assert_eq!(cluster.count("a", 41), requests + 1, "a renewal is one request");
    }
}

#[test]
fn a_queue_is_locked_again_at_once_without_strict_mode() {
    let cluster = cluster(1);
    let mut member = Member::join(config(&cluster));
    member.assigned(1);
    for _ in 0..3 {
        assert_eq!(ask(&mut member, queue("a", 0)), "held");
        release(&mut member, queue("a", 0));
    }
}

/// Returns whether another client gets the queue's lock, and releases it again.
fn is_free(real: &Real, queue: QueueId) -> bool {
    let broker = queue.broker().unwrap();
    let queues = [json!({"topic": queue.topic(), "brokerName": broker, "queueId": queue.index()})];
    let body = json!({"consumerGroup": real.group, "clientId": "other", "mqSet": queues,
        "onlyThisBroker": true});
    let address = real.route.master(broker).unwrap();
    let request = |code| real.client.operate(address, code, Vec::new(), body.to_string().into());
    let granted = String::from_utf8(request(41).unwrap().1).unwrap();
    request(42).unwrap();
    granted.contains(queue.topic())
}

#[test]
#[ignore = "needs KEYLANE_ROCKETMQ"]
fn real_broker_in_strict_mode_frees_no_fresh_lock() {
    let name = "real_broker_in_strict_mode_frees_no_fresh_lock";
    if is_before_5() {
        return keylane_harness::skipped!("{name}: version 4 has no strict mode");
    }
    let apache = is_deep(name).then(|| Apache::with_settings(name, "lockInStrictMode=true\n"));
    let Some(apache) = apache else { return };
    let real = real_at(apache.address(), 1);
    let queue = real.route.readable()[0];
    let mut member = Member::join(real.config());
    member.assigned(1);
    let mut freed = 0;
    for _ in 0..200 {
        while ask(&mut member, queue) != "held" {}
        // Give a forwarded unlock the time to arrive.
        std::thread::sleep(std::time::Duration::from_millis(10));
        freed += usize::from(is_free(&real, queue));
        release(&mut member, queue);
    }
    assert_eq!(freed, 0, "another client got this many of 200 fresh locks");
}
