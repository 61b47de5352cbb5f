//! The transactional id, which the user names or the source generates.
//!
//! A group member needs no stable id. The coordinator refuses the offsets of an earlier generation,
//! and makes the next owner's lookup wait for a transaction whose offsets it has accepted. A source
//! with fixed partitions has no generation, so only an id that its successor shares can fence it.

use std::hash::{BuildHasher, RandomState};
use std::time::SystemTime;

use xxhash_rust::xxh3::xxh3_64;

use crate::config::{Options, Topics};

#[derive(Debug, Clone)]
pub(crate) struct TransactionalId {
    text: String,
    /// What all generated ids of the group start with. `None` if the user has named the id.
    prefix: Option<String>,
}

impl TransactionalId {
    pub(super) fn named(text: String) -> Self {
        Self { text, prefix: None }
    }

    /// Returns the id `name`, or a generated one if that is empty.
    ///
    /// A generated id is the same after a restart if the options identify the instance. It must also
    /// stay the same across releases, or an upgraded process would not fence its predecessor.
    pub(crate) fn new(name: String, options: &Options) -> Self {
        if !name.is_empty() {
            return Self::named(name);
        }
        let instance = options.properties.get("group.instance.id").filter(|id| !id.is_empty());
        let number = match (&options.topics, instance) {
            (Topics::Assign(partitions), _) => {
                let names = partitions.iter().map(|(topic, index)| format!("{topic}/{index},"));
                xxh3_64(names.collect::<String>().as_bytes())
            }
            (Topics::Subscribe(_), Some(instance)) => xxh3_64(instance.as_bytes()),
            // The hasher's keys come from the operating system. The time tells apart processes that
            // were restored from one snapshot.
            (Topics::Subscribe(_), None) => RandomState::new().hash_one(SystemTime::now()),
        };
        let prefix = format!("{}-", options.group);
        Self { text: format!("{prefix}{number:016x}"), prefix: Some(prefix) }
    }

    pub(crate) fn as_str(&self) -> &str {
        &self.text
    }

    /// Describes the resource of the ACL that this id needs.
    pub(super) fn acl_resource(&self) -> String {
        match &self.prefix {
            Some(prefix) => format!("the TransactionalId prefix {prefix:?}"),
            None => format!("the TransactionalId {:?}", self.text),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{KafkaSource, KafkaSourceBuilder};

    fn generated(builder: KafkaSourceBuilder) -> String {
        TransactionalId::new(String::new(), &builder.options().unwrap()).text
    }

    fn source() -> KafkaSourceBuilder {
        KafkaSource::builder("h:1", "billing")
    }

    #[test]
    fn each_member_has_its_own_id_with_the_groups_prefix() {
        let ids = [(); 2].map(|()| generated(source().subscribe(["t"])));
        assert_ne!(ids[0], ids[1]);
        assert!(ids.iter().all(|id| id.starts_with("billing-")), "{ids:?}");
    }

    #[test]
    fn static_members_and_fixed_partitions_keep_their_id() {
        let of_member = |name| generated(source().subscribe(["t"]).set("group.instance.id", name));
        assert_eq!(of_member("a"), "billing-e6c632b61e964e1f");
        assert_ne!(of_member("a"), of_member("b"));

        let of_partitions =
            |indexes: [u32; 2]| generated(source().assign(indexes.map(|n| ("t", n))));
        assert_eq!(of_partitions([1, 0]), "billing-81a6b431ccaaf3a7");
        assert_eq!(of_partitions([0, 1]), of_partitions([1, 0]));
        assert_ne!(of_partitions([0, 1]), of_partitions([2, 3]));
    }
}
