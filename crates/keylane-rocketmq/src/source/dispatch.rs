//! Dispatches the brokers' responses and notifications to their handlers.

use std::cmp::Reverse;
use std::time::Instant;

use keylane_source::{QueueId, SourceEvent};

use super::Member;
use super::inbox::Incoming;
use super::queue::Next;
use super::status::Cause;
use crate::Error;

impl Member {
    pub(super) fn handle(&mut self, incoming: Incoming, now: Instant) {
        if let Some((error, queues)) = incoming.failure() {
            queues.into_iter().for_each(|queue| self.note_reachability(queue, Some(error), now));
        }
        match incoming {
            Incoming::Woken => {}
            Incoming::Notified => self.group.notified(now),
            Incoming::Disconnected { address, error, was_working } => {
                // A connection that never worked is no news about the broker: an outage would
                // otherwise restart the wait for its locks with each attempt to reconnect.
                if was_working {
                    self.group.suspect_lock_loss(&address, &error, now);
                }
                self.handle_disconnect(&address, error, now)
            }
            Incoming::OffsetsMoved { offsets } => self.offsets_moved(offsets),
            Incoming::Route { topic, answer } => self.handle_route(&topic, answer, now),
            Incoming::Heartbeat { address, answer } => self.handle_heartbeat(&address, answer, now),
            Incoming::Registration { topic, broker, found } => {
                self.group.handle_registration(&topic, broker, found, now);
            }
            Incoming::MembersPolled { address, members } => {
                self.group.members_polled(&address, members.as_deref(), now);
            }
            Incoming::Roster { broker, members } => self.rosters.record(broker, members, now),
            Incoming::End { queue, answer } => self.handle_end(queue, answer, now),
            Incoming::Members { topic, address, answer } => {
                self.handle_members(&topic, &address, answer, now);
            }
            Incoming::Subscriptions { address, answer } => {
                self.handle_subscriptions(&address, answer, now)
            }
            Incoming::LookedUp { queue, look_up, answer } => {
                self.handle_lookup(queue, look_up, answer)
            }
            Incoming::SeekResolved { queue, generation, answer } => {
                self.handle_seek(queue, generation, answer, now)
            }
            Incoming::SeekInexact { queue, generation } => {
                self.handle_inexact_seek(queue, generation)
            }
            Incoming::SeekDenied { queue, generation, bound } => {
                self.request_bound(queue, generation, bound)
            }
            Incoming::Sampled { queue, found } => self.handle_sample(queue, found, now),
            Incoming::Pulled { queue, generation, sent, spent, answer } => {
                if let Some((permit, transfer)) = spent {
                    self.release_permit(queue, permit, transfer, now);
                }
                self.handle_pull(queue, generation, sent, answer, now);
            }
            Incoming::WindowPulled { queue, generation, pull, spent, answer } => {
                if let Some((permit, transfer)) = spent {
                    self.release_permit(queue, permit, transfer, now);
                }
                self.handle_window_pull(queue, generation, pull, answer, now);
            }
            Incoming::Checked { queue, generation, asked, answer } => {
                self.handle_check(queue, generation, asked, answer, now);
            }
            Incoming::Verified { queue, witness, answer } => {
                self.handle_verification(queue, witness, answer, now);
            }
            Incoming::CheckLookup(lookup) => self.continue_check(lookup, now),
            Incoming::Committed { commit, answer } => self.handle_commit(commit, answer, now),
            Incoming::ReadBack { commit, answer } => self.handle_read_back(commit, answer),
            Incoming::MembersBeforeLock { address, answer } => {
                self.handle_claimants(&address, answer, now)
            }
            Incoming::Locked { request, answer } => self.handle_lock(request, answer, now),
            Incoming::ProbeLocked { request, answer } => self.unlock_probe(request, answer),
            Incoming::ProbeUnlocked { request, answer } => self.handle_probe(request, answer, now),
            Incoming::Unlocked { queues, answer } => self.handle_unlock(queues, answer, now),
            Incoming::Settled { asked, answer } => self.handle_start(asked, answer, now),
            Incoming::Examined { case, cause } => self.handle_examination(case, cause),
            Incoming::Status { request, responder } => {
                responder.respond(self.status_response(&request, now).as_bytes());
            }
            Incoming::Resend { address, resend, responder } => {
                self.resend(&address, resend, responder);
            }
            Incoming::Unregistered { .. } => {}
        }
    }

    fn handle_disconnect(&mut self, address: &str, error: Error, now: Instant) {
        self.handle_disruption(|_, master| master.is_none_or(|master| master == address));
        self.group.disconnected(address, error, now);
        self.locks.handle_disconnect(address);
        self.offsets.handle_connection_loss();
    }

    /// Updates the queue's error state after a response, and carries out its next action. `cause`
    /// classifies the error, if there is one.
    pub(super) fn apply_next(&mut self, id: QueueId, next: Next, cause: Cause) {
        match &next {
            Next::Stale => {}
            Next::Trouble(SourceEvent::QueueError { error, .. }, _) => {
                self.queue_errors.insert(id, error.clone(), cause);
            }
            _ => self.queue_errors.remove(id),
        }
        match next {
            Next::Go => self.schedule(id),
            Next::At(at) => {
                self.alarms.push(Reverse((at, id)));
                self.schedule(id);
            }
            Next::Stop(event) => self.out_of_range(event),
            Next::Diverged(divergence) => self.examine_divergence(id, divergence),
            Next::Trouble(event, at) => {
                self.events.push_back(event);
                self.alarms.push(Reverse((at, id)));
            }
            Next::Stale => {}
        }
    }
}
