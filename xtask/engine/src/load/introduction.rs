//! Describes what `load` is about to run: its messages, its source and its listener.

use indicatif::HumanCount;
use keylane_cli::csv::QueueBy;

use super::plan::{Input, Plan};
use super::run::shown;
use super::workload::Workload;
use crate::flags::SourceKind;
use crate::page;

/// Returns a paragraph about the first run, whose messages are `workload`.
pub(super) fn text(plan: &Plan, workload: &Workload) -> String {
    let count = HumanCount(workload.messages);
    let mut sentences = vec![format!("Consuming {count} {}, from {}.", input(plan), source(plan))];
    sentences.extend(routing(plan));
    let threads = match plan.shards {
        1 => "one thread".to_owned(),
        shards => format!("up to {shards} threads"),
    };
    sentences.push(format!("{} handles them on {threads}.", listener(plan)));
    sentences.join(" ")
}

/// Names the messages, as a phrase that follows their count.
pub(super) fn input(plan: &Plan) -> String {
    match &plan.input {
        Input::File { flights: true, .. } => "flights that left New York in 2013".to_owned(),
        Input::File { file, .. } => format!("rows of {file}"),
        Input::Synthetic(_) => "synthetic messages".to_owned(),
    }
}

/// Returns a sentence about the key and the queue of a row, or `None` if the input is not a file.
pub(super) fn routing(plan: &Plan) -> Option<String> {
    match &plan.input {
        Input::File { flights: true, .. } => {
            Some("Each airport is a queue, and each aircraft is a key.".to_owned())
        }
        Input::File { key, queue, .. } => {
            let queue = match queue {
                QueueBy::Column(column) => format!("the column {column:?}"),
                _ => "a hash of the key".to_owned(),
            };
            Some(format!("The key is the column {key:?}, and {queue} selects the queue."))
        }
        Input::Synthetic(_) => None,
    }
}

/// Describes the listener, as the subject of a sentence.
pub(super) fn listener(plan: &Plan) -> String {
    match plan.outage {
        Some(_) => "A listener that calls a simulated service".to_owned(),
        None => page::work(&shown(plan.work)),
    }
}

fn source(plan: &Plan) -> String {
    match (plan.source, &plan.dir) {
        (SourceKind::Log, None) => "a temporary embedded log".to_owned(),
        (SourceKind::Log, Some(dir)) => format!("the embedded log in {}", dir.display()),
        (SourceKind::Memory, _) => "memory".to_owned(),
        (SourceKind::Kafka, _) => "a new Kafka topic".to_owned(),
        (SourceKind::Rocketmq, _) => "a new RocketMQ topic".to_owned(),
    }
}
