//! Members, a broker and the link between them, in simulated time.
//!
//! The members use the real budget and the real choice of connections, with one pull per queue at
//! a time. Connections with waiting bytes share the link equally, and each carries its responses
//! in order. A proxy discards a response if too much waits on its connection.

use std::cmp::Reverse;
use std::collections::{BinaryHeap, VecDeque};
use std::time::{Duration, Instant};

use keylane_source::QueueId;

use super::{Budget, Line, Permit, RESPONSE_BYTES, Received, SLOTS_MAX, Transfer, slots_for};
use crate::client::Connection;
use crate::source::fetch::connection::{Demand, PROXY_UNSENT_MAX};

pub(super) const TIMEOUT: Duration = Duration::from_secs(5);
const SLOW_READ: Duration = Duration::from_millis(1_500);
/// When a long poll fails whose response was discarded.
const POLL_TIMEOUT: Duration = Duration::from_secs(11);
const RENEW_EVERY: Duration = Duration::from_secs(10);
const RENEWAL_BYTES_PER_QUEUE: usize = 80;

#[derive(Debug, Clone, Copy)]
pub(super) struct Setting {
    pub(super) megabits: u32,
    pub(super) round_trip: Duration,
    /// How many of ten pulls take [`SLOW_READ`] at the broker.
    pub(super) slow_tenths: u32,
    pub(super) message_bytes: usize,
    pub(super) queues: u32,
    /// Whether a member starts with a long poll in each queue, all of which return at once.
    pub(super) is_burst: bool,
    pub(super) has_proxy: bool,
}

impl Setting {
    pub(super) fn response_bytes(&self) -> usize {
        self.message_bytes * (RESPONSE_BYTES / self.message_bytes).clamp(1, 32)
    }

    /// The most pulls of one member that the memory bound allows.
    pub(super) fn pulls_max(&self) -> usize {
        (SLOTS_MAX / slots_for(self.response_bytes())).min(self.queues as usize)
    }

    pub(super) fn bytes_per_second(&self) -> f64 {
        f64::from(self.megabits) * 125_000.0
    }

    /// The mean response time on an idle link.
    pub(super) fn response_seconds(&self) -> f64 {
        (self.round_trip + SLOW_READ * self.slow_tenths / 10).as_secs_f64()
            + self.response_bytes() as f64 / self.bytes_per_second()
    }
}

#[derive(Debug, Default)]
pub(super) struct Measured {
    pub(super) bytes_per_second: f64,
    pub(super) slowest_pull: Duration,
    /// The number of responses of the member that has received the fewest.
    pub(super) fewest_responses: usize,
}

#[derive(Clone, Copy)]
enum Kind {
    Pull(QueueId, Permit),
    Poll(QueueId),
    Renewal,
}

#[derive(Clone, Copy)]
struct Request {
    member: usize,
    kind: Kind,
    connection: Connection,
    bytes: usize,
    sent: Duration,
    has_failed: bool,
}

/// A connection's waiting responses.
#[derive(Default)]
struct Flow {
    requests: VecDeque<usize>,
    unsent: usize,
    /// When the first of the responses began to arrive.
    began: Duration,
}

struct Member {
    budget: Budget,
    /// The first of its flows, which are the shared, the live and the bulk connection.
    flows: usize,
    renewed: Duration,
    responses: usize,
}

pub(super) struct Model {
    pub(super) setting: Setting,
    /// Whether the budgets stay at their maximum, so that only the memory bound limits the pulls.
    pub(super) is_unlimited: bool,
    start: Instant,
    now: Duration,
    members: Vec<Member>,
    requests: Vec<Request>,
    /// When each request's response reaches the link, or the request fails.
    due: BinaryHeap<Reverse<(Duration, usize)>>,
    flows: Vec<Flow>,
    /// The bytes that a flow would have received if it had always been active.
    served: f64,
    /// The active flows, by the value of `served` at which their first response is complete. The
    /// bits of positive floats have the same order as their values.
    active: BinaryHeap<Reverse<(u64, usize)>>,
    carried: f64,
    reads: u32,
    random: u32,
    polls: usize,
    slowest_pull: Duration,
    longest_without_renewal: Duration,
}

