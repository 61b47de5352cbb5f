//! `keylane dead-letters`: the command line of [`keylane_source::redrive`].

mod contents;
mod decoded;
mod journal;
mod listing;

use std::ops::RangeInclusive;
use std::path::PathBuf;

use clap::{Args, Subcommand};
use keylane_cli::{Failure, Result};
use keylane_service::operator::split_queue;
use keylane_source::redrive::{Letter, Query, Redrive};
use keylane_source::{SourceError, TopicClient};
use serde_json::{Value, json};

use crate::connection::Connection;
use crate::output::{Progress, note, print};
use crate::table::print_json;
use crate::value;
use decoded::Decoded;
use journal::{Journal, Paths};

/// The maximum number of rejected dead letters in text output. JSON output lists all of them.
const REJECTED_SHOWN: usize = 20;

#[derive(Debug, Subcommand)]
pub(crate) enum Action {
    /// Lists dead letters, each with its latest failure
    List(Selection),
    /// Shows dead letters with their headers and payloads
    Show(ShowFlags),
    /// Sends dead letters back to their topics, in order per key; deletes nothing
    Redrive(RedriveFlags),
}

#[derive(Debug, Args)]
pub(crate) struct Selection {
    /// The dead-letter topic; on RocketMQ, usually %DLQ% and the consumer group
    #[arg(long)]
    topic: String,
    /// Selects this message key or routing key; can be repeated
    #[arg(long, allow_negative_numbers = true)]
    key: Vec<String>,
    /// Selects this binary key; can be repeated
    #[arg(long, value_name = "HEX", value_parser = value::hex)]
    key_hex: Vec<Box<[u8]>>,
    /// Selects this routing key, whatever the message key is; can be repeated
    #[arg(long, value_name = "KEY", allow_negative_numbers = true)]
    routing_key: Vec<String>,
    /// Selects this tenant; can be repeated
    #[arg(long, allow_negative_numbers = true)]
    tenant: Vec<String>,
    /// Selects this binary tenant; can be repeated
    #[arg(long, value_name = "HEX", value_parser = value::hex)]
    tenant_hex: Vec<Box<[u8]>>,
    /// Selects reasons that contain this text; can be repeated
    #[arg(long, value_name = "TEXT")]
    reason: Vec<String>,
    /// Selects what failed in this partition, such as orders/4 or 4; can be repeated
    #[arg(long, value_parser = partition)]
    partition: Vec<String>,
    /// Selects what failed at this offset, or in a range with both ends such as 100-199; can be repeated
    #[arg(long, value_parser = offsets)]
    offset: Vec<RangeInclusive<u64>>,
    /// Selects what was dead-lettered at or after this time: 2026-03-01T14:30Z, 2026-03-01 (UTC), or an
    /// age such as 2h
    #[arg(long, value_name = "TIME", value_parser = value::time_ms)]
    since: Option<i64>,
    /// Selects what was dead-lettered before this time
    #[arg(long, value_name = "TIME", value_parser = value::time_ms)]
    until: Option<i64>,
    /// The file that records redriven letters, so that a redrive on another machine can skip them
    /// [default: keylane-redrive.journal]
    #[arg(long, value_name = "FILE")]
    journal: Option<PathBuf>,
    #[command(flatten)]
    connection: Connection,
}

#[derive(Debug, Args)]
pub(crate) struct ShowFlags {
    /// Writes the payload of one letter unchanged, to a file or a pipe
    #[arg(long)]
    raw: bool,
    #[command(flatten)]
    selection: Selection,
    #[cfg(feature = "schemas")]
    #[command(flatten)]
    schemas: crate::schemas::SchemaFlags,
}

#[derive(Debug, Args)]
pub(crate) struct RedriveFlags {
    /// Lists what would be sent, and writes nothing
    #[arg(long)]
    dry_run: bool,
    /// The destination [default: the topic on which each message failed]
    #[arg(long, value_name = "TOPIC")]
    to: Option<String>,
    /// Proceeds even if other groups read the destination; they receive the messages again
    #[arg(long)]
    all_groups: bool,
    /// Also sends the letters that were redriven before
    #[arg(long)]
    again: bool,
    #[command(flatten)]
    selection: Selection,
}

