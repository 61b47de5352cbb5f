//! The processes behind a Kafka cluster, as far as the lab controls them.

use std::fs::File;

use xtask::brokers::{KafkaCluster, KafkaNode, Place};
use xtask::folders::unused_folder;
use xtask::outcome::{Ended, say};

use super::Mock;
use crate::brokers::{Size, unsupported};

#[derive(Debug)]
pub(super) enum Servers {
    /// Only their addresses are known.
    Foreign,
    Mock(Mock),
    /// A broker of the lab's own, and the lock of its folder.
    Single(Place, #[expect(dead_code, reason = "it is only held")] File),
    /// Three nodes, which are the lab's own if it holds the lock of their folder.
    Cluster(KafkaCluster, Option<File>),
}

impl Servers {
    /// Prepares empty servers, which are discarded when they are dropped.
    pub(super) fn new(like: Place, size: Size) -> Ended<Self> {
        let name = if size == Size::OneBroker { "kafka-lab" } else { "kafka-lab-cluster" };
        let (folder, lock) = unused_folder(name)?;
        let servers = match size {
            Size::OneBroker => Self::Single(Place { folder, ..like }, lock),
            _ => Self::Cluster(KafkaCluster::new(3, Some(&folder))?, Some(lock)),
        };
        // An interrupted run may have left its cluster.
        servers.discard().map(|()| servers)
    }

    /// Starts the nodes that are not running, and returns all.
    pub(super) fn up(&self) -> Ended<Vec<KafkaNode>> {
        match self {
            Self::Single(place, _) => place.up().and_then(|_| self.running()),
            Self::Cluster(cluster, _) => cluster.up(),
            Self::Foreign | Self::Mock(_) => Err(unsupported("start a broker")),
        }
    }

    pub(super) fn running(&self) -> Ended<Vec<KafkaNode>> {
        match self {
            Self::Single(place, _) => {
                let running = place.status()?.into_iter();
                Ok(running
                    .map(|it| KafkaNode { id: 1, address: it.address, pid: it.pid })
                    .collect())
            }
            Self::Cluster(cluster, _) => cluster.status(),
            Self::Foreign | Self::Mock(_) => Err(unsupported("find a broker's process")),
        }
    }

    fn discard(&self) -> Ended {
        match self {
            Self::Single(place, _) => place.discard(),
            Self::Cluster(cluster, Some(_)) => cluster.kill().and_then(|()| cluster.delete()),
            _ => Ok(()),
        }
    }
}

impl Drop for Servers {
    fn drop(&mut self) {
        if let Err(failure) = self.discard() {
            say(&failure.to_string());
        }
    }
}
