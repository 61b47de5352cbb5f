use std::time::Duration;

use keylane_source::OutputCheck;

use super::*;
use crate::outputs::lane::SETTLE_TIME;
use crate::outputs::rejections::GRACE;
use crate::outputs::topic::UNUSED_AFTER;
use crate::wire::body::from_json;
use crate::wire::properties;
use crate::wire::reply::Failure;

const SECOND: Duration = Duration::from_secs(1);

struct Rig {
    dispatcher: Dispatcher,
    now: Instant,
    /// The properties in the header of the last request.
    header: String,
}

fn route() -> Route {
    let json = br#"{"brokerDatas":[{"brokerAddrs":{"0":"h:1"},"brokerName":"a"}],
        "queueDatas":[{"brokerName":"a","perm":6,"readQueueNums":2,"writeQueueNums":2}]}"#;
    Route::new("out", from_json(json).unwrap())
}

/// `b1` has the key `b`, which selects queue 0. The key `a` selects queue 1.
fn output(text: &str) -> Output {
    Output::to("out").with_key(text[..1].to_owned()).with_payload(text.to_owned())
}

fn refused(code: i32, remark: &str) -> Result<Durability, Error> {
    Err(Failure::Refused { code, remark: remark.to_owned() }.into())
}

fn payloads(mut body: &[u8]) -> Vec<&str> {
    let number = |bytes: &[u8]| u32::from_be_bytes(bytes[..4].try_into().unwrap()) as usize;
    let mut payloads = Vec::new();
    while !body.is_empty() {
        payloads.push(str::from_utf8(&body[20..20 + number(&body[16..])]).unwrap());
        body = &body[number(body)..];
    }
    payloads
}

impl Rig {
    fn new() -> Self {
        let dispatcher = Dispatcher::new(Arc::default(), KeyRules::default());
        Self { dispatcher, now: Instant::now(), header: String::new() }
    }

    /// Returns a rig that knows the route.
    fn routed() -> Self {
        let mut rig = Self::new();
        assert_eq!(rig.send(0, "b0"), ["look up out"]);
        assert_eq!(rig.find(Some(route())), ["to 0: b0"]);
        assert_eq!(rig.stored(0), ["0 is stored"]);
        rig
    }

    fn accept(&mut self, source: u32, outputs: &str) {
        let outputs = outputs.split(' ').map(output).collect();
        let deadline = Some(self.now + 30 * SECOND);
        let batch = OutputBatch::new(QueueId::on_broker("in", "a", source), outputs, deadline);
        self.dispatcher.accept(batch, self.now);
    }

    fn send(&mut self, source: u32, outputs: &str) -> Vec<String> {
        self.accept(source, outputs);
        self.poll()
    }

    fn find(&mut self, route: Option<Route>) -> Vec<String> {
        self.dispatcher.handle_route("out", Ok(route), self.now);
        self.poll()
    }

    fn respond(&mut self, queue: u32, result: Result<Durability, Error>) -> Vec<String> {
        self.dispatcher.handle_response(QueueId::on_broker("out", "a", queue), result, self.now);
        self.poll()
    }

    fn stored(&mut self, queue: u32) -> Vec<String> {
        self.respond(queue, Ok(Durability::AsConfigured))
    }

    fn check(&self, output: &Output) -> (bool, Result<(), String>) {
        let rejections = &self.dispatcher.rejections;
        (rejections.retry_after(output).is_some(), rejections.check(output))
    }

    fn poll(&mut self) -> Vec<String> {
        let describe = |action| match action {
            Action::LookUp(topic) => format!("look up {topic}"),
            Action::Send { to, request, .. } => {
                self.header.clone_from(&request.fields["i"]);
                format!("to {}: {}", to.index(), payloads(&request.body).join(" "))
            }
            Action::Report(source, Ok(())) => format!("{} is stored", source.index()),
            Action::Report(source, Err(unsent)) => {
                let indexes: Vec<_> = unsent.outputs.iter().map(|(index, _)| index).collect();
                let doubt = if unsent.is_in_doubt { ", in doubt" } else { "" };
                format!("{} has failed: {indexes:?}{doubt}", source.index())
            }
        };
        self.dispatcher.poll(self.now).into_iter().map(describe).collect()
    }
}

