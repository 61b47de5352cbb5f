//! Each planted fault is found. The search runs `cargo xtask faults`; CI uses all cores, and first
//! tries the seed that is known to find a fault.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::{fs, thread};

use super::{Depth, Done};
use crate::faults::{self, FaultsFlags};
use crate::folders::root;
use crate::outcome::{Ended, Failure, say};

const FAULTS: &str = "crates/keylane-verify/faults.txt";
const SEEDS: u64 = 10_000;

/// Seeds for the faults whose search is long. An outdated one only costs that search.
/// It prints the new one.
const KNOWN_SEEDS: &[(&str, u64)] = &[
    ("calls_beside_stale_mark", 16_619),
    ("direct_call_passes_backlog", 2_817),
    ("drop_later_letters", 232),
    ("drop_sparse_page", 1_437),
    ("exhaust_while_open", 163),
    ("finish_unstarted_batch", 54),
    ("forget_discarded_keys", 442),
    ("former_keys_cover_outputs", 100),
    ("frontier_passes_unroutable", 220),
    ("hide_redeliveries", 954),
    ("join_past_limit", 1_038),
    ("list_mixed_key_by_tenant", 740),
    ("merge_two_orders", 100),
    ("nobody_is_watched", 141),
    ("postponed_keys_go_first", 206),
    ("renew_without_quota", 371),
    ("repeat_slow_outputs", 265),
    ("replace_within_lane", 125),
    ("replay_part_of_a_key", 740),
    ("rollback_leaves_kept", 367),
    ("skip_unknown_tenant", 740),
    ("start_batch_after_stop", 54),
    ("suspect_beside_calls", 2_228),
    ("take_fetch_from_before_seek", 512),
    ("ticket_without_permit", 114),
    ("time_before_call", 536),
    ("timeout_without_wake", 747),
    ("trust_expired_lock", 275),
    ("trust_other_tenants", 1_223),
    ("turnstile_stays_closed", 4_216),
];

pub(super) fn run(depth: Depth) -> Ended<Done> {
    if depth == Depth::Full {
        return faults::run(&FaultsFlags { only: None, seed: 1, seeds: SEEDS })
            .map(|()| Done::Passed);
    }
    let text = fs::read_to_string(root().join(FAULTS));
    let text = text.map_err(|error| Failure::other(FAULTS, error))?;
    let (names, next) = (of_simulator(&text), AtomicUsize::new(0));
    if names.is_empty() {
        return Err(Failure::Broken(format!("{FAULTS} has no fault for the simulator")));
    }
    let search = || {
        let taken = std::iter::from_fn(|| names.get(next.fetch_add(1, Ordering::Relaxed)));
        taken.filter_map(|name| find(name).err().map(|why| format!("{name}: {why}"))).collect()
    };
    let missed: Vec<Vec<String>> = thread::scope(|scope| {
        let cores = thread::available_parallelism().map_or(1, usize::from);
        let threads: Vec<_> = (0..cores).map(|_| scope.spawn(search)).collect();
        threads.into_iter().map(|it| it.join().unwrap_or(vec!["a panic".to_owned()])).collect()
    });
    let missed = missed.concat();
    if missed.is_empty() { Ok(Done::Passed) } else { Err(Failure::Broken(missed.join("\n"))) }
}

fn of_simulator(faults: &str) -> Vec<&str> {
    let heads = faults.lines().filter_map(|line| line.strip_prefix("fault ")?.split_once("):"));
    let heads = heads.filter_map(|(head, _)| head.split_once(" ("));
    heads.filter(|(_, found_by)| found_by.contains("simulator")).map(|(name, _)| name).collect()
}

fn find(name: &str) -> Ended {
    let flags = |seed, seeds| FaultsFlags { only: Some(name.to_owned()), seed, seeds };
    if let Some(&(_, seed)) = KNOWN_SEEDS.iter().find(|known| known.0 == name) {
        match faults::command(&flags(seed, 1)).output() {
            Ok(output) if output.status.success() => {
                say(String::from_utf8_lossy(&output.stdout).trim_end());
                return Ok(());
            }
            _ => say(&format!("{name}: seed {seed} in {} is outdated; searching", file!())),
        }
    }
    faults::run(&flags(1, SEEDS))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_faults_for_the_simulator_are_selected() {
        let faults = "#   fault NAME (simulator): x\nfault a (simulator): (b): c\nin d.rs\n\
                      fault e (models): not the simulator\nfault f (simulator, with tenants): g";
        assert_eq!(of_simulator(faults), ["a", "f"]);
    }
}
