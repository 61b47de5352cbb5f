//! Temporary credentials, on a cluster that accepts one security token at a time.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, mpsc};
use std::time::{Duration, Instant, SystemTime};

use keylane::{Consumer, Outcome, StartFrom, listen};
use keylane_rocketmq::{Access, Client, Credentials, RocketMqSource};
use keylane_testkit::wait::until;

use crate::broker::{Cluster, Put, What};
use crate::engine::STOP;
use crate::member::{cluster, config};

/// How long a client remembers a denial.
const DENIAL_CACHED: Duration = Duration::from_secs(30);

/// Issues a token that is due for renewal at once, or fails with a reason.
#[derive(Clone)]
struct Issuer(Arc<Mutex<Result<&'static str, &'static str>>>);

impl Issuer {
    fn new(first: Result<&'static str, &'static str>) -> Self {
        Self(Arc::new(Mutex::new(first)))
    }

    fn set(&self, next: Result<&'static str, &'static str>) {
        *self.0.lock().unwrap() = next;
    }

    fn access(&self) -> Access {
        let issuer = self.clone();
        Access::new().credentials(move || {
            let token = (*issuer.0.lock().unwrap())?;
            Ok(Credentials::new("key", "secret", SystemTime::now()).security_token(token))
        })
    }
}

fn accept_only(cluster: &Cluster, token: &'static str) {
    cluster.trap(move |_, _, fields| {
        let is_valid = fields.get("SecurityToken").is_some_and(|sent| sent == token);
        (!is_valid).then_some(What::Refuse(16))
    });
}

fn start(cluster: &Cluster, access: Access) -> Consumer {
    let source = RocketMqSource::new(config(cluster).access(access)).unwrap();
    let builder = Consumer::builder(source).shards(2).start_from(StartFrom::Earliest);
    builder.start(listen::each(|_, _| Ok(Outcome::Done))).unwrap()
}

fn put(cluster: &Cluster) {
    cluster.put("a", "t", 0, Put::new("m").with("KEYS", "k"));
}

#[test]
fn a_member_outlives_its_credentials_and_a_failure_to_renew_them() {
    let cluster = cluster(1);
    let issuer = Issuer::new(Ok("first"));
    accept_only(&cluster, "first");
    let consumer = start(&cluster, issuer.access());
    put(&cluster);
    until("the first message", || consumer.metrics().succeeded == 1);

    issuer.set(Err("the vault is sealed"));
    let lists = |text| consumer.health().to_string().contains(text);
    until("health warns in advance", || lists("cannot be renewed (the vault is sealed)"));
    let expired_at = Instant::now();
    accept_only(&cluster, "second");
    put(&cluster);
    until("health names the denial and its cause", || lists("(the vault is sealed): "));

    issuer.set(Ok("second"));
    put(&cluster);
    until("it has recovered", || consumer.metrics().succeeded == 3 && consumer.health().is_well());
    assert!(expired_at.elapsed() < DENIAL_CACHED, "the old token's denials were reused");
    assert!(consumer.stop_gracefully(STOP).unwrap().all_committed());
}

#[test]
fn credentials_that_are_replaced_early_are_renewed_after_a_denial() {
    let cluster = cluster(1);
    let token = Arc::new(Mutex::new("first"));
    let issued = Arc::clone(&token);
    let access = Access::new().credentials(move || {
        let expires_at = SystemTime::now() + Duration::from_secs(3_600);
        Ok(Credentials::new("key", "secret", expires_at).security_token(*issued.lock().unwrap()))
    });
    accept_only(&cluster, "first");
    let consumer = start(&cluster, access);
    put(&cluster);
    until("the first message", || consumer.metrics().succeeded == 1);

    // The broker learns of the new token before the issuer does.
    accept_only(&cluster, "second");
    until("a denial", || consumer.health().to_string().contains("access denied"));
    *token.lock().unwrap() = "second";
    put(&cluster);
    until("it has recovered", || consumer.metrics().succeeded == 2 && consumer.health().is_well());
    assert!(consumer.stop_gracefully(STOP).unwrap().all_committed());
}

#[test]
fn a_member_waits_for_its_first_credentials_and_sends_nothing_unsigned() {
    let cluster = cluster(1);
    let issuer = Issuer::new(Err("no role yet"));
    let consumer = start(&cluster, issuer.access());
    put(&cluster);
    until("the cause", || consumer.health().to_string().contains("no credentials: no role yet"));
    assert_eq!(cluster.state().seen.len(), 0);
    issuer.set(Ok("first"));
    until("the message", || consumer.metrics().succeeded == 1);
    consumer.stop_gracefully(STOP).unwrap();
}

#[test]
fn clients_share_one_call_and_the_thread_ends_with_the_last_of_them() {
    let cluster = cluster(1);
    let calls = Arc::new(AtomicU64::new(0));
    let counted = Arc::clone(&calls);
    let access = Access::new().credentials(move || {
        counted.fetch_add(1, Ordering::Relaxed);
        Ok(Credentials::new("key", "secret", SystemTime::now() + Duration::from_secs(3_600)))
    });
    for _ in 0..3 {
        Client::with_access([&cluster.name_server], access.clone()).unwrap().route("t").unwrap();
    }
    assert_eq!(calls.load(Ordering::Relaxed), 1);
    drop(access);
    until("the function is dropped", || Arc::strong_count(&calls) == 1);
}

#[test]
fn a_renewal_that_hangs_delays_no_request() {
    let cluster = cluster(1);
    let (permit, permits) = mpsc::channel();
    let permits = Mutex::new(permits);
    let calls = Arc::new(AtomicU64::new(0));
    let counted = Arc::clone(&calls);
    let access = Access::new().credentials(move || {
        counted.fetch_add(1, Ordering::Relaxed);
        permits.lock().unwrap().recv()?;
        Ok(Credentials::new("key", "secret", SystemTime::now()))
    });
    permit.send(()).unwrap();
    let client = Client::with_access([&cluster.name_server], access).unwrap();
    until("the second call", || calls.load(Ordering::Relaxed) == 2);
    assert_eq!(client.route("t").unwrap().readable().len(), 1);
}