#[test]
fn batches_share_requests_and_a_queue_has_one_in_flight() {
    let mut rig = Rig::routed();
    rig.accept(0, "b1 a1 b2");
    assert_eq!(rig.send(1, "d1"), ["to 0: b1 b2 d1", "to 1: a1"]);
    assert_eq!(rig.send(2, "f1"), [""; 0]);
    assert_eq!(rig.stored(0), ["to 0: f1", "1 is stored"]);
    assert_eq!(rig.stored(1), ["0 is stored"]);
}

#[test]
fn a_failure_returns_only_the_outputs_of_its_queue() {
    let mut rig = Rig::routed();
    rig.send(0, "b1 a1 b2");
    rig.send(1, "d1");
    assert_eq!(rig.respond(0, refused(2, "busy")), ["look up out", "1 has failed: [0]"]);
    assert_eq!(rig.stored(1), ["0 has failed: [0, 2]"]);
    assert_eq!(rig.send(0, "b1 b2 b3"), ["to 0: b1 b2 b3"], "a refusal leaves no doubt");
}

#[test]
fn new_outputs_wait_until_a_request_without_a_response_has_settled() {
    let mut rig = Rig::routed();
    rig.send(0, "b1 b2");
    let timeout = Err(Error::timeout("no response"));
    assert_eq!(rig.respond(0, timeout), ["look up out", "0 has failed: [0, 1], in doubt"]);
    assert_eq!(rig.send(0, "b1 b2 b3 a1"), ["to 0: b1", "to 1: a1"]);
    assert_eq!(rig.stored(0), [""; 0]);
    assert_eq!(rig.dispatcher.next_due(), Some(rig.now + SETTLE_TIME));
    rig.now += SETTLE_TIME;
    assert_eq!(rig.poll(), ["to 0: b2 b3"]);
}

#[test]
fn a_batch_that_is_only_the_probe_also_waits_until_the_lane_has_settled() {
    let mut rig = Rig::routed();
    rig.send(0, "b1");
    rig.respond(0, Err(Error::timeout("no response")));
    assert_eq!(rig.send(0, "b1"), ["to 0: b1"]);
    assert_eq!(rig.stored(0), [""; 0]);
    rig.now += SETTLE_TIME;
    assert_eq!(rig.poll(), ["0 is stored"]);
}

/// Adds the broker `b` to [`route`], with these permissions. The key `b` selects its queue 0.
fn two_brokers(permissions: u8) -> Route {
    let json = r#"{"brokerDatas":[{"brokerAddrs":{"0":"h:1"},"brokerName":"a"},
        {"brokerAddrs":{"0":"h:2"},"brokerName":"b"}],
        "queueDatas":[{"brokerName":"a","perm":6,"readQueueNums":2,"writeQueueNums":2},
        {"brokerName":"b","perm":PERMISSIONS,"readQueueNums":2,"writeQueueNums":2}]}"#;
    let json = json.replace("PERMISSIONS", &permissions.to_string());
    Route::new("out", from_json(json.as_bytes()).unwrap())
}

#[test]
fn keys_wait_for_a_broker_that_is_down_and_leave_one_that_is_read_only() {
    let mut rig = Rig::routed();
    rig.find(Some(two_brokers(6)));
    rig.find(Some(route()));
    assert!(rig.send(0, "b1").contains(&"0 has failed: [0]".to_owned()));
    assert!(rig.send(1, "d1").contains(&"to 0: d1".to_owned()));
    assert_eq!(rig.stored(0), ["1 is stored"]);

    rig.find(Some(two_brokers(4)));
    assert_eq!(rig.send(0, "b1"), ["to 0: b1"]);
    assert_eq!(rig.stored(0), ["0 is stored"]);
    rig.find(Some(route()));
    assert_eq!(rig.send(0, "b2"), ["to 0: b2"]);
}

