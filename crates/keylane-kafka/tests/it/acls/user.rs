//! A user of the broker with an authorizer, who has only the ACLs that a test grants.

use std::fs::{self, File};
use std::net::TcpStream;
use std::path::Path;

use keylane_harness::frames::{read_frame, write_frame};
use keylane_kafka::{
    ClientProperties, KafkaProducer, KafkaProducerBuilder, KafkaSource, KafkaSourceBuilder,
};

use crate::engine::until;
use crate::real_broker::Broker;

/// The values are those of Kafka's protocol.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(super) enum Resource {
    Topic = 2,
    Group = 3,
    TransactionalId = 5,
}

#[derive(Debug, Clone, Copy)]
pub(super) enum Operation {
    Read = 3,
    Write = 4,
    Create = 5,
    Describe = 8,
    DescribeConfigs = 10,
}

const CREATE_ACLS: u8 = 30;
const DESCRIBE_ACLS: u8 = 29;
const DELETE_ACLS: u8 = 31;
const LITERAL: u8 = 3;
const PREFIXED: u8 = 4;
/// The length of an array with one element.
const ONE: [u8; 4] = 1_i32.to_be_bytes();

pub(super) struct User {
    /// Unrestricted access, and a topic of two partitions.
    pub(super) broker: Broker,
    pub(super) topic: String,
    pub(super) group: String,
    /// A second topic, for dead letters or outputs.
    pub(super) sink: String,
    pub(super) properties: ClientProperties,
    principal: String,
}

/// A user name that no other test of this run has, in any process.
fn claim_name() -> String {
    let run = std::env::var("NEXTEST_RUN_ID").unwrap_or_else(|_| std::process::id().to_string());
    let claimed = Path::new(env!("CARGO_TARGET_TMPDIR")).join("acl-users").join(run);
    fs::create_dir_all(&claimed).unwrap();
    let mut names = (0..1_000).map(|number| format!("user{number}"));
    names.find(|name| File::create_new(claimed.join(name)).is_ok()).unwrap()
}

impl User {
    pub(super) fn new() -> Self {
        let servers = keylane_harness::required("KEYLANE_KAFKA_RESTRICTED");
        let broker = Broker::with_topic("acls", 2, &[]);
        let name = claim_name();
        let properties = format!(
            "bootstrap.servers={servers}\nsecurity.protocol=sasl_plaintext\nsasl.mechanism=PLAIN\n\
             sasl.username={name}\nsasl.password=keylane"
        );
        let user = Self {
            topic: broker.topic.clone(),
            group: format!("group-{}", broker.topic),
            sink: format!("sink-{}", broker.topic),
            properties: ClientProperties::parse(&properties).unwrap(),
            principal: format!("User:{name}"),
            broker,
        };
        // Delete the ACLs of an earlier run, for any resource, name, pattern, host, operation and
        // permission.
        let filter = [&ONE[..], &[1, 0xff, 0xff, 1], &string(&user.principal), &[0xff, 0xff, 1, 1]];
        user.request(DELETE_ACLS, &filter.concat());
        user.broker.create(&user.sink, 1, &[]);
        user
    }

    /// Returns once the broker applies the ACL.
    pub(super) fn allow(&self, operation: Operation, resource: Resource, name: &str) {
        self.allow_pattern(operation, resource, name, LITERAL);
    }

    pub(super) fn allow_prefix(&self, operation: Operation, resource: Resource, prefix: &str) {
        self.allow_pattern(operation, resource, prefix, PREFIXED);
    }

    fn allow_pattern(&self, operation: Operation, resource: Resource, name: &str, pattern: u8) {
        let allow = 3;
        let resource = [&[resource as u8][..], &string(name), &[pattern]].concat();
        let entry = [string(&self.principal), string("*"), vec![operation as u8, allow]].concat();
        let acl = [resource, entry].concat();
        self.request(CREATE_ACLS, &[&ONE[..], &acl].concat());
        until("the ACL is listed", || {
            let listing = self.request(DESCRIBE_ACLS, &acl);
            let is_listed = listing.windows(name.len()).any(|window| window == name.as_bytes());
            is_listed.then_some(()).ok_or_else(|| format!("{listing:?}"))
        });
    }

    /// Grants the ACLs that the manual lists for consuming.
    pub(super) fn allow_consuming(&self) {
        self.allow(Operation::Read, Resource::Topic, &self.topic);
        self.allow(Operation::Read, Resource::Group, &self.group);
    }

    pub(super) fn source(&self) -> KafkaSourceBuilder {
        KafkaSource::builder("", &self.group).properties(&self.properties)
    }

    pub(super) fn producer(&self) -> KafkaProducerBuilder {
        KafkaProducer::builder("").properties(&self.properties)
    }

    /// Sends version 1 of a request. rdkafka's admin client has none for ACLs.
    fn request(&self, key: u8, body: &[u8]) -> Vec<u8> {
        let stream = TcpStream::connect(&self.broker.servers).unwrap();
        let header = [0, key, 0, 1, 0, 0, 0, 0, 0xff, 0xff];
        write_frame(&stream, &[&header, body].concat()).unwrap();
        read_frame(&stream).unwrap()
    }
}

fn string(text: &str) -> Vec<u8> {
    [&i16::try_from(text.len()).unwrap().to_be_bytes(), text.as_bytes()].concat()
}
