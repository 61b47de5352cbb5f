//! The results as a Markdown table, with one row for each case.

use std::time::Duration;

use super::Run;
use super::measures::Measured;
use crate::judge::Symptom::{Overlap, Reordered, Repeat};

const HEADER: &str = "\
| condition | consumer | lost | out of order | overlaps | repeats | stall, s | after repair, s | \
live wait, s | useful share | not ready, s | lost locks | log lines |
| --- | --- | ---: | ---: | ---: | ---: | ---: | ---: | ---: | ---: | ---: | ---: | ---: |
";

pub(super) fn markdown(runs: &[Run]) -> String {
    let mut text = HEADER.to_owned();
    for Run { case, measured } in runs {
        let cells = measured.as_ref().map_or_else(|_| [(); 11].map(|()| "failed".into()), cells);
        text +=
            &format!("| {} | {} | {} |\n", case.situation(), case.consumer(), cells.join(" | "));
    }
    text
}

fn cells(measured: &Measured) -> [String; 11] {
    let seconds = |time: Duration| format!("{:.1}", time.as_secs_f64());
    let optional = |cell: Option<String>| cell.unwrap_or_else(|| "-".to_owned());
    [
        measured.lost.to_string(),
        measured.faults[Reordered].to_string(),
        measured.faults[Overlap].to_string(),
        measured.faults[Repeat].to_string(),
        seconds(measured.stall.length),
        optional(measured.recovery.map(|stall| seconds(stall.length))),
        seconds(measured.live_wait),
        optional(measured.share.map(|share| format!("{share:.2}"))),
        optional(measured.not_ready.map(seconds)),
        optional(measured.lost_locks.map(|count| count.to_string())),
        measured.log_lines.to_string(),
    ]
}
