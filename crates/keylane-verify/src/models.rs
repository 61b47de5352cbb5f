//! Models of what threads share, for `loom`: the production code on a few threads, with one or two
//! messages, in every order of what they do to each other (up to a bound, where one is given).
//!
//! There is one [`Model`] a question. Each names the planted [faults](crate::fault) that it has to find:
//! a model that holds with one of them would have shown nothing.
//!
//! The locks and channels of the engine are stand-ins here (`inside/models/sync.rs`), time stands still,
//! and a wait ends only when somebody wakes: a lost wake-up is a deadlock, or an endless loop on
//! which `loom` gives up.

use std::sync::atomic::{AtomicU64, Ordering};

mod consumer;
mod counts;
mod futures;
mod revoke;
mod source;
mod steal;

/// One question.
#[derive(Debug)]
pub struct Model {
    /// How it is called.
    pub name: &'static str,
    /// What holds in every order.
    pub what: &'static str,
    /// With any of these it fails.
    pub faults: &'static [&'static str],
    /// How often a thread may be interrupted where it could have gone on; `None`: in every way.
    pub preemptions: Option<usize>,
    run: fn(),
}

/// All of them.
pub const MODELS: [Model; 24] = [
    Model {
        name: "tracker",
        what: "the watermark passes no message whose listener's work is not seen",
        faults: &["set_bit_relaxed"],
        preemptions: None,
        run: counts::tracker,
    },
    Model {
        name: "ahead",
        what: "with a message that is finished ahead of the watermark come those before it of its key",
        faults: &["read_bits_relaxed"],
        preemptions: None,
        run: counts::ahead,
    },
    Model {
        name: "budget",
        what: "what shards give back is noted, and counted whole",
        faults: &["clear_note_relaxed"],
        preemptions: None,
        run: counts::budget,
    },
    Model {
        name: "gate",
        what: "a stop that has begun is never taken back by a pause",
        faults: &["pause_over_stop"],
        preemptions: None,
        run: counts::gate,
    },
    Model {
        name: "room",
        what: "the router hears of room in a full channel",
        faults: &["skip_second_look_at_room"],
        preemptions: None,
        run: counts::room,
    },
    Model {
        name: "consume",
        what: "a source thread that waits for budget and a parked shard wake each other",
        faults: &["skip_second_look_at_notes", "no_wake_up_for_budget"],
        preemptions: Some(2),
        run: consumer::consume,
    },
    Model {
        name: "pool",
        what: "a message that comes while its queue's task ends is handled",
        faults: &["skip_second_look_for_work"],
        preemptions: Some(2),
        run: consumer::pool,
    },
    Model {
        name: "stop",
        what: "a drain at any moment ends, and what was pulled before it is handled",
        faults: &["no_bell_when_gate_moves"],
        preemptions: Some(2),
        run: consumer::stop,
    },
    Model {
        name: "drain",
        what: "a shard does not exit before it has handled the chunk that was sent with the drain",
        faults: &["read_gate_after_channel"],
        preemptions: Some(4),
        run: steal::drain,
    },
    Model {
        name: "revoke",
        what: "no call runs or begins once its queue is released, and its end is heard of",
        faults: &["end_epoch_after_look", "skip_epoch_check", "attend_after_look"],
        preemptions: Some(5),
        run: revoke::revoke,
    },
    Model {
        name: "pause",
        what: "once a paused consumer was seen to run nothing, nothing is called",
        faults: &["read_gate_outside_mutex"],
        preemptions: None,
        run: revoke::pause,
    },
    Model {
        name: "ticket",
        what: "a ticket that another thread settles lets the message behind it go on",
        faults: &["lose_wake_up"],
        preemptions: None,
        run: revoke::ticket,
    },
    Model {
        name: "leave",
        what: "a queue is released once the ticket of its call is settled, which counts",
        faults: &["no_word_of_settled_ticket"],
        preemptions: Some(5),
        run: revoke::leave,
    },
    Model {
        name: "future",
        what: "a queue is released once the future of its call has ended, which counts",
        faults: &["no_word_of_ended_future"],
        preemptions: Some(5),
        run: futures::future,
    },
    Model {
        name: "permit",
        what: "a shard that waits for a permit hears of its release, even while its pool task ends",
        faults: &["skip_second_look_for_grant"],
        preemptions: None,
        run: futures::permit,
    },
    Model {
        name: "bypass",
        what: "a limit holds, and no waiter is forgotten, while the bypass closes and opens",
        faults: &["leave_bypass_silently", "reopen_whole_limit"],
        preemptions: Some(4),
        run: crate::pipeline::flow::transitions::bypass,
    },
    Model {
        name: "lower",
        what: "a lower limit counts a permit that is taken from the bypass meanwhile",
        faults: &["count_before_closing"],
        preemptions: None,
        run: crate::pipeline::flow::transitions::lower,
    },
    Model {
        name: "lease",
        what: "each token is charged once, although its lease is renewed meanwhile",
        faults: &["return_to_next_lease"],
        preemptions: None,
        run: crate::pipeline::flow::transitions::lease,
    },
    Model {
        name: "steal",
        what: "what waits behind a call that does not end is handled by a thread with nothing to do",
        faults: &["never_offer_work"],
        preemptions: Some(2),
        run: steal::steal,
    },
    Model {
        name: "late",
        what: "so is what is sent while that call begins",
        faults: &["send_blindly", "begin_call_blindly"],
        preemptions: Some(2),
        run: steal::late,
    },
    Model {
        name: "search",
        what: "no offer waits while a thread is idle, also when the searcher finds other work",
        faults: &["search_not_passed_on", "join_without_search", "drop_entry_silently"],
        preemptions: Some(2),
        run: crate::pipeline::execute::idle::search::search,
    },
    Model {
        name: "shared",
        what: "a chunk in the shared channel wakes a thread that is about to park",
        faults: &["park_blindly"],
        preemptions: Some(2),
        run: consumer::shared,
    },
    Model {
        name: "order",
        what: "chunks keep their order when a stealer and the owner both take from the channel",
        faults: &["take_chunk_before_lock"],
        preemptions: Some(2),
        run: steal::order,
    },
    Model {
        name: "cut",
        what: "each message is handled once though its call is cut meanwhile, and finished after that",
        faults: &["go_on_blindly", "cut_relaxed"],
        preemptions: None,
        run: steal::cut,
    },
];

impl Model {
    /// Tries every order, and gives their number.
    ///
    /// # Panics
    ///
    /// Where the model does not hold; `loom` may end the process in place of it.
    pub fn check(&self) -> u64 {
        let orders = std::sync::Arc::new(AtomicU64::new(0));
        let (counted, run) = (std::sync::Arc::clone(&orders), self.run);
        let mut builder = loom::model::Builder::new();
        // `LOOM_MAX_PREEMPTIONS` goes before.
        builder.preemption_bound = builder.preemption_bound.or(self.preemptions);
        builder.max_branches = 20_000;
        builder.check(move || {
            counted.fetch_add(1, Ordering::Relaxed);
            run();
        });
        orders.load(Ordering::Relaxed)
    }
}
