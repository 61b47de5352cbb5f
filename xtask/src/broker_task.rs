//! `cargo xtask brokers`: starts and stops real brokers on this machine.

use xtask::brokers::{Broker, KafkaCluster, Running};
use xtask::outcome::{Ended, Failure, print, say};

use crate::flags::{BrokersAction, BrokersFlags};

/// Runs `cargo xtask brokers`.
pub(crate) fn run(flags: &BrokersFlags) -> Ended {
    if let Some(size) = flags.nodes {
        return run_on_cluster(flags, size);
    }
    let all = || vec![Broker::Kafka, Broker::Rocketmq];
    let brokers = flags.broker.map_or_else(all, |broker| vec![broker]);
    brokers.into_iter().try_for_each(|broker| {
        let place = flags.version.place(broker)?;
        let mut place = place.reached(flags.access());
        if let Some(folder) = &flags.folder {
            place.folder.clone_from(folder);
        }
        match flags.action {
            BrokersAction::Up => show(&place.up()?),
            BrokersAction::Down => {
                place.down().map(|()| say(&format!("{} is down", broker.name())))
            }
            BrokersAction::Restart => show(&place.restart()?),
            BrokersAction::Status => match place.status()? {
                Some(running) => show(&running),
                None => {
                    say(&format!("{} is not running", broker.name()));
                    Ok(())
                }
            },
        }
    })
}

fn run_on_cluster(flags: &BrokersFlags, size: u8) -> Ended {
    if flags.broker != Some(Broker::Kafka) {
        return Err(Failure::usage(format!("--nodes {size}: only kafka supports it")));
    }
    let mut cluster = KafkaCluster::new(size, flags.folder.as_deref())?;
    if let Some(node) = flags.node {
        cluster = cluster.only(node)?;
    }
    let nodes = match flags.action {
        BrokersAction::Up => cluster.up()?,
        BrokersAction::Down => cluster.down().map(|()| Vec::new())?,
        BrokersAction::Restart => cluster.kill().and_then(|()| cluster.up())?,
        BrokersAction::Status => cluster.status()?,
    };
    for id in flags.node.map_or(1..=size, |id| id..=id) {
        say(&match nodes.iter().find(|node| node.id == id) {
            Some(node) => format!("kafka node {id} is at {}, process {}", node.address, node.pid),
            None => format!("kafka node {id} is down"),
        });
    }
    if nodes.is_empty() { Ok(()) } else { print_address(&KafkaCluster::bootstrap_servers(&nodes)) }
}

/// Describes the running broker on standard error, and prints only its address on standard output,
/// for use in scripts.
fn show(running: &Running) -> Ended {
    say(&running.to_string());
    print_address(&running.address)
}

fn print_address(address: &str) -> Ended {
    print(&format!("{address}\n"))
}
