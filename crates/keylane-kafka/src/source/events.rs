//! Passes each of librdkafka's events and log lines to the parts that it concerns.

use std::time::Instant;

use keylane_source::{Offset, QueueId, ResetCause};

use super::cluster::report_growth;
use super::context::context;
use super::group::remedy;
use super::offsets::report_reset;
use super::{EVENTS_PER_ROUND, KafkaSource};
use crate::native::{Code, Event};

impl KafkaSource {
    /// Returns whether the consumer's event queue was drained.
    pub(super) fn serve_events(&mut self, now: Instant) -> bool {
        self.clients.serve_stable_events();
        let since = self.clients.take_events_since();
        for _ in 0..EVENTS_PER_ROUND {
            let Some(event) = self.client.next_event() else { return true };
            match event {
                Event::Assign(_) | Event::Revoke(_) if self.closed => {
                    self.client.unassign_while_closing();
                }
                Event::Assign(partitions) => self.on_assign(&partitions),
                Event::Revoke(partitions) => self.on_revoke(&partitions, now),
                Event::Error { code, fatal, text } => self.on_client_error(code, fatal, &text),
                Event::TokenWanted => self.client.refresh_token(),
                Event::Log { level, facility, text } => {
                    self.detect_recreation(&text);
                    report_growth(&facility, &text, &self.options.problems);
                    self.group.on_log(&context!(self), &facility, &text, since, now);
                    self.cluster.on_log(&self.options, level, &facility, &text, now);
                    if level <= self.options.log_level {
                        log_line(level, &facility, &self.options.properties.redact(&text));
                    }
                }
                _ => {}
            }
        }
        self.clients.defer_events(since);
        false
    }

    fn on_client_error(&mut self, code: Code, fatal: bool, text: &str) {
        if code == Code::GROUP_DENIED && !self.options.uses_group {
            return; // librdkafka looks for the coordinator in any case.
        }
        let mut text = self.options.properties.redact(text) + &remedy(&self.options, code);
        if fatal && !self.closed {
            let cx = &mut context!(self);
            let error = self.group.on_fatal(cx, &mut self.replacement, code, &text, Instant::now());
            let Some(error) = error else { return };
            text = error;
        }
        let text = self.cluster.on_client_error(&self.options.group, code, &text);
        if code == Code::TRANSPORT && !fatal {
            // Only one broker's connection has failed. "All brokers are down" has its own code.
            log::debug!("{text}");
            return;
        }
        self.group.on_client_error(code);
        self.outbox.push_client_error(code, fatal, text);
    }

    fn detect_recreation(&mut self, log_line: &str) {
        if let Some(previous) = self.cluster.detect_move(log_line) {
            let queues: Vec<_> = self.queues.iter().map(|(queue, _)| queue).collect();
            self.lose(&queues);
            self.replacement.on_failure(format!(
                "must rejoin the group: its servers now belong to another cluster than {previous:?}"
            ));
            return self.signal.activity();
        }
        for queue in self.cluster.detect_topic_id(&self.queues, log_line) {
            if self.cluster.has_other_topic_id(&mut self.queues, queue) {
                self.report_recreated(queue);
            }
        }
    }

    /// Reports a reset to offset 0 for a partition of a recreated topic. If the new topic has
    /// already lost its first records, the next fetch reports that gap.
    pub(super) fn report_recreated(&mut self, queue: QueueId) {
        let cx = &mut context!(self);
        self.committer.on_recreated(cx, queue);
        report_reset(cx, queue, ResetCause::recreated(Offset::ZERO));
    }
}

/// Logs a line from librdkafka at the level that corresponds to its syslog level.
fn log_line(level: i32, facility: &str, text: &str) {
    let level = match level {
        0..=3 => log::Level::Error,
        4 => log::Level::Warn,
        5 | 6 => log::Level::Info,
        _ => log::Level::Debug,
    };
    log::log!(target: "librdkafka", level, "{facility}: {text}");
}