impl Model {
    pub(super) fn new(setting: Setting, members: usize) -> Self {
        let mut model = Self {
            setting,
            is_unlimited: false,
            start: Instant::now(),
            now: Duration::ZERO,
            members: Vec::new(),
            requests: Vec::new(),
            due: BinaryHeap::new(),
            flows: Vec::new(),
            served: 0.0,
            active: BinaryHeap::new(),
            carried: 0.0,
            reads: 0,
            random: 1,
            polls: 0,
            slowest_pull: Duration::ZERO,
            longest_without_renewal: Duration::ZERO,
        };
        for _ in 0..members {
            model.join();
        }
        model
    }

    pub(super) fn join(&mut self) {
        let member = self.members.len();
        let budget = Budget::new(TIMEOUT);
        let flows = self.flows.len();
        self.members.push(Member { budget, flows, renewed: self.now, responses: 0 });
        self.flows.resize_with(flows + 3, Flow::default);
        let setting = self.setting;
        for index in 0..setting.queues {
            let queue = QueueId::on_broker("t", "a", index);
            if setting.is_burst {
                let bytes = if setting.has_proxy {
                    setting.message_bytes
                } else {
                    setting.response_bytes()
                };
                let connection = self.connection(Demand::default());
                self.send(member, Kind::Poll(queue), connection, bytes, Duration::ZERO);
                self.polls += 1;
            } else {
                self.members[member].budget.request(queue, Line::Lagging);
            }
        }
        self.renew(member, Duration::ZERO);
        self.send_pulls(member);
    }

    pub(super) fn run_for(&mut self, seconds: u64) -> Measured {
        let end = self.now + Duration::from_secs(seconds);
        self.run_until(|model| model.now >= end)
    }

    /// Runs until no long poll is left, and the members have had this many responses on average.
    pub(super) fn run_responses(&mut self, responses: usize) -> Measured {
        let all = responses * self.members.len();
        let received = |model: &Self| model.members.iter().map(|m| m.responses).sum::<usize>();
        self.run_until(|model| model.polls == 0 && received(model) >= all)
    }

    pub(super) fn budget(&self) -> &Budget {
        &self.members[0].budget
    }

    pub(super) fn now(&self) -> Instant {
        self.start + self.now
    }

    /// Returns the longest time for which a member's lease was not renewed.
    pub(super) fn longest_without_renewal(&self) -> Duration {
        let ongoing = self.members.iter().map(|member| self.now - member.renewed);
        ongoing.fold(self.longest_without_renewal, Duration::max)
    }

    fn run_until(&mut self, is_done: impl Fn(&Self) -> bool) -> Measured {
        let began = self.now;
        self.carried = 0.0;
        self.slowest_pull = Duration::ZERO;
        for member in &mut self.members {
            member.responses = 0;
        }
        while !is_done(self) {
            self.step();
        }
        Measured {
            bytes_per_second: self.carried / (self.now - began).as_secs_f64(),
            slowest_pull: self.slowest_pull,
            fewest_responses: self.members.iter().map(|member| member.responses).min().unwrap(),
        }
    }

    fn step(&mut self) {
        let Reverse((due, request)) = *self.due.peek().unwrap_or(&Reverse((Duration::MAX, 0)));
        let flows = self.active.len() as f64;
        let rate = self.setting.bytes_per_second() / flows;
        if let Some(&Reverse((target, flow))) = self.active.peek() {
            let left = (f64::from_bits(target) - self.served).max(0.0);
            let complete = self.now + Duration::from_secs_f64(left / rate);
            let bytes = if complete <= due { left } else { (due - self.now).as_secs_f64() * rate };
            self.served += bytes;
            self.carried += bytes * flows;
            if complete <= due {
                self.now = complete;
                self.active.pop();
                return self.complete_first(flow);
            }
        }
        self.now = due;
        self.due.pop();
        self.enqueue(request);
    }

