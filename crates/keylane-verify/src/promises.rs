//! Checks both promises about giving up on a message, in every short history of one shard with its
//! flow control. `docs/engine/guarantees.md` states the promises.
//!
//! | promise | checked by |
//! | --- | --- |
//! | safety | [`judge`], at each dead letter |
//! | liveness | [`World::recover`], after the history's last step; while nothing succeeds, [`judge`] |
//!
//! A [`History`] has a number, which the simulator uses as its seed. Shorter histories have lower
//! numbers.

mod history;
mod judge;
mod member;
mod world;

use self::history::History;
use self::world::World;
use crate::sim::{Failure, Summary};

/// Runs the history with this number.
///
/// # Errors
///
/// Returns the first promise that is broken.
pub fn run(number: u64) -> Result<Summary, Box<Failure>> {
    let history = History::numbered(number);
    let mut world = World::new(history.setup);
    let result = history.steps.iter().try_for_each(|step| world.play(*step));
    match result.and_then(|()| world.recover()) {
        Ok(()) => Ok(world.summary()),
        Err(violation) => {
            let plan = format!("{history:?}");
            Err(Box::new(Failure { seed: number, violation, plan, trace: world.trace() }))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The CI stage `sim` runs longer histories, in an optimized build.
    #[test]
    fn every_history_of_up_to_three_steps_keeps_both_promises() {
        for number in 0..History::count(3) {
            if let Err(failure) = run(number) {
                panic!("{failure}");
            }
        }
    }
}
