//! The rules and limits in force: those of the settings, of the rules file, and of this process only.
//!
//! Every change is validated by applying it to the engine, which rejects it as a whole. Only then is it
//! written to the file, so the admin API never stores a file that would prevent a restart.

use std::path::{Path, PathBuf};

use keylane::Consumer;
use serde_json::{Value, json};

use crate::Error;
use crate::launch::Builder;
pub(crate) use limits::{Limit, Limits, RateSpec};
pub(crate) use rule::{Rule, from_hex, limits as tenant_limits};

mod file;
mod limits;
mod rule;

#[derive(Debug, Clone, Default, PartialEq)]
struct Layer {
    rules: Vec<Rule>,
    limits: Limits,
    /// When the admin API created the file, if it did. The text sorts by time.
    created: Option<String>,
}

pub(crate) enum Change {
    /// Replaces a rule with the same id.
    Add(Rule),
    Remove(String),
    Limit(Limit),
}

impl Layer {
    fn has(&self, id: &str) -> bool {
        self.rules.iter().any(|rule| rule.id == id)
    }

    fn engine_rules(&self) -> Result<Vec<keylane::Rule>, String> {
        self.rules.iter().map(Rule::to_engine).collect()
    }

    /// Parses the next version of this layer's file.
    ///
    /// A member that starts while the file is missing does not know the rules that it had. The file that
    /// such a member creates must not lift them on the members that do.
    fn next(&self, text: &str, path: &Path) -> Result<Self, String> {
        let next = file::parse(text, path).map_err(|error| error.to_string())?;
        let is_complete = self.rules.iter().all(|rule| next.has(&rule.id))
            && next.limits.over(self.limits) == next.limits;
        if next.created > self.created && !is_complete {
            let advice = "add them, or delete its first line to drop them";
            Err(format!(
                "{} was created anew without earlier rules or limits; {advice}",
                path.display()
            ))?;
        }
        Ok(next)
    }

    /// Returns this layer without what the change replaces.
    fn without(&self, change: &Change) -> Self {
        let mut layer = self.clone();
        match change {
            Change::Add(Rule { id, .. }) | Change::Remove(id) => {
                layer.rules.retain(|rule| rule.id != *id);
            }
            Change::Limit(limit) => *layer.limits.slot(*limit) = None,
        }
        layer
    }

    fn with(&self, change: &Change) -> Self {
        let mut layer = self.without(change);
        match change {
            Change::Add(rule) => layer.rules.push(rule.clone()),
            Change::Remove(_) => {}
            Change::Limit(limit) => *layer.limits.slot(*limit) = Some(*limit),
        }
        layer
    }
}

/// Why a change was not made.
pub(crate) enum Refusal {
    Invalid(String),
    NoRule,
    /// The rule to remove is in a file that cannot be changed.
    File(String),
}

struct Watched {
    path: PathBuf,
    /// The result of the latest read, and whether it was applied or rejected already.
    seen: (Result<String, String>, bool),
    error: Option<String>,
    /// Once it has, a change must not create it anew, which would drop the rules that it had.
    has_existed: bool,
}

impl Watched {
    /// Takes the text that is in force, or `None` if the file does not exist yet.
    fn new(path: PathBuf, text: Option<String>) -> Self {
        let has_existed = text.is_some();
        let seen = text.ok_or_else(String::new);
        Self { path, seen: (seen, true), error: None, has_existed }
    }

    /// Returns `None` if the file does not exist yet.
    fn read(&self) -> Result<Option<String>, String> {
        (self.has_existed || !file::is_missing(&self.path))
            .then(|| file::read(&self.path))
            .transpose()
    }
}

#[derive(Default)]
pub(crate) struct Controls {
    configured: Limits,
    stored: Layer,
    /// Changes that could not be stored. They override the file.
    local: Layer,
    /// What the engine has.
    applied: Layer,
    file: Option<Watched>,
}

