use super::*;
use crate::{DeadLetter, EndOffset, Fetch, Offset};

/// Two queues per topic. A publish fails once `capacity` messages are stored, and for the
/// payload "huge".
#[derive(Default)]
struct Broker {
    stored: HashMap<QueueId, Vec<Message>>,
    published: Vec<Message>,
    capacity: Option<usize>,
    /// The groups of every topic.
    groups: Vec<&'static str>,
    listing_error: Option<SourceError>,
}

impl TopicClient for Broker {
    fn queues(&mut self, topic: &str) -> Result<Vec<(QueueId, Range<Position>)>, SourceError> {
        let end =
            |queue| Position::new(self.stored.get(&queue).map_or(0, Vec::len) as u64).unwrap();
        let queues = (0..2).map(|index| QueueId::new(topic, index));
        Ok(queues.map(|queue| (queue, Position::ZERO..end(queue))).collect())
    }

    fn read(&mut self, queue: QueueId, from: Position) -> Result<Fetch, SourceError> {
        let message = self.stored[&queue][usize::try_from(from.get()).unwrap()].clone();
        let position = message.offset().next();
        Ok(Fetch { queue, messages: vec![message], position, end: EndOffset::Unknown })
    }

    fn reading_groups(&mut self, _: &str) -> Result<Vec<String>, SourceError> {
        let groups = self.groups.iter().map(|group| (*group).to_owned()).collect();
        self.listing_error.clone().map_or(Ok(groups), Err)
    }

    fn publish(&mut self, _: &str, messages: &[Message]) -> Result<(), SourceError> {
        for message in messages {
            if self.capacity == Some(self.published.len()) {
                return Err(SourceError::retryable("unavailable"));
            }
            if message.payload() == Some(b"huge") {
                return Err(SourceError::fatal("too large"));
            }
            self.published.push(message.clone());
        }
        Ok(())
    }
}

impl Broker {
    fn dead_letter(&mut self, index: u32, message: &Message, time_ms: i64) {
        let added = [
            (DeadLetter::ORIGIN_TOPIC, message.queue().topic().to_owned()),
            (DeadLetter::ORIGIN_PARTITION, message.queue().index().to_string()),
            (DeadLetter::ORIGIN_OFFSET, message.offset().to_string()),
            (DeadLetter::REASON, format!("failed at {time_ms}")),
            (DeadLetter::GIVEN_UP_AT, time_ms.to_string()),
        ];
        let added = added.iter().map(|(name, value)| (name.as_bytes(), Some(value.as_bytes())));
        let headers = message.headers().iter().chain(added);
        let headers = headers.map(|(name, value)| (name.to_vec(), value.map(<[u8]>::to_vec)));
        let queue = QueueId::new("dead", index);
        let stored = self.stored.entry(queue).or_default();
        let letter = Message::new(queue, Offset::new(stored.len() as u64).unwrap())
            .with_key(message.key().unwrap().to_vec())
            .with_payload(message.payload().unwrap().to_vec());
        stored.push(letter.with_headers(headers.collect()));
    }

    fn list(&mut self) -> Vec<Letter> {
        Query::new("dead").list(self).unwrap()
    }
}

fn order(offset: u64, key: &'static str, payload: &'static str) -> Message {
    let message = Message::new(QueueId::new("orders", 1), Offset::new(offset).unwrap());
    message.with_key(key).with_payload(payload)
}

fn payloads(letters: &[Letter]) -> Vec<&str> {
    letters
        .iter()
        .map(|letter| str::from_utf8(letter.message().payload().unwrap()).unwrap())
        .collect()
}

#[test]
fn the_original_order_survives_several_queues_and_skewed_clocks() {
    let mut broker = Broker::default();
    broker.dead_letter(1, &order(0, "a", "first"), 50);
    broker.dead_letter(0, &order(1, "a", "second"), 40);
    broker.dead_letter(1, &order(2, "a", "third"), 30);
    assert_eq!(payloads(&broker.list()), ["first", "second", "third"]);
}

#[test]
fn a_message_that_fails_again_keeps_its_place_and_shows_the_latest_reason() {
    let mut broker = Broker::default();
    broker.dead_letter(0, &order(0, "a", "first"), 1);
    broker.dead_letter(0, &order(1, "a", "second"), 2);
    // As after a retry topic: the headers of the first failure are still there.
    let headers = broker.list()[0].message().headers().clone();
    broker.dead_letter(0, &order(2, "a", "first").with_headers(headers), 3);
    let letters = broker.list();
    assert_eq!(payloads(&letters), ["first", "second"]);
    assert_eq!(letters[0].reason(), Some("failed at 3"));
    assert_eq!(letters[0].restored().headers().len(), 3);
}

