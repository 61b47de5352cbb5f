//! Divides a rate limit among members according to their demand. All members compute the same
//! shares because they read the same demands from the state topic.

use serde::{Deserialize, Serialize};

/// A member that did not use up its share gets at least its last usage multiplied by this factor,
/// so that it has room to grow.
const HEADROOM: f64 = 1.25;
/// Additional room to grow for a member that did not use up its share, as a fraction of an even
/// share. It is not deducted from the other members' shares, because it is rarely used.
const HEADROOM_OF_EVEN: f64 = 0.1;

/// A member's usage of its share during the last round.
#[derive(Debug, Clone, Copy, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Demand {
    /// The rate that the member used, in messages per second.
    pub(crate) used: f64,
    /// Whether the member exhausted its share while messages were waiting.
    pub(crate) hungry: bool,
}

/// Returns max-min fair shares, and what is left of the limit: members with a small demand get all
/// that they want, and the remainder is divided evenly among the other members.
pub(super) fn max_min(limit: f64, wants: &[f64]) -> (Vec<f64>, f64) {
    let mut order: Vec<_> = wants.iter().copied().enumerate().collect();
    order.sort_by(|(_, one), (_, other)| one.total_cmp(other));
    let (mut shares, mut left) = (vec![0.0; wants.len()], limit);
    for (served, &(member, wanted)) in order.iter().enumerate() {
        shares[member] = wanted.min(left / (wants.len() - served) as f64);
        left = (left - shares[member]).max(0.0);
    }
    (shares, left)
}

/// Returns each member's share of the limit: its [max-min fair](max_min) one, with room to grow.
pub(crate) fn divide(limit: f64, demands: &[Demand]) -> Vec<f64> {
    let even = limit / demands.len() as f64;
    // The real demand of a member that has used up its share is unknown. Doubling its share in each
    // round finds that demand without starving the other members.
    let want = |demand: &Demand| {
        let used = demand.used.clamp(0.0, limit);
        if demand.hungry { (2.0 * used).max(even / 2.0) } else { used }
    };
    let (mut shares, left) = max_min(limit, &demands.iter().map(want).collect::<Vec<_>>());
    let hungry = demands.iter().filter(|demand| demand.hungry).count();
    for (share, demand) in shares.iter_mut().zip(demands) {
        if demand.hungry {
            *share += left / hungry as f64;
        } else if *share >= want(demand) {
            let spare = if hungry == 0 { left / demands.len() as f64 } else { 0.0 };
            let with_headroom = *share * HEADROOM + even * HEADROOM_OF_EVEN;
            *share = (*share + spare).max(with_headroom).min(limit);
        }
    }
    shares
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const LIMIT: f64 = 100.0;

    fn any_demands() -> impl Strategy<Value = Vec<Demand>> {
        let used = prop_oneof![Just(0.0), 0.0..10.0, 0.0..200.0, Just(-1.0), Just(1e300)];
        let one = (used, any::<bool>()).prop_map(|(used, hungry)| Demand { used, hungry });
        prop::collection::vec(one, 1..50)
    }

    proptest! {
        #[test]
        fn members_that_go_on_as_before_stay_within_the_limit(demands in any_demands()) {
            let shares = divide(LIMIT, &demands);
            let taken = |(share, it): (&f64, &Demand)| match it.hungry {
                true => *share,
                false => share.min(it.used.max(0.0)),
            };
            let total: f64 = shares.iter().zip(&demands).map(taken).sum();
            prop_assert!(total <= LIMIT + 1e-6, "{total}");
            if demands.iter().any(|it| it.hungry) {
                prop_assert!(total >= LIMIT - 1e-6, "{total}: a part is wasted");
            }
            prop_assert!(shares.iter().sum::<f64>() <= 1.35 * LIMIT + 1e-6);
            prop_assert!(shares.iter().all(|share| *share > 0.0), "nobody starves: {shares:?}");
        }

        #[test]
        fn the_order_of_the_members_does_not_matter(demands in any_demands()) {
            let reversed: Vec<_> = demands.iter().rev().copied().collect();
            let backwards = divide(LIMIT, &reversed).into_iter().rev();
            let pairs = divide(LIMIT, &demands).into_iter().zip(backwards);
            for (one, other) in pairs {
                prop_assert!((one - other).abs() < 1e-6, "{one} and {other}");
            }
        }

        #[test]
        fn a_member_below_an_even_share_gets_what_it_has_used(demands in any_demands()) {
            let even = LIMIT / demands.len() as f64;
            for (share, demand) in divide(LIMIT, &demands).into_iter().zip(&demands) {
                prop_assert!(share >= demand.used.min(even) - 1e-6);
            }
        }
    }
}
