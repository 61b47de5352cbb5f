//! The mock broker's request handlers.

use std::collections::BTreeMap;
use std::sync::MutexGuard;
use std::time::{Duration, Instant};

use serde_json::{Value, json};

use super::frame::Frame;
use super::store::{Log, Put};
use super::{Broker, PROXY, Shared, State};

/// A pull scans this many offsets, or as many as it requests.
const SCAN_MIN: i64 = 800;

type Key = (String, String, i32);

impl Shared {
    /// Serves a request. Returns `None` if the broker has gone down meanwhile.
    pub(super) fn answer(&self, name: &str, connection: u64, request: &Frame) -> Option<Frame> {
        if request.code == 11 {
            return self.pull(name, request);
        }
        let mut state = self.lock();
        if name.is_empty() {
            return Some(name_server(&state, request));
        }
        let lease = state.lock_lease;
        let broker = state.brokers.get_mut(name)?;
        let answer = match request.code {
            14 => broker.query_offset(request),
            15 => broker.update_offset(request),
            17 => broker.create_topic(request),
            28 => match &broker.runtime {
                Some(table) => Frame::answer(0).with_body(json!({"table": table}).to_string()),
                None => Frame::answer(3),
            },
            29..=31 => broker.offset_of(request),
            32 => broker.earliest_time(request),
            34 => broker.heartbeat(request, connection),
            35 => broker.unregister(request, connection),
            36 | 46 => Frame::answer(0),
            38 => broker.list_members(request),
            41 => broker.lock(request, lease, name),
            42 => broker.unlock(request, name),
            203 => broker.list_subscriptions(request),
            300 => broker.list_groups(request),
            310 => broker.send(request),
            320 => broker.send_batch(request),
            351 => topic_config(&request.fields["topic"]),
            _ => Frame::answer(3),
        };
        drop(state);
        self.changed.notify_all();
        Some(answer)
    }

    fn pull(&self, name: &str, request: &Frame) -> Option<Frame> {
        let hold = Duration::from_millis(request.number("suspendTimeoutMillis").unsigned_abs());
        let until = Instant::now() + hold;
        let holds = request.number("sysFlag") & 2 != 0;
        let mut state = self.lock();
        let mut answer = state.brokers.get_mut(name).filter(|broker| broker.up)?.pull(request);
        while answer.code == 19 && holds {
            let now = Instant::now();
            if now >= until {
                break;
            }
            state = self.wait(state, until - now);
            let broker = state.brokers.get_mut(name).filter(|broker| broker.up)?;
            // As in Apache's broker, an offset reset does not end a long poll.
            if broker.has_more(request) || Instant::now() >= until {
                answer = broker.pull(request);
            }
        }
        Some(answer)
    }

    fn wait<'a>(&self, state: MutexGuard<'a, State>, time: Duration) -> MutexGuard<'a, State> {
        self.changed.wait_timeout(state, time).unwrap().0
    }
}

pub(super) fn name_server(state: &State, request: &Frame) -> Frame {
    if request.code == 106 {
        let brokers: BTreeMap<&String, Value> = state
            .brokers
            .iter()
            .map(|(name, broker)| {
                (name, json!({"brokerName": name, "brokerAddrs": {"0": broker.address}}))
            })
            .collect();
        return Frame::answer(0).with_body(json!({"brokerAddrTable": brokers}).to_string());
    }
    let topic = &request.fields["topic"];
    let registered = state.brokers.iter().filter(|(name, b)| *name != PROXY && !b.is_unregistered);
    // Each broker also has a topic of its own name.
    let with_topic = registered.filter(|(name, b)| b.topics.contains_key(topic) || *name == topic);
    let (mut queues, mut brokers) = (Vec::new(), Vec::new());
    for (name, broker) in with_topic {
        let count = broker.topics.get(topic).map_or(1, Vec::len);
        let perm = 6 - 2 * u8::from(broker.is_read_only) - 4 * u8::from(broker.is_write_only);
        let address = &state.brokers.get(PROXY).unwrap_or(broker).address;
        queues.push(json!({"brokerName": name, "readQueueNums": count,
            "writeQueueNums": count, "perm": perm, "topicSysFlag": 0}));
        brokers.push(json!({"cluster": "c", "brokerName": name,
            "brokerAddrs": {"0": address}}));
    }
    if queues.is_empty() {
        return Frame::answer(17);
    }
    let route = json!({"queueDatas": queues, "brokerDatas": brokers, "filterServerTable": {},
        "orderTopicConf": state.ordered_topics.get(topic)});
    Frame::answer(0).with_body(route.to_string())
}

