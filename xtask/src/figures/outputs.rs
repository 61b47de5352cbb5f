//! The tables of the ways to copy one topic to another.

use super::figure::Figure;
use super::rows;
use crate::outcome::{Ended, Failure};

/// The name of each way in the benchmark's output, with its label.
type Labels = &'static [(&'static str, &'static str)];

const OUTPUTS: (&str, &str) = ("outputs", "**outputs**");
const BARE: (&str, &str) = ("bare", "bare threads");

pub(super) const KAFKA: Labels = &[
    BARE,
    ("loop", "a plain loop"),
    ("java", "Parallel Consumer"),
    ("lingering", "`send`, with `linger.ms=5`"),
    ("send", "`send`"),
    ("async", "`send_async`"),
    ("transactions", "outputs, exactly once"),
    OUTPUTS,
];

pub(super) const ROCKETMQ: Labels = &[
    BARE,
    ("batches", "`send_batch` by hand"),
    ("java", "Java's orderly listener"),
    ("send", "`send_sharded`"),
    OUTPUTS,
];

/// Splits the output into its table of rates and its table of delays.
fn tables(output: &str) -> (&str, &str) {
    output
        .split_once("\n\n| way | round trip")
        .map_or((output, ""), |(rates, _)| output.split_at(rates.len()))
}

/// Returns the rows, each with the ratio of the outputs' rate to its own.
pub(super) fn table(output: &str, labels: Labels) -> Ended<String> {
    let header =
        "| way | call ms | msg/s | CPU µs per message | checked | repeats | msg/s by round";
    let rows = rows::read(tables(output).0, header)?;
    let mut table = String::new();
    for row in &rows {
        // The page states that there were three windows, and no repeats.
        row.numbers::<3>(6)?;
        if row.text(5) != "0" {
            return Err(Failure::other(row.text(0), "it has repeated outputs"));
        }
        let call = row.text(1);
        let outputs = rows.iter().find(|other| [other.text(0), other.text(1)] == [OUTPUTS.0, call]);
        let outputs = outputs.ok_or_else(|| Failure::other(row.text(0), "no row has outputs"))?;
        let rate = Figure::median(row.number(2)?);
        let ratio = match row.text(0) == OUTPUTS.0 {
            true => String::new(),
            false => Figure::median(outputs.number(2)?).over(rate).to_string(),
        };
        let cpu = Figure::median(row.number(3)?).with_decimals_max(1);
        table += &format!("| {call} ms | {} | {rate} | {cpu} | {ratio} |\n", row.label(0, labels)?);
    }
    Ok(table)
}

/// Returns the rows with a broker's delays.
pub(super) fn delays(broker: &str, output: &str, labels: Labels) -> Ended<String> {
    let header = "| way | round trip ms | msg/s | p50 ms | p99 ms | other records/s";
    let mut table = String::new();
    for row in rows::read(tables(output).1, header)? {
        let [p50, p99] = [row.number(3)?, row.number(4)?].map(Figure::single);
        let records = row.number(5)?;
        let load = format!("{} ms | {}", row.text(1), row.text(2));
        let way = row.label(0, labels)?;
        table += &format!("| {broker} | {load} | {way} | {p50} | {p99} | {records:.0} |\n");
    }
    Ok(table)
}

#[cfg(test)]
mod tests {
    use super::*;

    const OUTPUT: &str = "\
        | way | call ms | msg/s | CPU µs per message | checked | repeats | msg/s by round |\n\
        | loop | 0 | 400400 | 2.04 | 9 | 0 | 1 / 2 / 3 |\n\
        | outputs | 0 | 300000 | 3.00 | 9 | 0 | 1 / 2 / 3 |\n\
        | bare | 1 | 60000 | 5.00 | 0 | 0 | 1 / 2 / 3 |\n\
        | outputs | 1 | 57000 | 14.00 | 9 | 0 | 1 / 2 / 3 |\n\
        \n| way | round trip ms | msg/s | p50 ms | p99 ms | other records/s |\n\
        | outputs | 50 | 21 | 51.2 | 104.0 | 7.9 |\n";

    #[test]
    fn a_ratio_refers_to_the_outputs_with_the_same_call() {
        let expected = "| 0 ms | a plain loop | 400,000 | 2.0 | 0.75 |\n\
            | 0 ms | **outputs** | 300,000 | 3.0 |  |\n\
            | 1 ms | bare threads | 60,000 | 5.0 | 0.95 |\n\
            | 1 ms | **outputs** | 57,000 | 14.0 |  |\n";
        assert_eq!(table(OUTPUT, KAFKA).unwrap(), expected);
        assert!(table(&OUTPUT.replace("9 | 0", "9 | 1"), KAFKA).is_err());
        let expected = "| Kafka | 50 ms | 21 | **outputs** | 51 | 100 | 8 |\n";
        assert_eq!(delays("Kafka", OUTPUT, KAFKA).unwrap(), expected);
    }
}
