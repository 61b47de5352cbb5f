//! Reads and edits the rules file, which several processes may share.

use std::collections::HashSet;
use std::fs::{self, File};
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::time::Duration;

use keylane_source::text_file::{self, Kind};
use serde::Deserialize;
use serde_json::{Value, json};
use toml_edit::{DocumentMut, Item};

use super::{Change, Layer, Limits, Rule};
use crate::{Error, Settings};

const LOCK_RETRY: Duration = Duration::from_millis(10);
const LOCK_ATTEMPTS: u32 = 500;
const CREATED: &str = "# Created by the admin API at ";

pub(super) fn read(path: &Path) -> Result<String, String> {
    text_file::read(path, Kind::Rules).map_err(|error| {
        let advice = match error.kind() {
            io::ErrorKind::NotFound => "; if there are no rules yet, create it with `rules = []`",
            _ => "",
        };
        format!("read {}: {error}{advice}", path.display())
    })
}

pub(super) fn parse(text: &str, path: &Path) -> Result<Layer, Error> {
    #[derive(Default, Deserialize)]
    #[serde(deny_unknown_fields)]
    struct Nothing {}

    let name = path.display().to_string();
    let mut settings = Settings::new().toml(text, &name)?;
    let limits = Limits::read(&mut settings, "limits.")?;
    let written: Vec<Rule> = settings.take("rules")?.unwrap_or_default();
    settings.rest::<Nothing>(|_| false)?;
    let (mut rules, mut ids) = (Vec::new(), HashSet::new());
    for (number, rule) in (1..).zip(written) {
        let invalid = |problem| Error::settings(format!("{name}, rule {number}: {problem}"));
        let rule = rule.checked().map_err(invalid)?;
        if !ids.insert(rule.id.clone()) {
            return Err(invalid(format!("an earlier rule has the id {}", rule.id)));
        }
        rules.push(rule);
    }
    let created = text.lines().next().and_then(|line| line.strip_prefix(CREATED)).map(Into::into);
    Ok(Layer { rules, limits, created })
}

/// Reads the file at startup. If it is empty, retries for three seconds, because it may be in the
/// middle of being written.
pub(super) fn read_filled(path: &Path) -> Result<String, String> {
    for _ in 0..30 {
        match read(path)? {
            text if text.trim().is_empty() => std::thread::sleep(Duration::from_millis(100)),
            text => return Ok(text),
        }
    }
    log::warn!("the rules file {} is empty; write `rules = []` if that is meant", path.display());
    read(path)
}

/// Applies a change to the file's text. `stored` is the parsed form of `text`.
pub(super) fn edit(text: &str, stored: &Layer, change: &Change) -> Result<String, String> {
    // Split off the leading comments. Otherwise they would be removed with the first rule, or end
    // up below a new one.
    let is_comment = |line: &&str| line.trim().is_empty() || line.trim().starts_with('#');
    let lines = text.split_inclusive('\n').take_while(is_comment);
    let (heading, body) = text.split_at(lines.map(str::len).sum());
    let end = if heading.is_empty() || heading.ends_with('\n') { "" } else { "\n" };
    let text = format!("{heading}{end}{}", edit_body(body, stored, change)?.trim_start());
    // Never write an empty file, which other members would assume is still being written.
    Ok(if text.trim().is_empty() { "rules = []\n".to_owned() } else { text })
}

fn edit_body(text: &str, stored: &Layer, change: &Change) -> Result<String, String> {
    let mut document: DocumentMut = text.parse().map_err(|_| "the file is not TOML")?;
    let (id, rule) = match change {
        Change::Limit(limit) => {
            let limits = document.entry("limits").or_insert_with(toml_edit::table);
            let limits = limits.as_table_like_mut().ok_or("limits is not a table")?;
            for (name, value) in json!(limit).as_object().into_iter().flatten() {
                limits.insert(name, Item::Value(to_toml(value)));
            }
            return Ok(document.to_string());
        }
        Change::Default(limit) => {
            if let Some(limits) = document.get_mut("limits").and_then(Item::as_table_like_mut) {
                limits.remove(limit.name());
            }
            return Ok(document.to_string());
        }
        Change::Add(rule) => (&rule.id, Some(rule)),
        Change::Remove(id) => (id, None),
    };
    let rules = document.remove("rules").and_then(|rules| rules.into_array_of_tables().ok());
    let mut rules = rules.unwrap_or_default();
    if let Some(index) = stored.rules.iter().position(|rule| rule.id == *id) {
        rules.remove(index);
    }
    let table = rule.and_then(|rule| Item::Value(to_toml(&json!(rule))).into_table().ok());
    rules.extend(table);
    document.insert("rules", Item::ArrayOfTables(rules));
    Ok(document.to_string())
}

/// Converts JSON to TOML. `null` becomes `false`, which turns a limit off.
fn to_toml(json: &Value) -> toml_edit::Value {
    match json {
        Value::Null => false.into(),
        Value::Bool(flag) => (*flag).into(),
        Value::String(text) => text.into(),
        Value::Number(number) => match number.as_i64() {
            Some(integer) => integer.into(),
            None => number.as_f64().unwrap_or_default().into(),
        },
        Value::Array(all) => all.iter().map(to_toml).collect(),
        Value::Object(all) => all.iter().map(|(name, json)| (name, to_toml(json))).collect(),
    }
}

/// An exclusive lock for replacing the file. Readers need no lock, because the replacement is
/// atomic.
pub(super) struct Writer {
    /// The file's path with symbolic links resolved, so that a replacement does not overwrite a
    /// link.
    path: PathBuf,
    _lock: File,
}

impl Writer {
    pub(super) fn lock(path: &Path) -> io::Result<Self> {
        let path = path.canonicalize()?;
        if path.metadata().is_ok_and(|it| it.permissions().readonly()) {
            return Err(io::Error::other("the file is read-only"));
        }
        let lock = File::create(path.with_added_extension("lock"))?;
        for _ in 0..LOCK_ATTEMPTS {
            match lock.try_lock() {
                Ok(()) => return Ok(Self { path, _lock: lock }),
                Err(fs::TryLockError::WouldBlock) => std::thread::sleep(LOCK_RETRY),
                Err(fs::TryLockError::Error(error)) => return Err(error),
            }
        }
        Err(io::Error::other("another process holds its lock"))
    }

    pub(super) fn replace(&self, text: &str) -> io::Result<()> {
        Kind::Rules.check_size(text.len())?;
        let temporary = self.path.with_added_extension("new");
        let mut file = File::create(&temporary)?;
        file.set_permissions(self.path.metadata()?.permissions())?;
        file.write_all(text.as_bytes())?;
        file.sync_all()?;
        fs::rename(&temporary, &self.path)?;
        match self.path.parent().filter(|_| cfg!(unix)) {
            Some(folder) => File::open(folder)?.sync_all(),
            None => Ok(()),
        }
    }
}
