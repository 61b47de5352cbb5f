//! The status and the metrics of a service's routes.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use keylane::status::{TenantState, TenantStatus};
use keylane::{Ack, Consumer, DeadLetter, DeadLetterSink};
use metrics::{Label, counter, describe_counter, describe_gauge, gauge};

use super::text;
use crate::protocol::RouteStatus;
use crate::route::RoutePlans;
use crate::source::Sink;

/// The number of stored dead letters of each route. The engine has the routes' other counts.
#[derive(Clone, Default)]
pub(crate) struct RouteCounts(Arc<BTreeMap<String, AtomicU64>>);

impl RouteCounts {
    pub(crate) fn new(routes: &RoutePlans) -> Self {
        let zero = routes.iter().map(|route| (route.topic().to_owned(), AtomicU64::new(0)));
        Self(Arc::new(zero.collect()))
    }

    /// Wraps the sink to count its dead letters, if there are routes.
    pub(crate) fn watch_sink(&self, sink: Sink) -> Sink {
        if self.0.is_empty() {
            sink
        } else {
            Sink(Box::new(Counted { sink, counts: self.clone() }))
        }
    }

    /// Describes each route. The engine lists those with unfinished messages among its `tenants`.
    pub(super) fn status(&self, consumer: &Consumer, tenants: &[TenantStatus]) -> Vec<RouteStatus> {
        let describe = |(topic, letters): (&String, &AtomicU64)| {
            let busy =
                tenants.iter().find(|status| status.tenant.bytes() == Some(topic.as_bytes()));
            let (succeeded, failed) = consumer.topic_results(topic);
            let state = busy.map_or(TenantState::Active, |status| status.state);
            RouteStatus {
                route: topic.clone(),
                state: text(state).unwrap_or_default(),
                waiting: busy.map_or(0, |status| status.waiting),
                running: busy.map_or(0, |status| status.running),
                age: busy.map(|status| status.age.as_secs_f64()),
                error: busy.and_then(|status| status.error.clone()),
                succeeded,
                failed,
                dead_lettered: letters.load(Ordering::Relaxed),
                ..RouteStatus::default()
            }
        };
        self.0.iter().map(describe).collect()
    }

    /// Records each route's series, with these further labels.
    pub(super) fn record(&self, consumer: &Consumer, labels: &[Label]) {
        if self.0.is_empty() {
            return;
        }
        for route in self.status(consumer, &consumer.tenants(usize::MAX)) {
            let labels = [labels, &[Label::new("route", route.route)]].concat();
            let is_failing = u64::from(route.state == "failing");
            for (name, help, value) in [
                ("keylane_route_failing", "1 while the route's calls keep failing.", is_failing),
                ("keylane_route_running_calls", "The route's running calls.", route.running),
                ("keylane_route_waiting_messages", "The route's waiting messages.", route.waiting),
            ] {
                describe_gauge!(name, help);
                gauge!(name, labels.clone()).set(value as f64);
            }
            for (name, help, value) in [
                ("keylane_route_succeeded_messages_total", "Finished messages.", route.succeeded),
                ("keylane_route_failed_attempts_total", "Attempts that failed.", route.failed),
                ("keylane_route_dead_letters_total", "Stored dead letters.", route.dead_lettered),
            ] {
                describe_counter!(name, help);
                counter!(name, labels.clone()).absolute(value);
            }
        }
    }
}

struct Counted {
    sink: Sink,
    counts: RouteCounts,
}

impl DeadLetterSink for Counted {
    fn send(&mut self, letter: DeadLetter, ack: Ack) {
        let topic = letter.message.topic().to_owned();
        let counts = self.counts.clone();
        let count = move |result| match result {
            Ok(()) => {
                if let Some(letters) = counts.0.get(&topic) {
                    letters.fetch_add(1, Ordering::Relaxed);
                }
                ack.done();
            }
            Err(error) => ack.failed(error),
        };
        self.sink.send(letter, Ack::new(count));
    }

    fn topic(&self) -> Option<&str> {
        self.sink.topic()
    }

    fn close(&mut self) {
        self.sink.close();
    }
}