/// The name of the only topic with `cleanup.policy=COMPACTION`.
const COMPACTED: &str = "compacted";

fn topic_config(topic: &str) -> Frame {
    let policy = if topic == COMPACTED { "COMPACTION" } else { "DELETE" };
    Frame::answer(0).with_body(json!({"attributes": {"cleanup.policy": policy}}).to_string())
}

fn lacks_key(topic: &str, put: &Put) -> bool {
    topic == COMPACTED && put.property("KEYS").is_none_or(|keys| keys.trim().is_empty())
}

fn key(request: &Frame) -> Key {
    let queue = i32::try_from(request.number("queueId")).unwrap();
    (request.fields["consumerGroup"].clone(), request.fields["topic"].clone(), queue)
}

impl Broker {
    fn log(&mut self, topic: &str, queue: i32) -> Option<&mut Log> {
        self.topics.get_mut(topic)?.get_mut(usize::try_from(queue).ok()?)
    }

    /// Returns whether a held pull can complete, because its queue has changed.
    fn has_more(&mut self, request: &Frame) -> bool {
        let (_, topic, queue) = key(request);
        let asked = request.number("queueOffset");
        self.log(&topic, queue).is_none_or(|log| !(log.first..=asked).contains(&log.end()))
    }

    /// Returns the tag expression that filters a pull, or the response that rejects the pull.
    fn filter(&self, request: &Frame) -> Result<String, Frame> {
        let (group, topic, _) = key(request);
        let reject = |code, remark| Frame::answer(code).with_remark(remark);
        if self.disables_groups {
            return Err(reject(16, "subscription group no permission, g"));
        }
        if request.number("sysFlag") & 4 != 0 {
            return Ok(request.fields["subscription"].clone());
        }
        let table = self.subscriptions.get(&group);
        let table = table.ok_or_else(|| reject(24, "the consumer's group info not exist"))?;
        if self.forbids_reading {
            let remark = "the consumer group[g] is forbidden for topic[t]";
            return Err(reject(16, remark).with("forbiddenType", 5));
        }
        let registered = table.get(&topic).and_then(|data| data["subString"].as_str());
        registered
            .map(Into::into)
            .ok_or_else(|| reject(24, "the consumer's subscription not exist"))
    }

    fn pull(&mut self, request: &Frame) -> Frame {
        let response = match self.filter(request) {
            Ok(expression) => self.read(request, &expression),
            Err(rejection) => rejection,
        };
        self.pulled_bytes += response.body.len();
        response
    }

    fn read(&mut self, request: &Frame, expression: &str) -> Frame {
        let key = key(request);
        let reset = self.resets.remove(&key);
        if let Some(to) = reset {
            self.offsets.insert(key.clone(), to);
        }
        let bytes_max = self.transfer.bytes;
        let max = usize::try_from(request.number("maxMsgNums")).unwrap();
        let max = max.min(self.transfer.messages);
        let missing = if self.topics.contains_key(&key.1) { 29 } else { 17 };
        let Some(log) = self.log(&key.1, key.2) else { return Frame::answer(missing) };
        let asked = request.number("queueOffset");
        let tags = expression.split("||").map(str::trim).filter(|tag| *tag != "*");
        let tags: Vec<&str> = tags.collect();
        let answer = |code, next: i64, log: &Log| {
            Frame::answer(code)
                .with("nextBeginOffset", next)
                .with("minOffset", log.first)
                .with("maxOffset", log.end())
                .with("suggestWhichBrokerId", 0)
        };
        if let Some(to) = reset {
            return answer(21, to, log).with_remark("OFFSET_RESET");
        }
        if asked < log.first {
            return answer(21, log.first, log);
        }
        if asked > log.end() {
            return answer(21, log.end(), log);
        }
        let offsets = asked..asked + request.number("maxMsgNums").max(SCAN_MIN);
        let (bytes, next) = log.scan(&key.1, key.2, offsets, (max, bytes_max), &tags);
        match (bytes.is_empty(), next == asked) {
            (true, true) => answer(19, asked, log),
            (true, false) => answer(20, next, log),
            _ => answer(0, next, log).with_body(bytes),
        }
    }

    fn query_offset(&self, request: &Frame) -> Frame {
        // A real broker also responds with a reset that no pull has received yet.
        match self.resets.get(&key(request)).or(self.offsets.get(&key(request))) {
            Some(offset) => Frame::answer(0).with("offset", offset),
            None => Frame::answer(22),
        }
    }

    fn update_offset(&mut self, request: &Frame) -> Frame {
        // As in Apache's broker, commits are ignored until a pull has received a pending reset.
        if !self.resets.contains_key(&key(request)) {
            self.offsets.insert(key(request), request.number("commitOffset"));
        }
        Frame::answer(0)
    }

