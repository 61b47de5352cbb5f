//! Combines the routes' versions of routing into the consumer's. Commit metadata stores these beside
//! the versions of its own topic, because releases up to 0.2.0 read no others.

use std::sync::Arc;

use super::Routing;
use crate::field::stored_hash;
use crate::per_route::PerRoute;

pub(crate) type Routings = PerRoute<Arc<Routing>>;

impl Routings {
    /// Returns the engine's [`route_version`](Routing::version).
    pub(crate) fn version(&self) -> Option<u32> {
        self.combine(Routing::version).or_else(|| self.common().version())
    }

    /// Returns the [fingerprint](Routing::fingerprint) of all routes.
    pub(crate) fn fingerprint(&self) -> u32 {
        let combined = self.combine(|routing| Some(routing.fingerprint()));
        combined.unwrap_or_else(|| self.common().fingerprint())
    }

    /// Hashes the common value and those that differ from it, if any do. So a route with the
    /// service's key can be added or removed without invalidating commit metadata. The result is
    /// stored, and must stay the same in every release.
    fn combine(&self, value: impl Fn(&Routing) -> Option<u32>) -> Option<u32> {
        let common = value(self.common()).unwrap_or(0);
        let mut own = String::new();
        for (topic, routing) in self.routes() {
            let value = value(routing).unwrap_or(0);
            if value != common {
                own += &format!("\0{topic}\0{value}");
            }
        }
        (!own.is_empty()).then(|| stored_hash(&format!("routes\0{common}{own}")))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::field::Field;

    fn stored(keys: &[(&str, Option<&str>)]) -> (Option<u32>, u32) {
        let route = |(topic, key): &(&str, Option<&str>)| {
            let routing = Routing { key: key.map(Field::json), ..Routing::default() };
            ((*topic).to_owned(), Arc::new(routing))
        };
        let routings = Routings::new(Arc::default(), keys.iter().map(route));
        (routings.version(), routings.fingerprint())
    }

    #[test]
    fn the_stored_versions_change_with_a_routes_key_and_not_with_a_plain_route() {
        let all = [
            stored(&[]),
            stored(&[("a", Some("/x")), ("b", None)]),
            stored(&[("a", Some("/y")), ("b", None)]),
            stored(&[("a", None), ("b", Some("/x"))]),
        ];
        for (index, one) in all.iter().enumerate() {
            assert!(all[..index].iter().all(|other| one.0 != other.0 && one.1 != other.1));
        }
        assert_eq!(stored(&[("a", None), ("b", None)]), all[0]);
        assert_eq!(stored(&[("c", None), ("a", Some("/x"))]), all[1]);
    }
}