impl Controls {
    pub(crate) fn new(configured: Limits) -> Self {
        let applied = Layer { limits: configured, ..Layer::default() };
        Self { configured, applied, ..Self::default() }
    }

    /// Reads the file. [`prepare`](Self::prepare) or [`apply`](Self::apply) must follow.
    pub(crate) fn open(&mut self, path: PathBuf) -> Result<(), Error> {
        // Creating a shared file here would make the running members drop their rules.
        let text = (!file::is_missing(&path)).then(|| file::read(&path)).transpose();
        let text = text.map_err(|error| Error::settings(format!("rules_file: {error}")))?;
        if text.is_none() {
            log::warn!("the rules file {} is missing; starting without rules", path.display());
        }
        self.stored = file::parse(text.as_deref().unwrap_or_default(), &path)?;
        self.file = Some(Watched::new(path, text));
        Ok(())
    }

    /// Puts the file's rules and limits in force before the first call.
    pub(crate) fn prepare(&mut self, builder: Builder) -> Result<Builder, Error> {
        if self.file.is_none() {
            return Ok(builder);
        }
        let (builder, limits) = self.stored.limits.prepare(builder);
        let builder = builder.rules(self.stored.engine_rules().map_err(Error::settings)?);
        builder.check().map_err(|error| self.invalid_file(error))?;
        self.applied = Layer { limits: limits.over(self.configured), ..self.stored.clone() };
        Ok(builder)
    }

    /// Applies the file to a running consumer.
    pub(crate) fn apply(&mut self, consumer: &Consumer) -> Result<(), Error> {
        let applied = self.enforce(consumer, self.stored.clone(), self.local.clone());
        applied.map_err(|error| self.invalid_file(error))
    }

    fn invalid_file(&self, error: impl std::fmt::Display) -> Error {
        let path = self.file.as_ref().map_or(Path::new("rules_file"), |file| &file.path);
        Error::settings(format!("{}: {error}", path.display()))
    }

    /// Replaces both layers, or changes nothing.
    fn enforce(&mut self, consumer: &Consumer, stored: Layer, local: Layer) -> Result<(), String> {
        let rules = stored.rules.iter().filter(|rule| !local.has(&rule.id)).chain(&local.rules);
        let limits = local.limits.over(stored.limits).over(self.configured);
        let wanted = Layer { rules: rules.cloned().collect(), limits, created: None };
        let rules =
            (wanted.rules != self.applied.rules).then(|| wanted.engine_rules()).transpose()?;
        limits.apply(self.applied.limits, consumer).map_err(|error| error.to_string())?;
        if let Some(Err(error)) = rules.map(|rules| consumer.set_rules(rules)) {
            drop(self.applied.limits.apply(limits, consumer));
            return Err(error.to_string());
        }
        (self.stored, self.local, self.applied) = (stored, local, wanted);
        Ok(())
    }

    /// Reads the file, and applies it once two reads in a row agree: an editor that truncates the file
    /// before it writes must not lift a pause in between.
    pub(crate) fn poll(&mut self, consumer: &Consumer) {
        let Some(watched) = &mut self.file else { return };
        let Some(text) = watched.read().transpose() else { return };
        watched.has_existed |= text.is_ok();
        if text != watched.seen.0 {
            watched.seen = (text, false);
            return;
        }
        if std::mem::replace(&mut watched.seen.1, true) {
            return;
        }
        let path = watched.path.clone();
        let applied = text.and_then(|text| self.stored.next(&text, &path)).and_then(|stored| {
            let local = self.local_beside(&stored);
            self.enforce(consumer, stored, local).map_err(|it| self.invalid_file(it).to_string())
        });
        match &applied {
            Ok(()) => log::info!("applied {}: {} rules", path.display(), self.stored.rules.len()),
            Err(error) => log::error!("keeping the previous rules and limits: {error:?}"),
        }
        self.file.iter_mut().for_each(|watched| watched.error = applied.clone().err());
    }

