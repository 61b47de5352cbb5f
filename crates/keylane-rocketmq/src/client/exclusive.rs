//! Sends requests on connections of their own, from the client's [pool](super::pool).

use std::sync::Arc;
use std::time::Instant;

use super::calls::{Call, ConnectionId, Reply};
use super::link::Link;
use super::pool::Reservation;
use super::{Client, NoopListener};
use crate::Error;
use crate::wire::request::Request;

/// A request that waits for a connection.
pub(super) struct Waiting {
    request: Request,
    call: Call,
    /// Whether a new connection for it has failed before. One failure shows no limit, because a
    /// load balancer may have chosen a server that is restarting.
    was_refused: bool,
}

impl Client {
    pub(super) fn call_exclusively(&self, address: &str, request: Request, call: Call) {
        let waiting = Waiting { request, call, was_refused: false };
        self.0.pool.lock().push(address, waiting, Instant::now());
        self.send_waiting(address);
    }

    /// Sends the waiting requests for which there is a connection.
    fn send_waiting(&self, address: &str) {
        loop {
            let open = || self.open_link(address, Arc::new(NoopListener));
            let Some(next) = self.0.pool.lock().pop(address, Instant::now(), open) else { return };
            match next {
                // This is no timeout, which would count as a failure of the broker.
                (waiting, Ok(_)) if waiting.call.deadline <= Instant::now() => {
                    let error = format!("{address} has no free connection; raise its limit");
                    waiting.call.reply.complete(Err(Error::unsent(error)));
                }
                (waiting, Ok((link, reservation))) => {
                    self.send_reserved(address, &link, reservation, waiting);
                }
                (waiting, Err(error)) => waiting.call.reply.complete(Err(error)),
            }
        }
    }

    fn send_reserved(
        &self,
        address: &str,
        link: &Link,
        reservation: Reservation,
        waiting: Waiting,
    ) {
        let Waiting { request, call, was_refused } = waiting;
        // A new connection that fails while the shared one works was refused, not lost.
        let shared = if link.has_received() { None } else { self.shared_connection(address) };
        let retry = shared.map(|shared| (shared, request.clone(), call.repeater()));
        let weak = self.downgrade();
        let address = address.to_owned();
        let finish = |reply: Reply| {
            Reply::new(move |answer| {
                let Some(client) = weak.upgrade() else { return reply.complete(answer) };
                let mut accepted = None;
                if answer.as_ref().is_err_and(Error::is_unreachable) {
                    accepted = client.0.pool.lock().remove(&address, &reservation);
                }
                // Release the link first, so that a request sent by `reply` can reuse it.
                drop(reservation);
                let retry = retry.filter(|it| client.shared_connection(&address) == Some(it.0));
                match (accepted, retry) {
                    (Some(0), Some(_)) if was_refused => {
                        reply.complete(Err(Error::unsent(format!(
                            "{address} refuses a second connection; raise its connection limit"
                        ))))
                    }
                    (Some(accepted), Some((_, request, repeat))) => {
                        if was_refused {
                            client.limit_pool(&address, accepted);
                        }
                        let waiting = Waiting { request, call: repeat(reply), was_refused: true };
                        client.0.pool.lock().push(&address, waiting, Instant::now());
                    }
                    _ => reply.complete(answer),
                }
                client.send_waiting(&address);
            })
        };
        link.call(request, call.map_reply(finish));
    }

    fn limit_pool(&self, address: &str, accepted: usize) {
        if self.0.pool.lock().limit(address, accepted, Instant::now()) {
            log::info!("rocketmq: {address} has refused a connection; pulls now share fewer");
        }
    }

    fn shared_connection(&self, address: &str) -> Option<ConnectionId> {
        self.0.links.lock().as_ref()?.get(address)?.link().working_connection()
    }

    /// Returns the number of requests to this address that have or await an exclusive connection.
    pub(crate) fn exclusive_requests(&self, address: &str) -> usize {
        self.0.pool.lock().requests(address)
    }
}