pub(crate) fn run(action: &Action, json: bool) -> Result {
    match action {
        Action::List(selection) => list(selection, json),
        Action::Show(flags) => show(flags, json),
        Action::Redrive(flags) => redrive(flags, json),
    }
}

impl Selection {
    fn read(&self) -> Result<(Box<dyn TopicClient>, Vec<Letter>)> {
        if self.since.zip(self.until).is_some_and(|(since, until)| since >= until) {
            return Err(Failure::Usage("--since must be earlier than --until".to_owned()));
        }
        let progress = Progress::start("reading dead letters");
        let mut client = self.connection.open()?;
        let mut letters = self.query().list(&mut *client)?;
        drop(progress);
        let is_in = |letter: &Letter, name: &String| {
            letter
                .origin()
                .is_some_and(|(it, _)| it.to_string() == *name || name.parse() == Ok(it.index()))
        };
        letters.retain(|it| {
            self.partition.is_empty() || self.partition.iter().any(|name| is_in(it, name))
        });
        let names = [&self.key, &self.routing_key, &self.tenant];
        if letters.is_empty() && names.iter().any(|names| !names.is_empty()) {
            note(
                "no match; letters that record no routing key or tenant match only by message key",
            );
            note(
                "for a key that is shown escaped or cut, use --key-hex with the value from --json",
            );
        }
        Ok((client, letters))
    }

    fn journals(&self) -> Paths {
        Paths::new(self.journal.clone(), self.connection.log_folder(), &self.topic)
    }

    fn query(&self) -> Query {
        let keys = self.key.iter().map(|key| key.as_bytes().to_vec());
        let keys = keys.chain(self.key_hex.iter().map(|key| key.to_vec()));
        let either = |query: Query, key: Vec<u8>| query.key(key.clone()).routing_key(key);
        let query = keys.fold(Query::new(&self.topic), either);
        let query = self.routing_key.iter().cloned().fold(query, Query::routing_key);
        let query = self.tenant.iter().cloned().fold(query, Query::tenant);
        let query = self.reason.iter().fold(query, Query::reason);
        let query = self.tenant_hex.iter().map(|it| it.to_vec()).fold(query, Query::tenant);
        let index = |name: &String| name.rsplit('/').next()?.parse().ok();
        let query = self.partition.iter().filter_map(index).fold(query, Query::origin_partition);
        let query = self.offset.iter().cloned().fold(query, Query::origin_offsets);
        let query = self.since.into_iter().fold(query, Query::since_ms);
        self.until.into_iter().fold(query, Query::until_ms)
    }
}

fn partition(text: &str) -> std::result::Result<String, &'static str> {
    let is_valid = text.parse::<u32>().is_ok() || split_queue(text).is_some();
    is_valid.then(|| text.to_owned()).ok_or("expected a partition such as orders/4, or its index")
}

fn offsets(text: &str) -> std::result::Result<RangeInclusive<u64>, &'static str> {
    let (first, last) = text.split_once('-').unwrap_or((text, text));
    let range = first.parse().ok().zip(last.parse().ok()).map(|(first, last)| first..=last);
    range.filter(|range| !range.is_empty()).ok_or("expected an offset, or a range such as 100-199")
}

fn list(selection: &Selection, json: bool) -> Result {
    let sent = selection.journals().read()?;
    let (_, mut letters) = selection.read()?;
    let others =
        letters.extract_if(.., |it| it.reason().is_none() && it.origin_topic().is_none()).count();
    if others > 0 {
        note(&format!(
            "left out {others} messages that are not dead letters; is {} the dead-letter topic?",
            selection.topic
        ));
    }
    let is_sent = |letter: &Letter| sent.contains(letter, None);
    match json {
        true => print_json(letters.iter().map(|letter| listing::object(letter, is_sent(letter))))?,
        false => listing::print_table(&letters, is_sent)?,
    }
    note(&format!("dead letters: {}", letters.len()));
    Ok(())
}