    /// Returns the local changes that a new version of the file does not supersede.
    fn local_beside(&self, stored: &Layer) -> Layer {
        let is_new = |rule: &&Rule| !self.stored.rules.contains(rule);
        let new: Vec<_> = stored.rules.iter().filter(is_new).map(|rule| &rule.id).collect();
        Layer {
            rules: self.local.rules.iter().filter(|it| !new.contains(&&it.id)).cloned().collect(),
            limits: self.local.limits.without_changed(self.stored.limits, stored.limits),
            created: None,
        }
    }

    /// Makes a change. Returns why it is not durable, if it is not.
    pub(crate) fn change(
        &mut self,
        consumer: &Consumer,
        change: &Change,
    ) -> Result<Option<String>, Refusal> {
        let before = (self.stored.clone(), self.local.clone());
        self.enforce(consumer, before.0.clone(), before.1.with(change))
            .map_err(Refusal::Invalid)?;
        let result = self.store(consumer, change);
        let Change::Remove(id) = change else { return Ok(result.err()) };
        match result {
            Err(why) if before.0.has(id) => {
                self.enforce(consumer, before.0, before.1).map_err(Refusal::Invalid)?;
                Err(Refusal::File(why))
            }
            Ok(true) => Ok(None),
            _ if before.0.has(id) || before.1.has(id) => Ok(None),
            _ => Err(Refusal::NoRule),
        }
    }

    /// Writes a change to the file, and returns whether the file needed it.
    fn store(&mut self, consumer: &Consumer, change: &Change) -> Result<bool, String> {
        let watched = self.file.as_ref().ok_or("no rules file is configured")?;
        let path = watched.path.clone();
        let unwritable = |error| format!("write {}: {error}", path.display());
        let writer = file::Writer::lock(&path).map_err(unwritable)?;
        // Another member or an operator may have changed the file since the last poll.
        let text = watched.read()?;
        let (exists, mut text) = (text.is_some(), text.unwrap_or_else(file::new_text));
        let mut stored = self.stored.next(&text, &path)?;
        let is_needed = match change {
            Change::Add(rule) => !stored.rules.contains(rule),
            _ => stored.with(change) != stored,
        };
        if is_needed {
            text = file::edit(&text, &stored, change)?;
            stored = file::parse(&text, &path).map_err(|error| error.to_string())?;
        }
        // A file that is not created has no time of creation.
        stored.created.take_if(|_| !exists && !is_needed);
        let before = (self.stored.clone(), self.local.clone());
        let local = self.local_beside(&stored).without(change);
        self.enforce(consumer, stored, local).map_err(|it| self.invalid_file(it).to_string())?;
        if is_needed && let Err(error) = writer.replace(&text) {
            self.enforce(consumer, before.0, before.1)?;
            return Err(unwritable(error));
        }
        self.file = Some(Watched::new(path, (exists || is_needed).then_some(text)));
        Ok(is_needed)
    }

    /// Returns why the file's current content is not in force.
    pub(crate) fn file_error(&self) -> Option<String> {
        self.file.as_ref()?.error.clone()
    }

    pub(crate) fn has_file(&self) -> bool {
        self.file.is_some()
    }

    pub(crate) fn limits(&self) -> [Limit; 3] {
        self.applied.limits.all()
    }

    /// The response of `GET /rules`.
    pub(crate) fn describe(&self) -> Value {
        let rule = |rule: &Rule| {
            let mut json = json!(rule);
            json["durable"] = (!self.local.has(&rule.id)).into();
            json
        };
        let file =
            |it: &Watched| json!({ "path": it.path.display().to_string(), "error": it.error });
        let rules: Vec<_> = self.applied.rules.iter().map(rule).collect();
        json!({ "rules": rules, "rules_file": self.file.as_ref().map(file) })
    }
}