#[test]
fn different_messages_with_the_same_origin_are_both_listed() {
    let mut broker = Broker::default();
    broker.dead_letter(0, &order(0, "a", "old topic"), 1);
    broker.dead_letter(0, &order(0, "a", "new topic"), 2);
    assert_eq!(payloads(&broker.list()), ["old topic", "new topic"]);
}

#[test]
fn keys_times_and_the_memory_limit_apply() {
    let mut broker = Broker::default();
    for (n, (key, payload)) in (0..).zip([("a", "0"), ("a", "1"), ("b", "2"), ("a", "3")]) {
        broker.dead_letter(0, &order(n, key, payload), n as i64);
    }
    let query = Query::new("dead").bytes_max(4_000);
    assert!(query.list(&mut broker).unwrap_err().to_string().contains("select by key"));
    let letters = query.key("a").since_ms(1).until_ms(3).list(&mut broker).unwrap();
    assert_eq!(payloads(&letters), ["1"]);
}

#[test]
fn a_left_out_payload_is_fetched_or_blocks_its_key() {
    let mut broker = Broker::default();
    broker.stored.insert(QueueId::new("orders", 1), vec![order(0, "a", "large")]);
    for (offset, key) in [(0, "a"), (1, "b")] {
        let headers = [(DeadLetter::PAYLOAD_LEFT_OUT, Some("5"))].into_iter().collect();
        broker.dead_letter(0, &order(offset, key, "").with_headers(headers), 1);
    }
    broker.dead_letter(0, &order(2, "b", "later"), 1);
    let letters = broker.list();
    assert!(Redrive::plan(&mut broker, letters.clone(), Some("dead")).is_err());
    let plan = Redrive::plan(&mut broker, letters, None).unwrap();
    assert_eq!(payloads(plan.letters()), ["large"]);
    let reasons: Vec<_> = plan.rejected().iter().map(|(_, why)| *why).collect();
    assert_eq!(reasons, [Rejection::PayloadGone, Rejection::KeyBlocked]);
}

#[test]
fn an_interrupted_redrive_confirms_only_what_is_stored() {
    let mut broker = Broker { capacity: Some(700), ..Broker::default() };
    (0..1_200).for_each(|n| broker.dead_letter(0, &order(n, "a", "x"), 1));
    let mut sent = HashSet::new();
    for succeeds in [false, true] {
        let mut letters = broker.list();
        letters.retain(|letter| !sent.contains(&letter.id()));
        let plan = Redrive::plan(&mut broker, letters, None).unwrap();
        let result = plan.send(&mut broker, |stored| {
            sent.extend(stored.iter().map(Letter::id));
            Ok(())
        });
        assert_eq!(result.is_ok(), succeeds);
        broker.capacity = None;
    }
    let offsets = broker.published.iter().map(|message| message.offset().get());
    assert!(offsets.eq((0..700).chain(500..1_200)));
}

#[test]
fn a_refused_letter_holds_back_its_key_and_no_other() {
    let mut broker = Broker::default();
    let first = [("a", "a1"), ("b", "huge"), ("b", "b2"), ("a", "a2")];
    let all = first.into_iter().chain([("c", "c"); 600]).chain([("b", "b3"), ("a", "a3")]);
    (0..).zip(all).for_each(|(n, (key, text))| broker.dead_letter(0, &order(n, key, text), 1));
    let letters = broker.list();
    let plan = Redrive::plan(&mut broker, letters, None).unwrap();
    let mut confirmed = Vec::new();
    let refused = plan.send_accepted(&mut broker, |stored| {
        confirmed.extend_from_slice(stored);
        Ok(())
    });
    let (letters, errors): (Vec<_>, Vec<_>) = refused.unwrap().into_iter().unzip();
    assert_eq!(payloads(&letters), ["huge", "b2", "b3"]);
    assert_eq!(errors[0].to_string(), "too large");
    assert_eq!(payloads(&confirmed), [&["a1", "a2"][..], &["c"; 600], &["a3"]].concat());
    // The refused batch had stored its first letter.
    let offsets = broker.published.iter().map(|message| message.offset().get());
    assert!(offsets.eq([0, 0].into_iter().chain(3..604).chain([605])));
    let error = plan.send(&mut broker, |_| Ok(())).unwrap_err().to_string();
    assert!(error.contains("3 of 606") && error.ends_with("key \"b\": too large"), "{error}");
}

fn labelled(message: Message, routing_key: &[u8], tenant: &'static str) -> Message {
    let reason = crate::DeadLetterReason::Listener("".into());
    let mut letter = DeadLetter::new(message.clone(), 1, reason);
    (letter.routing_key, letter.tenant) = (Some(routing_key.to_vec().into()), Some(tenant.into()));
    message.with_headers(letter.label_headers().map(|(name, value)| (name, Some(value))).collect())
}

