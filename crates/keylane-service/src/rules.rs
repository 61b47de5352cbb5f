//! The active rules and limits. They come from four layers, each overriding the previous ones: the
//! settings, the rules file, the state topic, and changes local to this process.
//!
//! Every change is validated by applying it to the engine, which accepts or rejects it atomically.
//! Only then is it written to the file, so the admin API never stores a file that would prevent a
//! restart.

use std::collections::{HashMap, HashSet};
use std::path::{Path, PathBuf};

use keylane::{Consumer, ConsumerBuilder, QueueId};

use crate::Error;
use crate::error::in_settings;
use crate::protocol::{Limit, Refusal, Rule, RuleStatus, RulesFile, RulesStatus};
pub(crate) use crate::protocol::{RateSpec, tenant_limits};
pub(crate) use limits::Limits;
use outdated::Outdated;
pub(crate) use spent::Spent;
use watched::Watched;

mod file;
mod limits;
mod outdated;
mod problems;
mod shared;
mod spent;
mod warnings;
mod watched;

#[derive(Debug, Clone, Default, PartialEq)]
struct Layer {
    rules: Vec<Rule>,
    limits: Limits,
    /// When the admin API of a 0.1 release created the file, if it did.
    /// The timestamp's text sorts chronologically.
    created: Option<String>,
}

pub(crate) enum Change {
    /// Adds a rule, replacing any rule with the same id.
    Add(Rule),
    Remove(String),
    Limit(Limit),
    /// Removes the limit of this kind.
    Default(Limit),
}

impl Layer {
    fn ids(&self) -> HashSet<&str> {
        self.rules.iter().map(|rule| &*rule.id).collect()
    }

    fn engine_rules(&self) -> Result<Vec<keylane::Rule>, String> {
        self.rules.iter().map(Rule::to_engine).collect()
    }

    /// Returns whether this layer has all of the rules and limits that `other` has.
    fn includes(&self, other: &Self) -> bool {
        let ids = self.ids();
        other.rules.iter().all(|rule| ids.contains(&*rule.id))
            && self.limits.over(other.limits) == self.limits
    }

    /// Parses the next version of this layer's file.
    ///
    /// Fails if the file was created anew and lacks some of the current rules or limits. A member
    /// of a 0.1 release can start while the file is missing. It does not know the earlier rules, so
    /// a file that it creates must not remove them from the other members.
    fn next(&self, text: &str, path: &Path) -> Result<Self, String> {
        let next = file::parse(text, path).map_err(|error| error.to_string())?;
        if next.created > self.created && !next.includes(self) {
            let advice = "add them, or delete its first line to drop them";
            Err(format!(
                "{} was created anew without earlier rules or limits; {advice}",
                path.display()
            ))?;
        }
        Ok(next)
    }

    /// Returns this layer without the rule or limit that the change refers to.
    fn without(&self, change: &Change) -> Self {
        let mut layer = self.clone();
        match change {
            Change::Add(Rule { id, .. }) | Change::Remove(id) => {
                layer.rules.retain(|rule| rule.id != *id);
            }
            Change::Limit(limit) | Change::Default(limit) => *layer.limits.slot(*limit) = None,
        }
        layer
    }

    fn with(&self, change: &Change) -> Self {
        let mut layer = self.without(change);
        match change {
            Change::Add(rule) => layer.rules.push(rule.clone()),
            Change::Remove(_) | Change::Default(_) => {}
            Change::Limit(limit) => *layer.limits.slot(*limit) = Some(*limit),
        }
        layer
    }
}

#[derive(Default)]
pub(crate) struct Controls {
    configured: Limits,
    stored: Layer,
    /// The rules and limits from the group's state topic.
    shared: shared::Shared,
    /// Changes that could not be persisted. They override the file.
    local: Layer,
    /// The merged rules and limits that the engine currently applies.
    applied: Layer,
    /// Warnings about rules and limits whose effect differs from what was written.
    warnings: Vec<String>,
    file: Option<Watched>,
    outdated: Outdated,
}

impl Controls {
    pub(crate) fn new(configured: Limits) -> Self {
        let applied = Layer { limits: configured, ..Layer::default() };
        Self { configured, applied, ..Self::default() }
    }

    /// Reads the file. [`prepare`](Self::prepare) or [`apply`](Self::apply) must follow.
    pub(crate) fn open(&mut self, path: PathBuf) -> Result<(), Error> {
        let text = file::read_filled(&path);
        let text = text.map_err(|error| Error::settings(format!("rules_file: {error}")))?;
        self.stored = file::parse(&text, &path)?;
        self.file = Some(Watched::new(path, text));
        Ok(())
    }