    fn enqueue(&mut self, id: usize) {
        let request = self.requests[id];
        if request.has_failed {
            return self.handle(request, Duration::ZERO);
        }
        let shared = self.members[request.member].flows;
        let index = match request.connection {
            Connection::Shared => shared,
            Connection::Live => shared + 1,
            Connection::Bulk => shared + 2,
            Connection::Exclusive => {
                self.flows.push(Flow::default());
                self.flows.len() - 1
            }
        };
        let flow = &mut self.flows[index];
        if self.setting.has_proxy && flow.unsent > PROXY_UNSENT_MAX {
            self.requests[id].has_failed = true;
            let is_poll = matches!(request.kind, Kind::Poll(_));
            let timeout = if is_poll { POLL_TIMEOUT } else { TIMEOUT };
            return self.due.push(Reverse((request.sent + timeout, id)));
        }
        flow.unsent += request.bytes;
        flow.requests.push_back(id);
        if flow.requests.len() == 1 {
            self.begin_first(index);
        }
    }

    fn begin_first(&mut self, flow: usize) {
        let Some(&id) = self.flows[flow].requests.front() else { return };
        self.flows[flow].began = self.now;
        let target = self.served + self.requests[id].bytes as f64;
        self.active.push(Reverse((target.to_bits(), flow)));
    }

    fn complete_first(&mut self, index: usize) {
        let flow = &mut self.flows[index];
        let request = self.requests[flow.requests.pop_front().unwrap()];
        flow.unsent -= request.bytes;
        let transfer_time = self.now - flow.began;
        self.begin_first(index);
        self.handle(request, transfer_time);
    }

    fn handle(&mut self, request: Request, transfer_time: Duration) {
        let ended = self.now();
        let took = self.now - request.sent;
        let member = &mut self.members[request.member];
        match request.kind {
            Kind::Renewal if request.has_failed || took > TIMEOUT => {
                return self.renew(request.member, Duration::ZERO);
            }
            Kind::Renewal => {
                let waited = self.now - std::mem::replace(&mut member.renewed, request.sent);
                self.longest_without_renewal = self.longest_without_renewal.max(waited);
                return self.renew(request.member, RENEW_EVERY);
            }
            Kind::Poll(queue) => {
                self.polls -= 1;
                member.budget.request(queue, Line::Lagging);
            }
            Kind::Pull(queue, permit) => {
                let sent = self.start + request.sent;
                let received = Received {
                    bytes: request.bytes,
                    sent,
                    ended,
                    transfer_time,
                    lacks_connections: false,
                };
                member.budget.release(permit, Transfer::Received(received), ended);
                member.budget.request(queue, Line::Lagging);
                member.responses += 1;
                self.slowest_pull = self.slowest_pull.max(took);
            }
        }
        self.send_pulls(request.member);
    }

    fn send_pulls(&mut self, member: usize) {
        let bytes = self.setting.response_bytes();
        if self.is_unlimited {
            self.members[member].budget.limit = SLOTS_MAX;
        }
        let is_slow = self.members[member].budget.is_slow(self.now());
        let demand =
            Demand { is_pipelined: false, may_return_backlog: true, is_slow, last_bytes: bytes };
        while let Some((queue, line)) = self.members[member].budget.next_in_line() {
            let permit = self.members[member].budget.take(line, Some(bytes));
            // Steps of 3 spread the slow reads evenly.
            self.reads = (self.reads + 3) % 10;
            let read =
                if self.reads < self.setting.slow_tenths { SLOW_READ } else { Duration::ZERO };
            // Sizes vary by a quarter, or the members' responses would all end at the same moment.
            self.random = self.random.wrapping_mul(1_664_525).wrapping_add(1_013_904_223);
            let bytes = bytes * (192 + (self.random >> 25) as usize) / 256;
            self.send(member, Kind::Pull(queue, permit), self.connection(demand), bytes, read);
        }
    }

    fn renew(&mut self, member: usize, after: Duration) {
        let bytes = RENEWAL_BYTES_PER_QUEUE * self.setting.queues as usize;
        self.send(member, Kind::Renewal, Connection::Shared, bytes, after);
        self.requests.last_mut().unwrap().sent += after;
    }

    fn connection(&self, demand: Demand) -> Connection {
        if self.setting.has_proxy { demand.through_proxy() } else { demand.direct() }
    }

    fn send(
        &mut self,
        member: usize,
        kind: Kind,
        connection: Connection,
        bytes: usize,
        delay: Duration,
    ) {
        let sent = self.now;
        self.due.push(Reverse((sent + delay + self.setting.round_trip, self.requests.len())));
        self.requests.push(Request { member, kind, connection, bytes, sent, has_failed: false });
    }
}
