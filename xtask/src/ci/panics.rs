//! Keeps the panic messages of a test program for its stage's error, so that the end of a long log
//! and the record say why a test failed.

use crate::outcome::Failure;

const PANICS_MAX: usize = 3;
const LINES_MAX: usize = 60;
const LINE_CHARS_MAX: usize = 300;

/// The starts of lines that follow a panic message.
const ENDS: [&str; 5] = ["stack backtrace:", "note: run with", "---- ", "failures:", "test "];

#[derive(Debug, Default)]
pub(super) struct Panics {
    /// The lines of each message, oldest message first.
    messages: Vec<Vec<String>>,
    is_in_message: bool,
}

impl Panics {
    pub(super) fn read(&mut self, line: &str) {
        if line.starts_with("thread '") && line.contains(" panicked at ") {
            if self.messages.len() == PANICS_MAX {
                self.messages.remove(1); // The first one often causes the others.
            }
            self.messages.push(Vec::new());
            self.is_in_message = true;
        } else if line.starts_with("test result: ok") {
            *self = Self::default(); // Its tests expected their panics.
        } else if ENDS.iter().any(|end| line.starts_with(end)) {
            self.is_in_message = false;
        }
        let Some(lines) = self.messages.last_mut() else { return };
        if !self.is_in_message || line.is_empty() {
            return;
        }
        // Both ends stay: `assert_eq!` prints its values last.
        if lines.len() == LINES_MAX {
            lines.splice(LINES_MAX / 2..LINES_MAX / 2 + 2, ["[…]".to_owned()]);
        }
        lines.push(line.chars().take(LINE_CHARS_MAX).collect());
    }

    /// Appends the messages to the program's failure.
    pub(super) fn explain(&self, mut failure: Failure) -> Failure {
        if let Failure::Broken(why) = &mut failure {
            why.extend(self.messages.iter().flatten().map(|line| format!("\n  {line}")));
        }
        failure
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn explained(output: &str) -> Vec<String> {
        let mut panics = Panics::default();
        output.lines().for_each(|line| panics.read(line));
        let failure = panics.explain(Failure::Broken("status".to_owned())).to_string();
        failure.lines().skip(1).map(|line| line.trim().to_owned()).collect()
    }

    #[test]
    fn a_long_message_keeps_both_ends() {
        let numbers: String = (1..=500).map(|number| format!("{number}\n")).collect();
        let lines = explained(&format!("thread 'a' panicked at a.rs:\n{numbers}"));
        assert_eq!(lines.len(), LINES_MAX);
        assert_eq!(lines[29..32], ["29", "[…]", "472"]);
        assert_eq!(lines[59], "500");
    }

    #[test]
    fn the_first_and_last_panics_of_the_failed_program_are_kept() {
        let panics = ["a", "b", "c", "d"].map(|name| format!("thread '{name}' panicked at a.rs:"));
        assert_eq!(explained(&panics.join("\n")), [&panics[..1], &panics[2..]].concat());
        assert_eq!(explained(&panics.join("\ntest result: ok. 1 passed\n")), panics[3..]);
    }
}