    /// Sets the file's rules and limits on the builder, so that they apply before the first call.
    /// The concurrency limit is capped at `workers` until [`apply`](Self::apply) learns the actual
    /// number.
    pub(crate) fn prepare(
        &mut self,
        builder: ConsumerBuilder,
        workers: usize,
    ) -> Result<ConsumerBuilder, Error> {
        if self.file.is_none() {
            return Ok(builder);
        }
        let (builder, limits) = self.stored.limits.capped(Some(workers)).prepare(builder);
        let builder = builder.rules(self.stored.engine_rules().map_err(Error::settings)?);
        builder.check().map_err(|error| self.invalid_file(in_settings(&error)))?;
        self.applied = Layer { limits: limits.over(self.configured), ..self.stored.clone() };
        Ok(builder)
    }

    /// Applies the file to a running consumer.
    pub(crate) fn apply(&mut self, consumer: &Consumer) -> Result<(), Error> {
        let applied = self.enforce(consumer, self.stored.clone(), self.local.clone());
        applied.map_err(|error| self.invalid_file(error))
    }

    fn invalid_file(&self, error: impl std::fmt::Display) -> Error {
        let path = self.file.as_ref().map_or(Path::new("rules_file"), Watched::path);
        Error::settings(format!("{}: {error}", path.display()))
    }

    /// Replaces the `stored` and `local` layers, and applies the result. On an error, nothing
    /// changes.
    fn enforce(&mut self, consumer: &Consumer, stored: Layer, local: Layer) -> Result<(), String> {
        let shared = self.shared.layer();
        let shared_ids = shared.ids();
        let local_ids = local.ids();
        let rules = stored.rules.iter().filter(|rule| !shared_ids.contains(&*rule.id));
        let rules = rules.chain(&shared.rules).filter(|rule| !local_ids.contains(&*rule.id));
        let rules = rules.chain(&local.rules);
        // Cap the concurrency limit instead of rejecting it: the file outlives a deployment, and
        // other members may have more workers.
        let of_file = stored.limits.capped(Some(consumer.concurrency_max()));
        let of_group = shared.limits.capped(Some(consumer.concurrency_max()));
        let limits = local.limits.over(of_group).over(of_file).over(self.configured);
        let wanted = Layer { rules: rules.cloned().collect(), limits, created: None };
        let rules = (wanted.rules != self.applied.rules)
            .then(|| self.outdated.engine_rules(&wanted.rules))
            .transpose()?;
        limits.apply(self.applied.limits, consumer).map_err(|error| in_settings(&error))?;
        if let Some(Err(error)) = rules.map(|rules| consumer.set_rules(rules)) {
            drop(self.applied.limits.apply(limits, consumer));
            return Err(in_settings(&error));
        }
        let mut warnings = warnings::warnings(&wanted.rules, limits);
        if let (Some(written), Some(max)) = (stored.limits.concurrency(), of_file.concurrency())
            && written != max
        {
            let path = self.file.as_ref().map_or(Path::new("rules_file"), Watched::path).display();
            warnings.push(format!(
                "the concurrency_limit of {written} in {path} is capped at {max}, the most calls \
                 that this member runs at once"
            ));
        }
        if let (Some(written), Some(max)) = (shared.limits.concurrency(), of_group.concurrency())
            && written != max
        {
            warnings.push(format!(
                "the group's concurrency_limit of {written} is capped at {max} here"
            ));
        }
        self.outdated.retain(&wanted.rules);
        self.warnings = warnings;
        (self.stored, self.local, self.applied) = (stored, local, wanted);
        self.shared.cap_rate(consumer, limits);
        Ok(())
    }

    /// Reads the file, and applies a new version once it is complete.
    pub(crate) fn poll(&mut self, consumer: &Consumer) {
        let Some(watched) = &mut self.file else { return };
        let Some(text) = watched.poll() else { return };
        let path = watched.path().to_owned();
        let mut next = text.and_then(|text| self.stored.next(&text, &path));
        if next.as_ref().is_ok_and(|next| !next.includes(&self.stored)) {
            let Some(verdict) = watched.may_remove_controls() else { return };
            next = verdict.and(next);
        }
        let applied = next.and_then(|stored| {
            let local = self.local_not_superseded_by(&stored);
            self.enforce(consumer, stored, local).map_err(|it| self.invalid_file(it).to_string())
        });
        if applied.is_ok() {
            log::info!("applied {}: {} rules", path.display(), self.stored.rules.len());
        }
        self.file.iter_mut().for_each(|watched| watched.settle(applied.clone().err()));
    }

    /// Returns the local changes that a new version of the file does not supersede.
    fn local_not_superseded_by(&self, stored: &Layer) -> Layer {
        let before: HashMap<_, _> = self.stored.rules.iter().map(|rule| (&rule.id, rule)).collect();
        let changed = stored.rules.iter().filter(|rule| before.get(&rule.id) != Some(rule));
        let changed: HashSet<_> = changed.map(|rule| &rule.id).collect();
        let rules = self.local.rules.iter().filter(|rule| !changed.contains(&rule.id));
        Layer {
            rules: rules.cloned().collect(),
            limits: self.local.limits.without_changed(self.stored.limits, stored.limits),
            created: None,
        }
    }