#[test]
fn a_queue_that_has_left_the_route_with_its_broker_fails_no_message() {
    let mut rig = Rig::routed();
    rig.find(Some(two_brokers(6)));
    rig.find(Some(route()));
    for (partition, is_accepted) in [(3, true), (4, false)] {
        let output = output("b1").with_partition(partition);
        let batch = OutputBatch::new(QueueId::on_broker("in", "a", 0), vec![output.clone()], None);
        rig.dispatcher.accept(batch, rig.now);
        assert!(rig.poll().contains(&"0 has failed: [0]".to_owned()));
        assert_eq!(rig.check(&output).1.is_ok(), is_accepted, "{partition}");
    }
}

#[test]
fn a_missing_topic_is_looked_up_only_while_outputs_need_it() {
    let mut rig = Rig::new();
    rig.send(0, "b1");
    rig.find(None);
    rig.now += UNUSED_AFTER;
    assert!(rig.check(&output("b1")).1.is_err());
    assert_eq!(rig.poll(), ["look up out"]);
    rig.find(None);
    rig.now += UNUSED_AFTER;
    assert_eq!(rig.poll(), [""; 0]);
    assert_eq!(rig.dispatcher.next_due(), None);
}

#[test]
fn nothing_is_sent_after_the_lock_has_expired() {
    let mut rig = Rig::routed();
    rig.send(0, "b1");
    rig.send(1, "d1");
    rig.now += SECOND;
    rig.send(2, "f1");
    rig.now += 29 * SECOND;
    assert_eq!(rig.stored(0), ["to 0: f1", "look up out", "0 is stored", "1 has failed: [0]"]);
}