    fn offset_of(&mut self, request: &Frame) -> Frame {
        let queue = i32::try_from(request.number("queueId")).unwrap();
        // As in Apache's broker, a missing queue counts as empty.
        let Some(log) = self.log(&request.fields["topic"], queue) else {
            return Frame::answer(0).with("offset", 0);
        };
        let offset = match request.code {
            30 => log.end(),
            31 => log.first,
            _ => {
                let wanted = request.number("timestamp");
                let at =
                    |put: &Option<Put>| put.as_ref().is_some_and(|put| put.stored_ms >= wanted);
                let index = log.messages.iter().position(at).unwrap_or(log.messages.len());
                log.first + i64::try_from(index).unwrap()
            }
        };
        Frame::answer(0).with("offset", offset)
    }

    fn earliest_time(&mut self, request: &Frame) -> Frame {
        let queue = i32::try_from(request.number("queueId")).unwrap();
        let first = self.log(&request.fields["topic"], queue).and_then(|log| log.get(log.first));
        Frame::answer(0).with("timestamp", first.map_or(-1, |put| put.stored_ms))
    }

    fn create_topic(&mut self, request: &Frame) -> Frame {
        let queues = usize::try_from(request.number("readQueueNums")).unwrap();
        let logs = self.topics.entry(request.fields["topic"].clone()).or_default();
        logs.resize(queues, Log::default());
        Frame::answer(0)
    }

    fn heartbeat(&mut self, request: &Frame, connection: u64) -> Frame {
        let data = request.json();
        let id = data["clientID"].as_str().unwrap();
        for consumer in data["consumerDataSet"].as_array().unwrap() {
            let group = consumer["groupName"].as_str().unwrap();
            self.topics.entry(format!("%RETRY%{group}")).or_insert_with(|| vec![Log::default()]);
            let text = |value: &Value| value.as_str().unwrap().to_owned();
            let subscriptions = consumer["subscriptionDataSet"].as_array().unwrap();
            let old = self.subscriptions.remove(group).unwrap_or_default();
            let newest = |new: &Value| {
                let topic = text(&new["topic"]);
                let stays = |old: &&Value| old["subVersion"].as_i64() >= new["subVersion"].as_i64();
                let newest = old.get(&topic).filter(stays).unwrap_or(new).clone();
                (topic, newest)
            };
            let table: BTreeMap<String, Value> = subscriptions.iter().map(newest).collect();
            let changed = !table.keys().eq(old.keys());
            self.subscriptions.insert(group.to_owned(), table);
            let members = self.members.entry(group.to_owned()).or_default();
            if members.insert(connection, id.to_owned()).is_none() || changed {
                self.notify(group);
            }
        }
        Frame::answer(0)
    }

    fn unregister(&mut self, request: &Frame, connection: u64) -> Frame {
        let group = &request.fields["consumerGroup"];
        if let Some(members) = self.members.get_mut(group) {
            members.remove(&connection);
        }
        self.handle_leave(group);
        Frame::answer(0)
    }

    fn list_members(&self, request: &Frame) -> Frame {
        match self.members.get(&request.fields["consumerGroup"]) {
            Some(members) if !members.is_empty() => {
                let ids: Vec<&String> = members.values().collect();
                Frame::answer(0).with_body(json!({"consumerIdList": ids}).to_string())
            }
            _ => Frame::answer(1),
        }
    }

    fn list_groups(&self, request: &Frame) -> Frame {
        let of_topic = self.offsets.keys().filter(|key| key.1 == request.fields["topic"]);
        let groups: Vec<_> = of_topic.map(|(group, ..)| group).collect();
        Frame::answer(0).with_body(json!({"groupList": groups}).to_string())
    }

    fn list_subscriptions(&self, request: &Frame) -> Frame {
        let group = &request.fields["consumerGroup"];
        let Some(table) = self.subscriptions.get(group) else { return Frame::answer(206) };
        let members = self.members.get(group).into_iter().flatten();
        let describe = |(connection, id): (&u64, &String)| json!({"clientId": id, "clientAddr": format!("127.0.0.1:{connection}")});
        let members: Vec<Value> = members.map(describe).collect();
        let body = json!({"subscriptionTable": table, "connectionSet": members});
        Frame::answer(0).with_body(body.to_string())
    }

