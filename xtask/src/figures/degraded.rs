//! The table of degraded conditions: a row per condition, and in each cell Keylane's result beside
//! that of the broker's usual client.

use super::figure::Figure;
use super::rows::{self, Row};
use crate::outcome::{Ended, Failure};

const HEADER: &str = "| condition | consumer | lost | out of order | overlaps | repeats | stall, s \
    | after repair, s | live wait, s | useful share | not ready, s | lost locks | log lines |";
/// The output's columns in the order of the template's, and the decimals that each has.
const COLUMNS: [(usize, usize); 7] = [(6, 1), (7, 1), (8, 1), (5, 0), (9, 2), (10, 1), (12, 0)];
const CONDITIONS: [(&str, &str); 17] = [
    ("narrow-10mbit", "10 Mbit/s"),
    ("narrow-6mbit", "6 Mbit/s"),
    ("narrowing-6mbit", "100, then 6 Mbit/s"),
    ("spread-6mbit", "6 Mbit/s, two brokers"),
    ("quota", "a quota"),
    ("ten-60mbit", "ten share 60 Mbit/s"),
    ("burst-1000kb", "a burst of 1 MB messages"),
    ("burst-8kb", "a burst in 96 queues"),
    ("slow-reads", "slow reads"),
    ("healthy", "only the deploy"),
    ("rtt-250ms", "round trip 250 ms"),
    ("rtt-1000ms", "round trip 1 s"),
    ("cut", "one member cut from one broker"),
    ("hole", "one member in a network hole"),
    ("hung", "a broker hangs"),
    ("killed", "a broker is killed"),
    ("restarted", "a broker restarts"),
];

pub(super) fn table(broker: &str, output: &str) -> Ended<String> {
    let mut table = String::new();
    for clients in rows::read(output, HEADER)?.chunk_by(|a, b| a.text(0) == b.text(0)) {
        let ours = clients[0];
        let name = ours.text(0);
        let failed = |why| Failure::other(name, why);
        let expected = if name.starts_with("ten-") { 1 } else { 2 };
        if ours.text(1) != "keylane" || clients.len() != expected {
            return Err(failed("expected a row for each client"));
        }
        // The page states this of Keylane, and names the other clients' faults.
        if (2..=4).any(|column| ours.text(column) != "0") {
            return Err(failed("Keylane lost, reordered or overlapped calls"));
        }
        let (condition, route) = name.rsplit_once('-').unwrap_or_default();
        let label = CONDITIONS.iter().find(|(known, _)| *known == condition);
        let (_, label) = label.ok_or_else(|| failed("the row has no label"))?;
        let proxy = if route == "proxy" { ", proxy" } else { "" };
        table += &format!("| {broker} | {label}{proxy} | {} ", cells(clients)?);
        table += &format!("| {} |\n", faults(clients[expected - 1]));
    }
    Ok(table)
}

fn cells(clients: &[Row<'_>]) -> Ended<String> {
    let mut cells = Vec::new();
    for (column, decimals) in COLUMNS {
        let mut figures = Vec::new();
        for row in clients {
            match row.text(column) {
                "-" => {}
                "failed" if figures.is_empty() => {}
                "failed" => figures.push("failed".to_owned()),
                _ => {
                    let figure = Figure::single(row.number(column)?);
                    figures.push(figure.with_decimals_max(decimals).to_string());
                }
            }
        }
        cells.push(figures.join(" / "));
    }
    Ok(cells.join(" | "))
}

fn faults(row: Row<'_>) -> String {
    let mut faults = Vec::new();
    for (column, what) in [(2, "missing"), (3, "out of order"), (4, "overlaps")] {
        if !matches!(row.text(column), "0" | "failed") {
            faults.push(format!("{} {what}", row.text(column)));
        }
    }
    faults.join(", ")
}

#[cfg(test)]
mod tests {
    use super::*;

    const OURS: &str =
        "| cut-direct | keylane | 0 | 0 | 0 | 1234 | 2.5 | - | 1.0 | - | 0.4 | 0 | 7 |";
    const THEIRS: &str = "| cut-direct | java | 0 | 0 | 3 | 0 | 61.2 | - | 0.1 | - | - | - | 90 |";

    #[test]
    fn a_cell_has_both_clients_and_the_last_one_the_other_clients_faults() {
        let expected = "| RocketMQ | one member cut from one broker | 2.5 / 61 |  | 1.0 / 0.1 \
            | 1,200 / 0 |  | 0.4 | 7 / 90 | 3 overlaps |\n";
        assert_eq!(table("RocketMQ", &[HEADER, OURS, THEIRS].join("\n")).unwrap(), expected);
    }

    #[test]
    fn a_missing_client_or_a_fault_of_keylane_is_an_error() {
        assert!(table("", &[HEADER, OURS].join("\n")).is_err());
        let lossy = OURS.replace("keylane | 0", "keylane | 1");
        assert!(table("", &[HEADER, &lossy, THEIRS].join("\n")).is_err());
    }
}
