//! Finds a group's members and the owner of a partition.

use std::collections::{BTreeSet, HashSet};
use std::env;
use std::path::PathBuf;
use std::time::Duration;

use clap::Args;
use keylane_cli::{Failure, Result};
use keylane_service::operator::{MemberStatus, Partition, Refusal, split_queue};
use keylane_source::text_file::{self, Kind};

use super::address::{Address, Name};
use super::broker::{Broker, BrokerFlags};
use super::client::{Client, Relay};
use super::shared::Shared;
use crate::output::note;
use crate::{process, value};

/// The maximum number of concurrent requests to members.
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

/// The members that responded, and those that did not. `members` can be empty only if the group was
/// reached through its state topic.
pub(super) struct Group {
    pub(super) client: Client,
    pub(super) members: Vec<Member>,
    /// The addresses or names that did not respond, each with its error.
    pub(super) missing: Vec<(String, String)>,
    /// The group's shared state, or `None` unless all members have the same state topic.
    pub(super) shared: Option<Shared>,
    /// The broker, if the group was reached through its state topic.
    broker: Option<Broker>,
}

pub(super) struct Member {
    pub(super) address: Address,
    /// The member's response to `GET /status`.
    pub(super) status: MemberStatus,
}

impl GroupFlags {
    /// Finds the group's members. The sources, in order of precedence, are the options, the
    /// settings of `--config` or `--env-prefix`, `KEYLANE_ADMIN`, and the forwarder's variables.
    pub(super) fn connect(&self) -> Result<Group> {
        let variable =
            env::var("KEYLANE_ADMIN").ok().filter(|it| !it.is_empty() && !process::is_named());
        let topic = match &self.state_topic {
            None if self.admin.is_empty() && (variable.is_none() || self.broker.is_given()) => {
                process::get("state_topic")?
            }
            topic => topic.clone(),
        };
        match topic {
            Some(topic) => self.read_topic(&topic),
            None if self.broker.is_given() => Err(self.without_state_topic()?),
            None => self.query_members(self.names(variable)?).map(Group::with_other_members),
        }
    }

    /// Explains why the broker alone does not lead to the members.
    fn without_state_topic(&self) -> Result<Failure> {
        let broker = self.broker.read()?;
        let usage =
            "--state-topic goes together with --group and the broker; without one, use --admin";
        Ok(match broker.member_count() {
            Ok(count @ 1..) => Failure::Check(broker.without_status(count)),
            _ => Failure::Usage(usage.to_owned()),
        })
    }

