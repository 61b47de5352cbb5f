//! Saves how long each message has been failing in the queue's
//! [history](crate::pipeline::shared::history). The next epoch restores that time, so that
//! `give_up_after` does not restart.

use std::time::Instant;

use keylane_source::Message;

use crate::pipeline::shard::fill::admit::ShardFlow;
use crate::pipeline::shard::{Call, Shard, Verdict, Verdicts};
use crate::pipeline::shared::chunk::Tag;
use crate::pipeline::shared::epoch::Epoch;
use crate::pipeline::shared::failure::{Candidacy, Input, Restored, Suspicion};
use crate::pipeline::shared::history::PastFailure;

impl Shard {
    /// Saves the failures of an epoch, before [`end_epoch`](Self::end_epoch) drops its messages.
    pub(crate) fn save_failures(&self, epoch: &Epoch, now: Instant) {
        let history = &epoch.history;
        if self.settings.one_lane {
            let firsts = self.lanes.iter().filter_map(|lane| lane.first());
            for held in firsts.filter(|held| held.epoch.number == epoch.number) {
                // The lane's last failed batch may be split already, so that only its poison is left.
                if held.batching.is_part() || held.tag.failed_at().is_some() {
                    history.save_split(&held.message);
                }
            }
        }
        if !self.flow.shared.limits_failures {
            return;
        }
        let openings = self.flow.view.openings;
        let waiting =
            self.lanes.iter().filter_map(|lane| lane.first()).chain(self.intake.returned());
        let waiting = waiting.map(|held| (&held.message, &held.tag, &*held.epoch));
        let running =
            self.in_flight.messages().map(|active| (active.message, active.tag, active.epoch));
        for (message, tag, of) in waiting.chain(running) {
            let age = tag.failed_at().and_then(|_| {
                tag.failure().failing_for(self.flow.shared.outage_time_of(tag, now), now)
            });
            let Suspicion { first_failure, is_suspect, is_topic_down, candidacy, .. } =
                tag.failure().suspicion();
            if of.number != epoch.number || (age.is_none() && first_failure.is_none()) {
                continue;
            }
            // The wait of a malformed message does not count if it later fails for another reason.
            let is_refund_due =
                tag.failure().malformed_since().is_some() || self.flow.shared.is_refund_due(tag);
            let counts = is_suspect || !is_refund_due;
            if counts || candidacy != Candidacy::None {
                let past = PastFailure {
                    age: if counts { age } else { None },
                    first_failure: if counts { first_failure } else { None },
                    ended_at: now,
                    openings,
                    is_suspect,
                    is_topic_down: counts && is_topic_down,
                    candidacy,
                };
                history.save(message, past);
            }
        }
    }
}

impl ShardFlow {
    /// [Restores](restore) the failure history of each failed message of a call.
    pub(super) fn restore_failures(&self, call: &mut Call, verdicts: &Verdicts, now: Instant) {
        let epochs = call.runs.iter().flat_map(|run| std::iter::repeat_n(&*run.epoch, run.len));
        let messages = call.messages.iter().zip(&mut call.tags).zip(epochs);
        for (((message, tag), epoch), verdict) in messages.zip(&verdicts.all) {
            if matches!(verdict, Verdict::Final(resolution) if resolution.is_failure()) {
                restore((message, tag, epoch), self, now);
            }
        }
    }
}

/// For a message that has just failed, restores how long it was failing in earlier epochs. This
/// must happen before the failure is reported to flow control, so that an outage also resets the
/// restored time.
pub(in crate::pipeline::shard) fn restore(
    (message, tag, epoch): (&Message, &mut Tag, &Epoch),
    flow: &ShardFlow,
    now: Instant,
) {
    if !epoch.is_open() {
        return;
    }
    let is_probe = tag.failure().suspicion().fetched_at.is_some();
    let fetched_at = if is_probe { epoch.history.fetched_by(message.offset()) } else { None };
    let past = epoch.history.take(message);
    if fetched_at.is_none() && past.is_none() {
        return;
    }
    let has_opened = past.is_some_and(|past| {
        let tenant = flow.shared.tenants.as_ref().zip(tag.tenant());
        flow.shared.view().openings != past.openings
            || tenant.is_some_and(|(table, tenant)| table.has_opened_since(tenant, past.ended_at))
    });
    let outage_time = flow.shared.outage_time_of(tag, now);
    tag.apply(Input::Restored(Restored { fetched_at, past, has_opened, outage_time, now }));
}