fn show(flags: &ShowFlags, json: bool) -> Result {
    if flags.raw && json {
        return Err(Failure::Usage("--raw and --json exclude each other".to_owned()));
    }
    let sent = flags.selection.journals().read()?;
    let (_, letters) = flags.selection.read()?;
    let decoded = || Decoded::all(flags, &letters);
    let object = |(letter, it)| contents::object(letter, &it, sent.contains(letter, None));
    let lines = |(letter, it)| contents::lines(letter, &it);
    match &letters[..] {
        [] => Err(Failure::Check("no dead letter matches".to_owned())),
        [letter] if flags.raw => contents::write_payload(letter),
        _ if flags.raw => Err(Failure::Usage(format!(
            "--raw needs one letter, and {} match; add --partition and --offset",
            letters.len()
        ))),
        _ if json => print_json(letters.iter().zip(decoded()?).map(object)),
        _ => print(letters.iter().zip(decoded()?).flat_map(lines)),
    }
}

fn redrive(flags: &RedriveFlags, json: bool) -> Result {
    let journals = flags.selection.journals();
    let to = flags.to.as_deref();
    let (mut client, mut letters) = flags.selection.read()?;
    let (journal, sent) = match flags.dry_run {
        true => (None, journals.read()?),
        false => journals.open().map(|(journal, sent)| (Some(journal), sent))?,
    };
    let selected = letters.len();
    letters.retain(|letter| flags.again || !sent.contains(letter, to));
    let skipped = selected - letters.len();
    let plan = match flags.all_groups {
        true => Redrive::plan_for_all_groups(&mut *client, letters, to)?,
        false => Redrive::plan(&mut *client, letters, to)?,
    };
    if journal.is_none() && !json {
        listing::print_table(plan.letters(), |letter| sent.contains(letter, to))?;
    }
    let refused = journal.map_or(Ok(Vec::new()), |it| send(&plan, &mut *client, it, to))?;
    let count = plan.letters().len() - refused.len();
    let rejected = plan.rejected().iter().map(|(letter, why)| (letter, why.to_string()));
    let rejected: Vec<_> =
        rejected.chain(refused.iter().map(|(letter, why)| (letter, why.to_string()))).collect();
    if json {
        let rejected =
            rejected.iter().map(|(letter, why)| json!({"id": letter.id(), "error": why}));
        print([json!({
            "dry_run": flags.dry_run,
            "sent": count,
            "already_sent": skipped,
            "rejected": rejected.collect::<Value>(),
        })])?;
    } else {
        for (letter, why) in rejected.iter().take(REJECTED_SHOWN) {
            note(&format!("{}: {why}", listing::name(letter)));
        }
        let verb = if flags.dry_run { "dry run: would send" } else { "sent" };
        print([format!("{verb} {count} of {selected}; {skipped} already redriven")])?;
    }
    match rejected.len() {
        0 => Ok(()),
        count => Err(Failure::Check(format!("{count} of the dead letters cannot be redriven"))),
    }
}

/// Sends the planned dead letters and records them in the journal. Returns the dead letters that
/// the broker refused, together with the later dead letters of the same keys.
fn send(
    plan: &Redrive,
    client: &mut dyn TopicClient,
    mut journal: Journal,
    to: Option<&str>,
) -> Result<Vec<(Letter, SourceError)>> {
    let mut progress = Progress::start("redriving");
    let (mut done, total) = (0, plan.letters().len() as u64);
    let result = plan.send_accepted(client, |stored| {
        journal.append(stored, to)?;
        done += stored.len() as u64;
        progress.update(done, Some(total));
        Ok(())
    });
    result.map_err(|error| {
        Failure::Other(format!(
            "{error}; {done} of {total} are confirmed, and the next run continues there"
        ))
    })
}
