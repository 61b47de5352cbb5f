//! Each planted fault is found.

use super::{Depth, Done};
use crate::faults::{FaultsFlags, run as find_faults};
use crate::outcome::Ended;

pub(super) fn run(_: Depth) -> Ended<Done> {
    find_faults(&FaultsFlags { only: None, seed: 1, seeds: 10_000 })?;
    Ok(Done::Passed)
}