#[test]
fn a_missing_topic_postpones_and_then_rejects_outputs_until_it_exists() {
    let mut rig = Rig::new();
    rig.send(0, "b1");
    assert_eq!(rig.find(None), ["0 has failed: [0]"]);
    let missing = Err(r#"output topic "out" does not exist, or its brokers are down"#.to_owned());
    assert_eq!(rig.check(&output("b1")), (true, missing.clone()));
    assert_eq!(rig.check(&Output::to("other")), (false, Ok(())));
    rig.now += GRACE;
    assert_eq!(rig.poll(), ["look up out"]);
    rig.find(None);
    assert_eq!(rig.check(&output("b1")), (false, missing));
    rig.find(Some(route()));
    assert_eq!(rig.check(&output("b1")), (false, Ok(())));
}

#[test]
fn a_topic_without_a_route_is_missing_only_if_its_broker_says_so() {
    let mut rig = Rig::routed();
    rig.send(0, "b1");
    rig.respond(0, Err(Error::unsent("connection refused")));
    rig.find(None);
    assert_eq!(rig.check(&output("b1")), (false, Ok(())), "an outage fails no message");
    assert_eq!(rig.send(0, "b1"), ["to 0: b1"]);
    rig.respond(0, refused(17, "topic[out] not exist"));
    assert!(rig.check(&output("b1")).1.is_err());
}

#[test]
fn a_missing_queue_rejects_only_the_outputs_that_name_it() {
    let mut rig = Rig::routed();
    let outputs = [1, 2].map(|partition| output("b1").with_partition(partition));
    let batch = OutputBatch::new(QueueId::on_broker("in", "a", 0), outputs.to_vec(), None);
    rig.dispatcher.accept(batch, rig.now);
    assert_eq!(rig.poll(), ["to 1: b1", "look up out"]);
    assert_eq!(rig.stored(1), ["0 has failed: [1]"]);
    assert_eq!(outputs.map(|output| rig.check(&output).1.is_ok()), [true, false]);
}

#[test]
fn a_request_that_is_too_large_is_split_until_one_output_is_at_fault() {
    let mut rig = Rig::routed();
    let too_large = || refused(1, "java.lang.RuntimeException: message body size exceeded");
    rig.send(0, "b1 d-large");
    assert_eq!(rig.respond(0, too_large()), ["to 0: b1"]);
    assert_eq!(rig.stored(0), ["to 0: d-large"]);
    assert_eq!(rig.respond(0, too_large()), ["0 has failed: [1]"]);
    assert_eq!(["b1", "d-large"].map(|text| rig.check(&output(text)).1.is_ok()), [true, false]);
}

#[test]
fn a_proxy_gets_the_header_that_its_topic_needs() {
    let wrong_type = |kind: &str| {
        let remark = format!("the expected type is {kind}, but actual type is NORMAL");
        refused(13, &format!("TopicMessageType validate failed, {remark}"))
    };
    let header = |name: &str, value: &str| properties::encode(&[(name.into(), value.into())]);
    let mut rig = Rig::routed();
    rig.send(0, "b1 b2 d1");
    assert_eq!(rig.respond(0, wrong_type("FIFO")), ["to 0: b1 b2 d1"]);
    assert_eq!(rig.header, header("TRANSFER_FLAG", "true"));
    assert_eq!(rig.respond(0, wrong_type("FIFO")), ["to 0: b1 b2"]);
    assert_eq!(rig.header, header("__SHARDINGKEY", "b"));
    assert_eq!(rig.stored(0), ["to 0: d1"]);
    assert_eq!(rig.respond(0, wrong_type("DELAY")), ["0 has failed: [2]"]);
    assert!(rig.check(&output("b1")).1.unwrap_err().ends_with("of the type DELAY"));
}

#[test]
fn any_type_that_a_proxy_demands_fails_the_message_unless_the_proxy_does_not_know_it() {
    for (kind, fails) in [("PRIORITY", true), ("LITE", true), ("UNSPECIFIED", false)] {
        let mut rig = Rig::routed();
        rig.send(0, "b1");
        let remark = format!(
            "TopicMessageType validate failed, the expected type is {kind}, but actual type is NORMAL"
        );
        assert_eq!(rig.respond(0, refused(13, &remark)), ["0 has failed: [0]"]);
        let expected = format!("output topic \"out\" takes only messages of the type {kind}");
        assert_eq!(rig.check(&output("b1")).1.err(), fails.then_some(expected));
    }
}

#[test]
fn outputs_that_are_not_durable_fail_and_are_not_repeated_at_once() {
    let mut rig = Rig::routed();
    rig.send(0, "b1");
    assert_eq!(rig.respond(0, Ok(Durability::ReplicaUnavailable)), ["0 has failed: [0]"]);
    assert_eq!(rig.send(0, "b1"), ["0 has failed: [0]"]);
    rig.now += SECOND;
    assert_eq!(rig.send(0, "b1"), ["to 0: b1"]);
}

#[test]
fn what_no_broker_could_store_is_rejected_before_it_is_sent() {
    let header = |value: Vec<u8>| [("h", Some(value))].into_iter().collect();
    let rig = Rig::new();
    let invalid = [
        Output::to("a b"),
        Output::to("%RETRY%g"),
        Output::to("out").with_key(vec![0xff]),
        Output::to("out").with_key("a\u{1}b"),
        Output::to("out").with_headers(header(vec![0xff])),
        Output::to("out").with_headers(header(vec![b'x'; 40_000])),
    ];
    for output in invalid {
        assert!(rig.check(&output).1.is_err(), "{output:?}");
    }
    let empty = Output::to("out").with_key("").with_headers(header(Vec::new()));
    assert_eq!(rig.check(&empty), (false, Ok(())));
}
