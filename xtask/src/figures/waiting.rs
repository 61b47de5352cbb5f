//! Summarizes the lab's cases of waiting on both brokers.

use super::figure::Figure;
use super::rows::{self, Row};
use crate::outcome::Ended;

const HEADER: &str = "| situation | client | median (ms) | p99 (ms) | longest (ms) | calls/s |";

/// Returns the rows that have a peer, grouped by their situation.
pub(super) fn table(kafka: &str, rocketmq: &str) -> Ended<String> {
    let mut all = Vec::new();
    for (broker, output) in [("Kafka", kafka), ("RocketMQ", rocketmq)] {
        all.extend(rows::read(output, HEADER)?.into_iter().map(|row| (broker, row)));
    }
    all.retain(|(_, row)| !row.text(0).starts_with("under a limit"));
    let situations: Vec<_> = all.iter().map(|(_, row)| row.text(0)).collect();
    all.sort_by_key(|(_, row)| situations.iter().position(|it| *it == row.text(0)));
    all.into_iter().map(|(broker, row)| line(broker, row)).collect()
}

fn line(broker: &str, row: Row<'_>) -> Ended<String> {
    let figure = |cell| match row.text(cell) {
        "starved" => Ok("starved".to_owned()),
        _ => row.number(cell).map(|it| Figure::single(it).with_decimals_max(0).to_string()),
    };
    let figures = [2, 4, 5].into_iter().map(figure).collect::<Ended<Vec<_>>>()?.join(" | ");
    Ok(format!("| {} | {broker} | {} | {figures} |\n", row.text(0), row.text(1)))
}
