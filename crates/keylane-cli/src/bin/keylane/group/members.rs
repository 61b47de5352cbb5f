//! Finds a group's members and the owner of a partition.

use std::collections::{BTreeSet, HashSet};
use std::env;
use std::path::PathBuf;
use std::time::Duration;

use clap::Args;
use keylane_cli::{Failure, Result};
use serde_json::Value;

use super::address::{Address, Name};
use super::broker::{Broker, BrokerFlags};
use super::cell::items;
use super::client::{Client, Refusal, Relay};
use super::shared::Shared;
use crate::output::note;
use crate::value;

/// The most requests at a time.
const THREADS: usize = 64;

#[derive(Debug, Args)]
#[command(next_help_heading = "Group")]
pub(super) struct GroupFlags {
    /// The members' admin addresses, repeated or separated by commas; a name stands for all its
    /// addresses [default: $KEYLANE_ADMIN]
    #[arg(long, value_name = "HOST:PORT", value_delimiter = ',', value_parser = Name::parse)]
    admin: Vec<Name>,
    /// A file with the admin token [default: the token in $KEYLANE_ADMIN_TOKEN]
    #[arg(long, value_name = "FILE")]
    token_file: Option<PathBuf>,
    /// How long to wait for each response
    #[arg(long, value_name = "DURATION", default_value = "15s", value_parser = value::handler_time)]
    timeout: Duration,
    /// The group's state topic, in place of --admin; it needs --group and the broker
    #[arg(long, value_name = "TOPIC", conflicts_with = "admin")]
    state_topic: Option<String>,
    #[command(flatten)]
    broker: BrokerFlags,
}

/// The members that responded, and those that did not. Only through the broker can there be none.
pub(super) struct Group {
    pub(super) client: Client,
    pub(super) members: Vec<Member>,
    /// Addresses or names, each with its error.
    pub(super) missing: Vec<(String, String)>,
    /// `None` unless all members have the same state topic.
    pub(super) shared: Option<Shared>,
    /// `None` if the members were named.
    pub(super) broker: Option<Broker>,
}

pub(super) struct Member {
    pub(super) address: Address,
    /// Its response to `GET /status`.
    pub(super) status: Value,
}

impl GroupFlags {
    pub(super) fn connect(&self) -> Result<Group> {
        match (self.broker.read()?, &self.state_topic) {
            (None, None) => self.ask_members().map(Group::with_other_members),
            (Some(broker), Some(topic)) => self.read_topic(broker, topic),
            _ => Err(Failure::Usage(
                "--state-topic goes together with --group and the broker; without one, use --admin"
                    .to_owned(),
            )),
        }
    }

    fn read_topic(&self, broker: Broker, topic: &str) -> Result<Group> {
        let (operator, mut members) = (broker.read_state(topic, self.timeout)?, Vec::new());
        let shared = Shared::new(operator.overview(), Address::Topic(topic.into()), &mut members);
        let client = Client::new(None, self.timeout).with_relay(Relay::Topic(operator));
        Ok(Group {
            client,
            members,
            missing: Vec::new(),
            shared: Some(shared),
            broker: Some(broker),
        })
    }

    /// Requests every member's status, and reports those that do not respond on standard error.
    fn ask_members(&self) -> Result<Group> {
        let client = Client::new(self.token()?, self.timeout);
        let (mut addresses, mut missing) = (BTreeSet::new(), Vec::new());
        for name in self.names()? {
            match name.resolve() {
                Ok(found) => addresses.extend(found),
                Err(error) => missing.push((name.to_string(), error.to_string())),
            }
        }
        let addresses = Vec::from_iter(addresses);
        let statuses = in_parallel(&addresses, |address| {
            let status = client.get(address, "status", &[])?;
            status["member"]["id"].is_string().then_some(status).ok_or_else(Refusal::unexpected)
        });
        let (mut members, mut ids) = (Vec::new(), HashSet::new());
        for (address, status) in addresses.into_iter().zip(statuses) {
            match status {
                Ok(status) if ids.insert(status["member"]["id"].to_string()) => {
                    members.push(Member { address, status });
                }
                Ok(_) => {}
                Err(refusal) => missing.push((address.to_string(), refusal.to_string())),
            }
        }
        missing.iter().for_each(|(name, error)| note(&format!("no status from {name}: {error}")));
        match members.is_empty() {
            true => Err(Failure::Other("no member responded".to_owned())),
            false => Ok(Group { client, members, missing, shared: None, broker: None }),
        }
    }

