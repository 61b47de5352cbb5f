//! Prints results as aligned columns or as JSON lines, with terminal control characters escaped.

use keylane_cli::Result;
use keylane_cli::text::printable;
use serde_json::Value;

use crate::output::print;

/// Prints a header and rows, whose cells are already printable. Prints nothing without rows, and
/// leaves out an `optional` column in which every cell is `-`.
pub(crate) fn print_table<const N: usize>(
    header: [&str; N],
    optional: &[&str],
    rows: impl IntoIterator<Item = [String; N]>,
) -> Result {
    let rows: Vec<_> = [header.map(String::from)].into_iter().chain(rows).collect();
    if rows.len() == 1 {
        return Ok(());
    }
    let is_shown =
        |n: &usize| !optional.contains(&header[*n]) || rows[1..].iter().any(|row| row[*n] != "-");
    let width = |n: usize| rows.iter().map(|row| row[n].chars().count()).max().unwrap_or(0);
    let columns: Vec<_> = (0..N).filter(is_shown).map(|n| (n, width(n))).collect();
    print(rows.iter().map(|row| {
        let line: String =
            columns.iter().map(|&(n, width)| format!("{:width$}  ", row[n])).collect();
        line.trim_end().to_owned()
    }))
}

/// Prints one object per line. JSON requires only some control characters to be escaped; this
/// escapes the others too.
pub(crate) fn print_json(objects: impl IntoIterator<Item = Value>) -> Result {
    print(objects.into_iter().map(|object| {
        let mut line = String::new();
        for c in object.to_string().chars() {
            let mut bytes = [0; 4];
            let text = &*c.encode_utf8(&mut bytes);
            match matches!(c, ' '..='~') || printable(text.as_bytes(), 1) == text {
                true => line.push(c),
                false => line += &format!("\\u{:04x}", u32::from(c)),
            }
        }
        line
    }))
}

pub(crate) fn hex(bytes: &[u8]) -> String {
    hex::encode(bytes)
}