    fn lock(&mut self, request: &Frame, lease: Duration, name: &str) -> Frame {
        let (now, mut granted) = (Instant::now(), Vec::new());
        for (client, key, queue) in lock_requests(request) {
            if queue["brokerName"] != name {
                // Apache's broker also grants another broker's queue, which has no effect there.
                granted.push(queue);
                continue;
            }
            let held = self.locks.get(&key);
            if held.is_none_or(|(holder, since)| *holder == client || *since + lease <= now) {
                self.locks.insert(key, (client, now));
                granted.push(queue);
            }
        }
        Frame::answer(0).with_body(json!({"lockOKMQSet": granted}).to_string())
    }

    pub fn unlock(&mut self, request: &Frame, name: &str) -> Frame {
        if let Some(forwarded) = &mut self.forwarded_unlocks
            && request.json()["onlyThisBroker"] == false
        {
            forwarded.push(Frame::request(42).with_body(request.body.clone()));
            return Frame::answer(0);
        }
        for (client, key, queue) in lock_requests(request) {
            if queue["brokerName"] == name
                && self.locks.get(&key).is_some_and(|(holder, _)| *holder == client)
            {
                self.locks.remove(&key);
            }
        }
        Frame::answer(0)
    }

    fn send(&mut self, request: &Frame) -> Frame {
        let number = |name: &str| request.fields.get(name).and_then(|n| n.parse::<i32>().ok());
        if request.body.is_empty() {
            return Frame::answer(1); // Apache's broker throws a `NullPointerException`.
        }
        let mut topic = request.fields["b"].clone();
        if self.topics.get(&topic).is_some_and(Vec::is_empty) {
            return Frame::answer(1).with_remark("java.lang.ArithmeticException: / by zero");
        }
        let tries = number("j").unwrap_or(0);
        if let Some(group) = topic.strip_prefix("%RETRY%").map(str::to_owned)
            && number("l").is_some_and(|max| tries > max)
        {
            topic = format!("%DLQ%{group}");
            self.topics.entry(topic.clone()).or_insert_with(|| vec![Log::default()]);
        }
        let put = Put {
            body: request.body.clone(),
            flags: number("f").unwrap(),
            properties: request.fields["i"].clone(),
            reconsume_times: tries,
            stored_ms: request.number("g") + self.clock_ahead_ms,
            replica: 0,
        };
        if lacks_key(&topic, &put) {
            return Frame::answer(13).with_remark("Required message key is missing");
        }
        self.stored(&topic, number("e").unwrap().max(0), vec![put])
    }

    fn send_batch(&mut self, request: &Frame) -> Frame {
        if request.fields["b"].starts_with("%RETRY%") {
            return Frame::answer(13);
        }
        let (mut rest, mut puts) = (&request.body[..], Vec::new());
        while !rest.is_empty() {
            let word =
                |at: usize| u32::from_be_bytes(rest[at..at + 4].try_into().unwrap()) as usize;
            let (total, body) = (word(0), word(16));
            puts.push(Put {
                body: rest[20..20 + body].to_vec(),
                properties: String::from_utf8(rest[22 + body..total].to_vec()).unwrap(),
                reconsume_times: i32::try_from(request.number("j")).unwrap(),
                stored_ms: request.number("g") + self.clock_ahead_ms,
                ..Put::default()
            });
            rest = &rest[total..];
        }
        // As in Apache's broker, these are acknowledged, but never become readable.
        puts.retain(|put| !lacks_key(&request.fields["b"], put));
        let queue = i32::try_from(request.number("e")).unwrap();
        self.stored(&request.fields["b"], queue, puts)
    }

    fn stored(&mut self, topic: &str, queue: i32, puts: Vec<Put>) -> Frame {
        // Missing topics are not created, as with `autoCreateTopicEnable=false`.
        let missing = if self.topics.contains_key(topic) { 29 } else { 17 };
        let Some(log) = self.log(topic, queue) else { return Frame::answer(missing) };
        let first = log.end();
        puts.into_iter().for_each(|put| {
            log.put(put);
        });
        Frame::answer(self.send_code)
            .with("msgId", "ID")
            .with("queueId", queue)
            .with("queueOffset", first)
    }
}

fn lock_requests(request: &Frame) -> Vec<(String, Key, Value)> {
    let body = request.json();
    assert!(body["onlyThisBroker"].is_boolean());
    let text = |value: &Value| value.as_str().unwrap().to_owned();
    let (group, client) = (text(&body["consumerGroup"]), text(&body["clientId"]));
    let queues = body["mqSet"].as_array().unwrap().iter();
    queues
        .map(|queue| {
            let index = i32::try_from(queue["queueId"].as_i64().unwrap()).unwrap();
            (client.clone(), (group.clone(), text(&queue["topic"]), index), queue.clone())
        })
        .collect()
}
