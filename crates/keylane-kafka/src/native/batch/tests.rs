//! CI also runs this under valgrind, which reports a message that is destroyed twice.

use std::ffi::{c_char, c_void};
use std::mem::{ManuallyDrop, MaybeUninit};
use std::time::{Duration, Instant};

use rdkafka::ClientConfig;
use rdkafka::producer::{BaseProducer, Producer};
use rdkafka::types::RDKafkaRespErr;

use super::*;
use crate::native::{Client, Handle, list_at, take_error};
use crate::{KafkaProducer, Record};

const MESSAGES: i64 = 100;
const SEEK_AT: i64 = 50;
const TIMEOUT: Duration = Duration::from_secs(120);

/// Runs inside the batched read, for each message. The seek outdates what the read has collected.
unsafe extern "C" fn on_consume(
    client: *mut sys::rd_kafka_t,
    message: *mut sys::rd_kafka_message_t,
    _: *mut c_void,
) -> RDKafkaRespErr {
    // SAFETY: librdkafka passes a live message.
    if unsafe { (*message).offset } == SEEK_AT {
        let list = list_at(&[(QueueId::new("t", 0), MESSAGES)]).unwrap();
        // SAFETY: client and list are alive, and the read holds no lock here.
        take_error(unsafe { sys::rd_kafka_seek_partitions(client, list.ptr(), -1) }).unwrap();
    }
    RDKafkaRespErr::RD_KAFKA_RESP_ERR_NO_ERROR
}

unsafe extern "C" fn on_new(
    client: *mut sys::rd_kafka_t,
    _: *const sys::rd_kafka_conf_t,
    opaque: *mut c_void,
    _: *mut c_char,
    _: usize,
) -> RDKafkaRespErr {
    let name = c"seek".as_ptr();
    // SAFETY: the client is being created, which is when interceptors may be added.
    unsafe { sys::rd_kafka_interceptor_add_on_consume(client, name, Some(on_consume), opaque) }
}

fn client_that_seeks_while_reading(servers: &str) -> Client {
    let mut config = ClientConfig::new();
    config.set("bootstrap.servers", servers).set("group.id", "g").set("log.queue", "true");
    let config = ManuallyDrop::new(config.create_native_config().unwrap());
    let (config, name) = (config.ptr(), c"seek".as_ptr());
    // SAFETY: the configuration is alive.
    unsafe {
        sys::rd_kafka_conf_interceptor_add_on_new(config, name, Some(on_new), ptr::null_mut())
    };
    let kind = sys::rd_kafka_type_t::RD_KAFKA_CONSUMER;
    // SAFETY: takes ownership of the configuration; no error text is requested.
    let raw = unsafe { sys::rd_kafka_new(kind, config, ptr::null_mut(), 0) };
    let handle = Handle { raw: NonNull::new(raw).unwrap(), signal: Arc::default() };
    Client::with_queues(Arc::new(handle), None).unwrap()
}

/// Returns the client that owns a mock broker with the topic `t`, and the broker's address.
fn mock_broker() -> (BaseProducer, String) {
    let owner: BaseProducer =
        ClientConfig::new().set("test.mock.num.brokers", "1").create().unwrap();
    let servers = {
        let cluster = owner.client().mock_cluster().unwrap();
        cluster.create_topic("t", 1, 1).unwrap();
        cluster.bootstrap_servers()
    };
    (owner, servers)
}

#[test]
fn messages_that_librdkafka_has_destroyed_itself_are_not_destroyed_again() {
    let (_broker, servers) = mock_broker();
    let producer = KafkaProducer::builder(&servers).build().unwrap();
    let sent = producer.send_all(|bulk| {
        for _ in 0..MESSAGES {
            bulk.push(Record::to("t").payload(b"small"))?;
        }
        Ok(())
    });
    sent.unwrap();

    let client = client_that_seeks_while_reading(&servers);
    let queue = QueueId::new("t", 0);
    Queue::of_partition(&client.handle, queue).unwrap().forward_to(Some(&client.messages));
    client.assign(&[(queue, 0)]).unwrap();
    let mut reader = client.reader(false).unwrap();
    let (start, fetched) = (Instant::now(), reader.queue.raw.as_ptr());
    // SAFETY: the queue is alive.
    while unsafe { sys::rd_kafka_queue_length(fetched) } < usize::try_from(MESSAGES).unwrap() {
        assert!(start.elapsed() < TIMEOUT, "the messages were not fetched");
        std::thread::sleep(Duration::from_millis(10));
    }

    reader.batch.spare_capacity_mut().fill_with(|| MaybeUninit::new(None));
    let mut runs = Vec::new();
    reader.read(READ_MAX, &mut runs);
    assert!(runs.is_empty(), "{runs:?}");
    // SAFETY: written above or by librdkafka: a pointer or NULL, which is not dereferenced.
    let is_set = |slot: &&MaybeUninit<Option<Raw>>| unsafe { slot.assume_init_ref() }.is_some();
    let dangling = reader.batch.spare_capacity_mut().iter().filter(is_set).count();
    assert_eq!(i64::try_from(dangling), Ok(SEEK_AT + 1));
}

#[test]
fn messages_outlive_the_client_that_read_them() {
    let (_broker, servers) = mock_broker();
    let producer = KafkaProducer::builder(&servers).build().unwrap();
    let headers = [("name", Some("value")), ("name", None), ("größe", Some(""))];
    let headers: Headers = headers.into_iter().collect();
    let payloads = [vec![1; 5], vec![2; SEPARATE_FROM]];
    let sent = producer.send_all(|bulk| {
        for payload in &payloads {
            bulk.push(Record::to("t").key(b"key").payload(payload).headers(&headers))?;
        }
        Ok(())
    });
    sent.unwrap();

    let client = client_that_seeks_while_reading(&servers);
    crate::native::topics::request(&client.handle, &["t".to_owned()], TIMEOUT).unwrap();
    let queue = QueueId::new("t", 0);
    Queue::of_partition(&client.handle, queue).unwrap().forward_to(Some(&client.messages));
    client.assign(&[(queue, 0)]).unwrap();
    let (mut reader, mut runs, start) = (client.reader(true).unwrap(), Vec::new(), Instant::now());
    while runs.iter().map(|run: &Run| run.messages.len()).sum::<usize>() < payloads.len() {
        assert!(start.elapsed() < TIMEOUT, "the messages were not fetched");
        std::thread::sleep(Duration::from_millis(10));
        reader.read(READ_MAX, &mut runs);
    }
    drop((reader, client));

    for (message, payload) in runs.iter().flat_map(|run| &run.messages).zip(&payloads) {
        assert_eq!((message.key(), message.payload()), (Some(&b"key"[..]), Some(&payload[..])));
        assert_eq!(message.headers(), &headers);
    }
}