    /// Applies a change, and tries to persist it. Returns the reason if it could not be persisted.
    pub(crate) fn change(
        &mut self,
        consumer: &Consumer,
        change: &Change,
    ) -> Result<Option<String>, Refusal> {
        let before = (self.stored.clone(), self.local.clone());
        self.enforce(consumer, before.0.clone(), before.1.with(change))
            .map_err(Refusal::invalid)?;
        let result = self.store(consumer, change);
        if matches!(change, Change::Add(_) | Change::Limit(_)) {
            return Ok(result.err());
        }
        let has_it = |layer: &Layer| layer.without(change) != *layer;
        match result {
            Err(why) if has_it(&before.0) => {
                self.enforce(consumer, before.0, before.1).map_err(Refusal::invalid)?;
                Err(Refusal::new(409, "rules_file", why))
            }
            Ok(true) => Ok(None),
            _ if matches!(change, Change::Default(_)) || has_it(&before.0) || has_it(&before.1) => {
                Ok(None)
            }
            _ => Err(Refusal::new(404, "no_rule", "no rule has this id")),
        }
    }

    /// Writes a change to the file, and returns whether the file had to be modified.
    fn store(&mut self, consumer: &Consumer, change: &Change) -> Result<bool, String> {
        let watched = self.file.as_ref().ok_or("no rules file is configured")?;
        let path = watched.path().to_owned();
        let unwritable = |error| format!("write {}: {error}", path.display());
        let writer = file::Writer::lock(&path).map_err(unwritable)?;
        // Another member or an operator may have changed the file since the last poll.
        let mut text = file::read(&path)?;
        let mut stored = self.stored.next(&text, &path)?;
        if text.trim().is_empty() && !stored.includes(&self.stored.without(change)) {
            return Err(watched::emptied(&path));
        }
        let is_needed = match change {
            Change::Add(rule) => !stored.rules.contains(rule),
            _ => stored.with(change) != stored,
        };
        if is_needed {
            text = file::edit(&text, &stored, change)?;
            stored = file::parse(&text, &path).map_err(|error| error.to_string())?;
        }
        let before = (self.stored.clone(), self.local.clone());
        let local = self.local_not_superseded_by(&stored).without(change);
        self.enforce(consumer, stored, local).map_err(|it| self.invalid_file(it).to_string())?;
        if is_needed && let Err(error) = writer.replace(&text) {
            self.enforce(consumer, before.0, before.1)?;
            return Err(unwritable(error));
        }
        self.file = Some(Watched::new(path, text));
        Ok(is_needed)
    }

    /// Returns why the file's current content could not be applied.
    pub(crate) fn file_error(&self) -> Option<String> {
        self.file.as_ref()?.error.clone()
    }

    pub(crate) fn has_file(&self) -> bool {
        self.file.is_some()
    }

    pub(crate) fn limits(&self) -> [Limit; 3] {
        self.applied.limits.all()
    }

    pub(crate) fn rules(&self) -> &[Rule] {
        &self.applied.rules
    }

    /// Stops applying the current rules' offsets to a topic that was recreated.
    pub(crate) fn forget_offsets(&mut self, consumer: &Consumer, queue: QueueId) {
        if self.outdated.add(&self.applied.rules, queue) {
            log::warn!("{queue} was recreated; the offsets that rules have for it no longer apply");
            let rules = self.outdated.engine_rules(&self.applied.rules);
            let applied = rules.is_ok_and(|rules| consumer.set_rules(rules).is_ok());
            debug_assert!(applied, "these rules were valid with more offsets");
        }
    }

    pub(crate) fn describe(&self, spent: &Spent) -> RulesStatus {
        let local_ids = self.local.ids();
        let rule = |rule: &Rule| RuleStatus {
            durable: !local_ids.contains(&*rule.id),
            spent: self.outdated.engine_rule(rule).is_ok_and(|rule| spent.has(&rule)),
            ..RuleStatus::of(rule)
        };
        let file = |it: &Watched| RulesFile {
            path: it.path().display().to_string(),
            error: it.error.clone(),
            ..RulesFile::default()
        };
        RulesStatus {
            rules: self.applied.rules.iter().map(rule).collect(),
            rules_file: self.file.as_ref().map(file),
            stored_limits: self.stored.limits.by_name(),
            local_limits: self.local.limits.by_name(),
            warnings: self.warnings.iter().cloned().chain(self.outdated.warnings()).collect(),
            state_topic: None,
        }
    }

    /// Returns the warnings that adding this rule would raise.
    pub(crate) fn warnings_for(&self, rule: &Rule) -> Vec<String> {
        let layer = self.applied.with(&Change::Add(rule.clone()));
        let mut warnings = warnings::warnings(&layer.rules, layer.limits);
        warnings.retain(|warning| warning.split(' ').any(|word| word == rule.id));
        warnings
    }
}

/// Counts the fetched messages that a rule matches. Fails if this consumer rejects the rule.
pub(crate) fn count_matches(consumer: &Consumer, rule: &Rule) -> Result<u64, String> {
    consumer.count_matches(&rule.to_engine()?).map_err(|error| in_settings(&error))
}
