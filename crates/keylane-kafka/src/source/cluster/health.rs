//! Records the connection errors and membership changes from which the status is derived.

use std::time::{Duration, Instant};

use keylane_source::SourceStatus;

use super::Cluster;
use crate::config::Options;
use crate::native::{Client, Code};
use crate::source::queues::Queues;

impl Cluster {
    pub(crate) fn status(&self) -> SourceStatus {
        self.reach.status()
    }

    /// Handles a line of librdkafka's log that may report a broken connection or session.
    pub(crate) fn on_log(
        &mut self,
        options: &Options,
        level: i32,
        facility: &str,
        text: &str,
        now: Instant,
    ) {
        // When a broker closes a connection, librdkafka raises no error. It only logs a warning or
        // a notice.
        if facility == "FAIL" && (4..=6).contains(&level) {
            let text = options.properties.redact(text);
            self.leaders.on_connection_error(&text, now);
            self.reach.on_disconnect(&text);
        } else if facility == "SESSTMOUT" {
            self.reach.on_session_timeout(options.properties.redact(text));
        }
    }

    /// Records an error of the client, and returns its description for the engine.
    pub(crate) fn on_client_error(&mut self, group: &str, code: Code, text: &str) -> String {
        self.reach.on_client_error(code, text);
        self.leaders.on_connection_error(text, Instant::now());
        match self.reach.status() {
            // "1/1 brokers are down" does not say which broker is down, or why.
            SourceStatus::Trouble(error) if code == Code::ALL_DOWN => error.to_string(),
            _ => format!("kafka group {group}: {text}"),
        }
    }

    pub(crate) fn on_throttle(&mut self, time: Duration, now: Instant) {
        self.reach.on_throttle(time, now);
    }

    pub(crate) fn throttle_delay(&self, now: Instant) -> Duration {
        self.reach.throttle_delay(now)
    }

    pub(crate) fn joined(&mut self) {
        self.reach.joined();
    }

    pub(crate) fn joining(&mut self) {
        self.reach.joining();
    }

    pub(crate) fn is_joining(&self) -> bool {
        self.reach.is_joining()
    }

    pub(crate) fn set_assigned(&mut self, queues: &Queues) {
        self.reach.set_assigned(queues.iter().map(|(queue, _)| queue.topic()));
    }

    pub(crate) fn on_handover(&mut self, generation: i32) {
        self.reach.on_handover(generation);
    }

    pub(crate) fn check_handover(&mut self, client: &Client) {
        self.reach.check_handover(|| client.generation());
    }

    /// Records a lost assignment for the health status. If a heartbeat has timed out, that timeout
    /// is recorded as the cause.
    pub(crate) fn count_rejoin(&mut self, has_lost_response: bool) {
        if has_lost_response {
            self.reach.on_session_timeout("a heartbeat has timed out".to_owned());
        }
        self.reach.on_assignment_lost();
    }
}