#[test]
fn routing_keys_tenants_reasons_and_origins_select() {
    let (mut broker, long) = (Broker::default(), vec![0xff; 5_000]);
    broker.dead_letter(0, &labelled(order(0, "a", "0"), b"r", "acme"), 10);
    broker.dead_letter(0, &labelled(order(1, "b", "1"), b"r", "acme"), 11);
    broker.dead_letter(0, &labelled(order(2, "r", "2"), &long, "globex"), 20);
    broker.dead_letter(0, &order(3, "r", "3"), 21);
    let all = || Query::new("dead");
    for (query, expected) in [
        (all().routing_key("r"), &["0", "1", "3"][..]),
        (all().key("r"), &["2", "3"]),
        (all().key("a").routing_key(long), &["0", "2"]),
        (all().tenant("acme"), &["0", "1"]),
        (all().tenant("acme").tenant("globex").reason("at 2"), &["2"]),
        (all().origin_offsets(0..=0).origin_offsets(2..=9), &["0", "2", "3"]),
        (all().origin_partition(1).origin_offsets(1..=1), &["1"]),
        (all().origin_partition(0), &[]),
    ] {
        assert_eq!(payloads(&query.list(&mut broker).unwrap()), expected, "{query:?}");
    }
    assert_eq!(broker.list()[0].restored().headers().len(), 3, "only the origin remains");
}

#[test]
fn a_letter_that_cannot_be_sent_holds_back_its_routing_key() {
    let mut broker = Broker::default();
    broker.dead_letter(0, &labelled(order(0, "a", "huge"), b"r", "t"), 1);
    broker.dead_letter(0, &labelled(order(1, "b", "later"), b"r", "t"), 1);
    broker.dead_letter(0, &labelled(order(2, "a", "other"), b"s", "t"), 1);
    let letters = broker.list();
    let plan = Redrive::plan(&mut broker, letters, None).unwrap();
    let refused = plan.send_accepted(&mut broker, |_| Ok(())).unwrap();
    let refused: Vec<_> = refused.into_iter().map(|(letter, _)| letter).collect();
    assert_eq!(payloads(&refused), ["huge", "later"]);
}

/// Plans the redrive of a message of `orders` from this dead-letter topic.
fn plan_from(broker: &mut Broker, dead: &str, to: Option<&str>) -> Result<(), SourceError> {
    let headers = [(DeadLetter::ORIGIN_TOPIC, Some("orders"))].into_iter().collect();
    let letters =
        vec![Letter::new(Message::new(QueueId::new(dead, 0), Offset::ZERO).with_headers(headers))];
    assert_eq!(
        Redrive::plan_for_all_groups(broker, letters.clone(), to).unwrap().letters().len(),
        1
    );
    Redrive::plan(broker, letters, to).map(drop)
}

#[test]
fn a_destination_may_have_only_the_group_whose_messages_failed() {
    for (groups, dead, to, named) in [
        (&[][..], "dead", None, None),
        (&["billing", "billing"], "dead", None, None),
        (&["shipping", "billing"], "dead", None, Some(r#"("billing", "shipping")"#)),
        (&["shipping", "billing"], "dead", Some("other"), Some(r#"("billing", "shipping")"#)),
        (&["billing"], "%DLQ%billing", None, None),
        (&["shipping", "billing"], "%DLQ%billing", None, Some(r#"("shipping")"#)),
        (&["shipping"], "%DLQ%billing", Some("orders"), Some(r#"("shipping")"#)),
        (&["repair"], "%DLQ%billing", Some("other"), None),
    ] {
        let mut broker = Broker { groups: groups.into(), ..Broker::default() };
        let error = plan_from(&mut broker, dead, to).err().map(|error| error.to_string());
        assert_eq!(error.is_some(), named.is_some(), "{groups:?} {dead} {to:?}: {error:?}");
        if let Some((error, named)) = error.zip(named) {
            assert!([named, "--to", "--all-groups"].iter().all(|it| error.contains(it)), "{error}");
        }
    }
}

#[test]
fn a_login_that_may_not_list_groups_can_redrive_only_to_another_topic() {
    let mut broker =
        Broker { listing_error: Some(SourceError::fatal("denied")), ..Broker::default() };
    let error = plan_from(&mut broker, "dead", None).unwrap_err();
    assert!(error.is_fatal() && error.to_string().contains("denied. Use --to"), "{error}");
    plan_from(&mut broker, "dead", Some("other")).unwrap();
    broker.listing_error = Some(SourceError::retryable("timeout"));
    assert!(plan_from(&mut broker, "dead", Some("other")).unwrap_err().is_retryable());
}
