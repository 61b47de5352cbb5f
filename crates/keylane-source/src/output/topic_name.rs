//! The name of an output's topic.
//!
//! A program writes to few topics, but names one for each message. A copy per output would cost an
//! allocation, and a shared reference count would be contended by all shards.

use std::sync::{Arc, OnceLock};

/// The first names that the process has used. The table is searched in order, so it is short.
static INTERNED: [OnceLock<Box<str>>; 16] = [const { OnceLock::new() }; 16];
/// No broker accepts a longer name, so none is kept.
const INTERNED_BYTES_MAX: usize = 255;

/// A name is either always interned or never, so equal names have the same variant.
#[derive(Clone, PartialEq, Eq)]
pub(super) enum TopicName {
    Interned(&'static str),
    Owned(Arc<str>),
}

impl TopicName {
    pub(super) fn new(name: &str) -> Self {
        if name.len() <= INTERNED_BYTES_MAX {
            for slot in &INTERNED {
                let known = &**slot.get_or_init(|| name.into());
                if known == name {
                    return Self::Interned(known);
                }
            }
        }
        Self::Owned(name.into())
    }

    #[inline]
    pub(super) fn as_str(&self) -> &str {
        match self {
            Self::Interned(name) => name,
            Self::Owned(name) => name,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_beyond_the_table_behave_like_the_others() {
        let mut names: Vec<_> =
            (0..2 * INTERNED.len()).map(|number| format!("t{number}")).collect();
        names.insert(0, "x".repeat(INTERNED_BYTES_MAX + 1));
        for name in &names {
            assert_eq!(TopicName::new(name).as_str(), name);
            let equal = names.iter().filter(|other| TopicName::new(other) == TopicName::new(name));
            assert_eq!(Vec::from_iter(equal), [name]);
        }
    }
}
