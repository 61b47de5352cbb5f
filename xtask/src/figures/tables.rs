//! Turns each measurement's output into the rows of its Markdown table. The template has the
//! headers.

use std::collections::{BTreeMap, BTreeSet};

use serde::Deserialize;

use super::figure::{Figure, whole};
use super::rows::{self, Row};
use crate::outcome::{Ended, Failure};

fn table(output: &str, header: &str, cells: impl Fn(Row<'_>) -> Ended<String>) -> Ended<String> {
    rows::read(output, header)?
        .into_iter()
        .map(|row| Ok(format!("| {} |\n", cells(row)?)))
        .collect()
}

/// The cells of two medians and their ratio.
fn compared(rates: [f64; 2]) -> String {
    let [baseline, ours] = rates.map(Figure::median);
    format!("{baseline} | {ours} | {}", ours.over(baseline))
}

pub(super) fn threads(output: &str) -> Ended<String> {
    table(output, "threads | msg/s: bare key-sharded queue-locked", |row| {
        let threads = whole(row.number(0)?);
        let [bare, sharded, locked] = row.numbers(1)?.map(Figure::median);
        Ok(format!("{threads} | {bare} | {sharded} | {locked} | {}", sharded.over(bare)))
    })
}

pub(super) fn channels(output: &str, depth: &str) -> Ended<String> {
    table(output, "call, threads, keys | msg/s: by hand Keylane", |row| {
        let workload = row.label(0, &[("even", "even"), ("skewed", "skewed")])?;
        let [call, threads] = row.numbers(0)?.map(whole);
        Ok(format!("{depth} | {workload} | {call} ms | {threads} | {}", compared(row.numbers(1)?)))
    })
}

pub(super) fn options(output: &str) -> Ended<String> {
    let labels = [
        ("flow", "a timeout and the circuit breaker"),
        ("limit", "a `concurrency_limit` that is never reached"),
        ("rate", "a `rate_limit` that is never reached"),
        ("tenants", "100 tenants"),
        ("half", "a limit of half the threads"),
    ];
    table(output, "call, threads, option | msg/s: defaults option", |row| {
        let [_call, threads] = row.numbers(0)?.map(whole);
        Ok(format!("{} | {threads} | {}", row.label(0, &labels)?, compared(row.numbers(1)?)))
    })
}

pub(super) fn inputs(output: &str) -> Ended<String> {
    table(output, "input | compared with | msg/s: baseline Keylane | source thread", |row| {
        let (rates, source) = (compared(row.numbers(2)?), Figure::median(row.number(3)?));
        Ok(format!("{} | {} | {rates} | {source}", row.text(0), row.text(1)))
    })
}

pub(super) fn links(output: &str) -> Ended<String> {
    table(output, "case | settings | msg/s: loop Keylane | longest pause", |row| {
        let rates = compared(row.numbers(2)?);
        let pause = Figure::median(row.number(3)?).with_decimals_max(0);
        Ok(format!("{} | {} | {rates} | {pause}", row.text(0), row.text(1)))
    })
}

/// `labels` are the cells that name the broker and its usual client.
pub(super) fn idle(labels: &str, output: &str) -> Ended<String> {
    table(output, "queues | requests/s: usual Keylane", |row| {
        let [usual, ours] = row.numbers(1)?.map(Figure::single);
        Ok(format!("{labels} | {usual} | {ours} | {}", ours.over(usual)))
    })
}

pub(super) fn thread_memory(output: &str) -> Ended<String> {
    let figures = |line| str::strip_prefix(line, "kB per thread, by hand and Keylane: ");
    let found = output.lines().find_map(figures).and_then(|it| it.split_once(' '));
    let (by_hand, ours) = found.ok_or_else(|| Failure::other("inputs", "no memory per thread"))?;
    Ok(format!("{ours} kB in Keylane, and {by_hand} kB with channels by hand"))
}

pub(super) fn flights(output: &str) -> Ended<String> {
    #[derive(Deserialize)]
    struct Run {
        mode: String,
        delivered: f64,
        messages_per_s: f64,
    }
    let Run { mode, delivered, messages_per_s } =
        serde_json::from_str(output).map_err(|error| Failure::other("read the JSON", error))?;
    Ok(format!("| {mode} | {} | {} |\n", whole(delivered), Figure::single(messages_per_s)))
}

pub(super) fn task_per_key(output: &str) -> Ended<String> {
    let labels = [
        ("sleep", "sleeps 1 ms"),
        ("yield", "yields once"),
        ("ready", "returns at once"),
        ("many", "sleeps 1 ms"),
    ];
    table(output, "| msg/s: baseline keylane ratio", |row| {
        let (handler, keys) = (row.label(0, &labels)?, whole(row.number(0)?));
        let [baseline, ours, _ratio] = row.numbers(1)?;
        Ok(format!("{handler} | {keys} | {}", compared([baseline, ours])))
    })
}

pub(super) fn tenants(output: &str) -> Ended<String> {
    table(output, "source | options | quiet p50 ms | p99 ms", |row| {
        let latency = |cell| row.number(cell).map(|it| Figure::single(it).with_decimals_max(1));
        Ok(format!("{} | {} | {}", row.text(1), latency(2)?, latency(3)?))
    })
}

pub(super) fn peers(output: &str) -> Ended<String> {
    let header = "| setting | | msg/s | CPU s per million | peak MB | out of order | duplicates \
        | lost | msg/s by round";
    table(output, header, |row| {
        // The page states that there were three windows and that the checks passed, so verify both.
        row.numbers::<3>(8)?;
        if (5..8).any(|cell| row.text(cell) != "0") {
            return Err(Failure::other(row.text(1), "it reordered, repeated or lost messages"));
        }
        let (rate, peak) = (Figure::median(row.number(2)?), Figure::single(row.number(4)?));
        let cpu = Figure::median(row.number(3)?).with_decimals_max(1);
        Ok(format!("{} | {} | {rate} | {cpu} | {peak}", row.text(0), row.text(1)))
    })
}

pub(super) fn databases(output: &str) -> Ended<String> {
    let labels = [
        ("even", "even"),
        ("zipf", "Zipf"),
        ("one-even", "even"),
        ("one-zipf", "Zipf"),
        ("bad", "even; 1 bad message in 2,000"),
        ("large", "even"),
    ];
    table(output, "row | partitions, batch | msg/s: loop queue-locked ids offsets async", |row| {
        let (keys, [partitions, batch]) = (row.label(0, &labels)?, row.numbers(1)?.map(whole));
        let [baseline, ours @ ..] = row.numbers::<5>(2)?.map(Figure::median);
        let ours = ours.map(|rate| format!("{rate} ({})", rate.over(baseline))).join(" | ");
        Ok(format!("{partitions} | {keys} | {batch} | {baseline} | {ours}"))
    })
}

pub(super) fn service(output: &str) -> Ended<String> {
    let labels = [
        ("by-hand", "a task per key"),
        ("limited", "a task per key, at most 1,000 calls"),
        ("engine", "the crate"),
        ("service", "a service"),
        ("key_field", "with `key_field`"),
        ("readme", "with `tenant_field` too"),
        ("fair", "the same in fair order"),
    ];
    let header = "ms | contender | msg/s of engine | CPU µs source thread | peak MiB";
    let rows = rows::read(output, header)?;
    let line = |(name, label)| {
        let [all, half] = rows.iter().filter(|row| row.text(1) == name).collect::<Vec<_>>()[..]
        else {
            return Err(Failure::other(name, "expected a run on all cores and one on half a core"));
        };
        let ([rate, _], [cpu, _], [slow, _]) = (all.numbers(2)?, all.numbers(3)?, half.numbers(2)?);
        let [rate, cpu, peak, slow] = [rate, cpu, all.number(4)?, slow].map(Figure::single);
        Ok(format!("| {label} | {rate} | {cpu} | {peak} | {slow} |\n"))
    };
    labels.into_iter().map(line).collect()
}

pub(super) fn forwarder(output: &str) -> Ended<String> {
    let labels = [
        ("unordered", "unordered"),
        ("partition", "one request per partition"),
        ("fixed", "the forwarder, fixed concurrency"),
        ("adaptive", "the forwarder, adaptive concurrency"),
    ];
    let header = "endpoint | contender | msg/s | of unordered | × per partition | CPU µs/msg | out";
    table(output, header, |row| {
        let (client, [late, all]) = (row.label(1, &labels)?, row.numbers(6)?);
        let [rate, late] = [row.number(2)?, 100.0 * late / all].map(Figure::single);
        Ok(format!("{} | {client} | {rate} | {late} %", row.text(0)))
    })
}

pub(super) fn memory(output: &str) -> Ended<String> {
    let labels = [
        ("Backlog", "a backlog, with the default settings"),
        (
            "ProducedWhileFrozen",
            "produced while the process is frozen; a `memory_limit` of 256 MiB",
        ),
    ];
    table(output, "compression | messages | size | partitions | peak MiB", |row| {
        let [messages, partitions] = [row.number(1)?, row.number(3)?].map(whole);
        let (case, peak) = (row.label(6, &labels)?, Figure::single(row.number(4)?));
        Ok(format!("{case} | {messages} | {partitions} | {peak}"))
    })
}

/// Formats the adaptive limit's missed goals from `goals.tsv`, each with the value of its worst
/// seed.
pub(super) fn adaptive(goals: &str) -> Ended<String> {
    let mut worst = BTreeMap::new();
    for line in goals.lines().filter_map(|line| line.strip_prefix("adaptive, ")) {
        let [case, measure, goal, value] = line.split('\t').collect::<Vec<_>>()[..] else {
            return Err(Failure::other(line, "expected four fields"));
        };
        let number = |text: &str| text.parse::<f64>().map_err(|error| Failure::other(line, error));
        let (target, value) = (number(goal)?, number(value)?);
        let case = case.split(", seed").next().unwrap_or(case);
        let kept = worst.entry((case, measure, goal)).or_insert(value);
        if (value - target).abs() > (*kept - target).abs() {
            *kept = value;
        }
    }
    let rows = worst.into_iter().map(|((case, measure, goal), value)| {
        let case = case.replace(" 0ns apart", " together");
        let measure = measure.replace("% in the", "% goodput in the");
        format!("| {case} | {measure} | {goal} | {} |\n", Figure::single(value))
    });
    Ok(rows.collect())
}

/// Counts the random cases that miss a goal in the comparison with the plain loop.
pub(super) fn plain_loop_misses(goals: &str) -> usize {
    let seeds = goals.lines().filter_map(|it| it.strip_prefix("plain loop, ")?.split('\t').next());
    seeds.collect::<BTreeSet<_>>().len()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_ratio_comes_from_the_columns_and_not_from_the_benchmark() {
        let output = "call, threads, option  | msg/s: defaults   option | share\n\
            1 ms,  1024, tenants |          200400   100400 |  0.54\n";
        assert_eq!(
            options(output).unwrap(),
            "| 100 tenants | 1,024 | 200,000 | 100,000 | 0.50 |\n"
        );
    }

    #[test]
    fn a_missed_goal_shows_its_worst_seed() {
        let goals = "adaptive, a, seed 1\t% goodput\t80\t72\nadaptive, a, seed 1\tlatency\t8\t23\n\
            adaptive, a, seed 2\t% goodput\t80\t53\nadaptive, a, seed 2\tlatency\t8\t12\n";
        assert_eq!(
            adaptive(goals).unwrap(),
            "| a | % goodput | 80 | 53 |\n| a | latency | 8 | 23 |\n"
        );
    }

    #[test]
    fn an_empty_cell_keeps_its_column() {
        let output = "| setting | | msg/s | CPU s per million | peak MB | out of order \
            | duplicates | lost | msg/s by round |\n| --- | --- |\n\
            |  | Keylane | 3,049 | 104.0 | 12 | 0 | 0 | 0 | 3,000 / 3,049 / 3,100 |\n";
        assert_eq!(peers(output).unwrap(), "|  | Keylane | 3,050 | 104 | 12 |\n");
    }
}