    fn read_topic(&self, topic: &str) -> Result<Group> {
        let broker = self.broker.read()?;
        let operator = broker.read_state(topic, self.timeout)?;
        let mut members = Vec::new();
        let shared = Shared::new(operator.members(), Address::Topic(topic.into()), &mut members);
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
    fn query_members(&self, names: Vec<Name>) -> Result<Group> {
        let client = Client::new(self.token()?, self.timeout);
        let (mut addresses, mut missing) = (BTreeSet::new(), Vec::new());
        for name in names {
            match name.resolve() {
                Ok(found) => addresses.extend(found),
                Err(error) => missing.push((name.to_string(), error.to_string())),
            }
        }
        let addresses = Vec::from_iter(addresses);
        let statuses = in_parallel(&addresses, |address| {
            let status: MemberStatus = client.get(address, "status")?;
            (!status.member.id.is_empty()).then_some(status).ok_or_else(Refusal::unexpected)
        });
        let (mut members, mut ids) = (Vec::new(), HashSet::new());
        for (address, status) in addresses.into_iter().zip(statuses) {
            match status {
                Ok(status) if ids.insert(status.member.id.clone()) => {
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

    fn names(&self, variable: Option<String>) -> Result<Vec<Name>> {
        if !self.admin.is_empty() {
            return Ok(self.admin.clone());
        }
        let Some(text) = variable else { return Ok(vec![configured_address()?]) };
        let invalid = |error| Failure::Usage(format!("KEYLANE_ADMIN={text}: {error}"));
        text.split(',').map(|name| Name::parse(name).map_err(invalid)).collect()
    }

    fn token(&self) -> Result<Option<String>> {
        let read = |path: &PathBuf| {
            text_file::read(path, Kind::Secret).map_err(|error| {
                Failure::other(format!("the token file {}", path.display()), error)
            })
        };
        let variable = env::var("KEYLANE_ADMIN_TOKEN").ok().filter(|token| !token.is_empty());
        // Ignore errors in the settings. They may come from the environment variables of a process
        // that the user did not ask for, which must not stop the command.
        let setting = |name| {
            process::get::<String>(name)
                .ok()
                .flatten()
                .filter(|_| variable.is_none() || process::is_named())
        };
        let token = match self.token_file.clone().or(setting("admin.token_file").map(PathBuf::from))
        {
            Some(path) => read(&path)?,
            None => setting("admin.token").or(variable).unwrap_or_default(),
        };
        Ok(Some(token.trim().to_owned()).filter(|token| !token.is_empty()))
    }
}

/// Returns the configured admin address of the process, as reachable from its own machine.
fn configured_address() -> Result<Name> {
    let usage = |text: &str| Failure::Usage(text.to_owned());
    if matches!(process::get("admin"), Ok(Some(false))) {
        return Err(usage("the settings have neither an admin listener nor a state_topic"));
    }
    let address = match process::get::<String>("admin.address")? {
        Some(address) => address,
        None if process::is_named() || process::get::<String>("group")?.is_some() => {
            "127.0.0.1:9465".to_owned()
        }
        None => {
            return Err(usage(
                "name the members with --admin or KEYLANE_ADMIN, or use --config or --state-topic",
            ));
        }
    };
    let local = match address.rsplit_once(':') {
        Some(("0.0.0.0", port)) => format!("127.0.0.1:{port}"),
        Some(("[::]", port)) => format!("[::1]:{port}"),
        _ => address,
    };
    Name::parse(&local).map_err(|error| usage(&format!("admin.address: {error}")))
}

impl Group {
    /// Adds the group's other members by querying one known member, provided that all known members
    /// have the same state topic.
    fn with_other_members(mut self) -> Self {
        let place = |it: &Member| {
            (
                it.status.controls.state_topic.as_ref().map(|it| it.name.clone()),
                it.status.member.group.clone(),
            )
        };
        let first = place(&self.members[0]);
        if first.0.is_none() || self.members.iter().any(|member| place(member) != first) {
            return self;
        }
        let is_connected =
            |it: &&Member| it.status.controls.state_topic.iter().any(|it| it.available);
        let via =
            self.members.iter().find(is_connected).unwrap_or(&self.members[0]).address.clone();
        match self.client.get(&via, "group/members") {
            Ok(overview) => {
                self.shared = Some(Shared::new(overview, via.clone(), &mut self.members))
            }
            Err(refusal) => note(&format!("no list of the other members from {via}: {refusal}")),
        }
        Self { client: self.client.with_relay(Relay::Member(via)), ..self }
    }

    /// Asks the broker about a group in which no member has a status. Returns `None` if the group
    /// has a member with a status, or no member at all.
    pub(super) fn hidden_members(&self) -> Option<String> {
        let broker = self.broker.as_ref().filter(|_| self.members.is_empty())?;
        match broker.member_count() {
            Ok(0) => None,
            Ok(count) => Some(broker.without_status(count)),
            Err(failure) => Some(format!(
                "no member publishes a status, and the broker does not say whether any runs: {failure}"
            )),
        }
    }

    /// Returns what the members call a tenant. With routes, each route is one.
    pub(super) fn tenant_noun(&self) -> &'static str {
        let has_routes = self.members.iter().any(|member| !member.status.routes.is_empty());
        if has_routes { "route" } else { "tenant" }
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

    /// Returns every member's partitions, sorted by topic and index.
    pub(super) fn partitions(&self) -> Vec<(&Member, &Partition)> {
        let all =
            self.members.iter().flat_map(|it| std::iter::repeat(it).zip(&it.status.partitions));
        let mut all: Vec<_> = all.collect();
        all.sort_by_key(|(_, partition)| split_queue(&partition.queue));
        all
    }

    /// Returns the member that owns a partition, and the partition's status. `name` is
    /// `topic/index`, or an index alone.
    pub(super) fn owner(&self, name: &str) -> Result<(&Member, &Partition)> {
        let mut found = self.partitions();
        found.retain(|(_, partition)| is_named(partition, name));
        match found[..] {
            [one] => Ok(one),
            [] if self.missing.is_empty() => Err(Failure::Check(format!(
                "none of these members owns partition {name}; `keylane status --partitions` lists theirs"
            ))),
            [] => Err(Failure::Check(format!("no member that responded owns partition {name}"))),
            [(_, first), ..] if found.iter().all(|(_, it)| it.queue == first.queue) => {
                Err(Failure::Check(format!(
                    "{} members report partition {name}; try again after the rebalance",
                    found.len()
                )))
            }
            [(_, first), ..] => Err(Failure::Usage(format!(
                "several topics or brokers have a partition {name}; name it in full, such as {}",
                first.queue
            ))),
        }
    }
}

fn is_named(partition: &Partition, name: &str) -> bool {
    partition.queue == name
        || split_queue(&partition.queue).is_some_and(|it| name.parse() == Ok(it.1))
}

/// Maps the items on parallel threads, so that the timeouts of unresponsive members overlap.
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