    fn names(&self) -> Result<Vec<Name>> {
        if !self.admin.is_empty() {
            return Ok(self.admin.clone());
        }
        let Some(text) = env::var("KEYLANE_ADMIN").ok().filter(|text| !text.is_empty()) else {
            return Err(Failure::Usage(
                "name the members with --admin or KEYLANE_ADMIN, or use --state-topic".into(),
            ));
        };
        let invalid = |error| Failure::Usage(format!("KEYLANE_ADMIN={text}: {error}"));
        text.split(',').map(|name| Name::parse(name).map_err(invalid)).collect()
    }

    fn token(&self) -> Result<Option<String>> {
        let token = match &self.token_file {
            None => env::var("KEYLANE_ADMIN_TOKEN").unwrap_or_default(),
            Some(path) => std::fs::read_to_string(path).map_err(|error| {
                Failure::other(format!("--token-file {}", path.display()), error)
            })?,
        };
        Ok(Some(token.trim().to_owned()).filter(|token| !token.is_empty()))
    }
}

impl Group {
    /// Asks a member for the others, if all have the same state topic.
    fn with_other_members(mut self) -> Self {
        let place = |it: &Member| {
            (it.status["state_topic"]["name"].clone(), it.status["member"]["group"].clone())
        };
        let first = place(&self.members[0]);
        if first.0.is_null() || self.members.iter().any(|member| place(member) != first) {
            return self;
        }
        let is_connected = |it: &&Member| it.status["state_topic"]["available"] == true;
        let via =
            self.members.iter().find(is_connected).unwrap_or(&self.members[0]).address.clone();
        match self.client.get(&via, "group/members", &[]) {
            Ok(overview) => {
                self.shared = Some(Shared::new(overview, via.clone(), &mut self.members))
            }
            Err(refusal) => note(&format!("no list of the other members from {via}: {refusal}")),
        }
        Self { client: self.client.with_relay(Relay::Member(via)), ..self }
    }

    /// Fails if a member did not respond; `consequence` says what that means for the result.
    pub(super) fn require_all(&self, consequence: &str) -> Result {
        let (missing, total) = (self.missing.len(), self.missing.len() + self.members.len());
        match missing {
            0 => Ok(()),
            _ => Err(Failure::Check(format!(
                "{missing} of {total} members did not respond; {consequence}"
            ))),
        }
    }

    /// Every partition of every member, by topic and index.
    pub(super) fn partitions(&self) -> Vec<(&Member, &Value)> {
        let of = |member| std::iter::repeat(member).zip(Member::partitions(member));
        let mut all: Vec<_> = self.members.iter().flat_map(of).collect();
        all.sort_by_key(|(_, partition)| queue_order(partition));
        all
    }

    /// The member that reads a partition, and the partition's status. `name` is `topic/index`, or an
    /// index alone.
    pub(super) fn owner(&self, name: &str) -> Result<(&Member, &Value)> {
        let mut found = self.partitions();
        found.retain(|(_, partition)| is_named(partition, name));
        match found[..] {
            [one] => Ok(one),
            [] if self.missing.is_empty() => Err(Failure::Check(format!(
                "none of these members owns partition {name}; `keylane status --partitions` lists theirs"
            ))),
            [] => Err(Failure::Check(format!("no member that responded owns partition {name}"))),
            [(_, first), ..] if found.iter().all(|(_, it)| it["queue"] == first["queue"]) => {
                Err(Failure::Check(format!(
                    "{} members report partition {name}; try again after the rebalance",
                    found.len()
                )))
            }
            [(_, first), ..] => Err(Failure::Usage(format!(
                "several topics or brokers have a partition {name}; name it in full, such as {}",
                first["queue"]
            ))),
        }
    }
}

impl Member {
    pub(super) fn partitions(&self) -> &[Value] {
        items(&self.status["partitions"])
    }
}

/// Sorts objects with a field `queue`, so that partition 10 comes after 9.
pub(super) fn queue_order(object: &Value) -> (&str, u32) {
    let name = object["queue"].as_str().unwrap_or_default();
    name.rsplit_once('/').map_or((name, 0), |(topic, index)| (topic, index.parse().unwrap_or(0)))
}

fn is_named(partition: &Value, name: &str) -> bool {
    partition["queue"] == name || name.parse() == Ok(queue_order(partition).1)
}

/// Maps the items on threads, so that unresponsive members cost one timeout and not one each.
pub(super) fn in_parallel<T: Sync, R: Send>(items: &[T], map: impl Fn(&T) -> R + Sync) -> Vec<R> {
    let mut results = Vec::new();
    for chunk in items.chunks(THREADS) {
        std::thread::scope(|scope| {
            let threads: Vec<_> = chunk.iter().map(|item| scope.spawn(|| map(item))).collect();
            let joined = threads.into_iter().map(std::thread::ScopedJoinHandle::join);
            results.extend(joined.map(|it| it.unwrap_or_else(|it| std::panic::resume_unwind(it))));
        });
    }
    results
}
