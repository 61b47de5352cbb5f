//! Settings from the program, a TOML file and the environment.

use std::fmt;
use std::path::Path;
use std::time::Duration;

use keylane_source::text_file::{self, Kind};
use serde::de::DeserializeOwned;

use crate::Error;
pub(crate) use node::Layer;
use node::Node;
use read::{Invalid, Reader};

mod node;
mod paths;
mod read;
mod variables;

/// The settings of a [`Service`](crate::Service); the [crate documentation](crate#settings) has an
/// example.
///
/// In rising precedence: the built-in defaults, [`set_default`](Self::set_default), the file, the
/// environment, and [`set`](Self::set). `Debug` shows no values.
///
/// ```
/// use keylane_service::{Service, Settings};
///
/// let mut settings = Settings::from_env("HOOKS")?
///     .set_default("call_timeout", "10s")
///     .set("database.pool", 8, "--pool");
/// assert_eq!(settings.take::<u32>("database.pool")?, Some(8));
/// let service = Service::new(settings);
/// # Ok::<(), keylane_service::Error>(())
/// ```
#[derive(Clone, Default)]
#[must_use]
pub struct Settings {
    root: Node,
    /// The names of the settings that were taken. Every other setting must be an engine option.
    taken: Vec<String>,
    prefix: Option<String>,
    /// The variables that were ignored because they are empty, as (setting name, variable name).
    empty: Vec<(String, String)>,
    /// Warnings about environment variables that are probably mistakes.
    warnings: Vec<String>,
    /// The variables that have the prefix but match no setting.
    ignored: Vec<String>,
}

fn path(name: &str) -> Vec<&str> {
    name.split('.').collect()
}

impl Settings {
    /// Creates empty settings.
    pub fn new() -> Self {
        Self::default()
    }

    /// Reads the variables that start with `PREFIX_`, and the file that `PREFIX_CONFIG` names.
    ///
    /// Two underscores stand for a dot: `HOOKS_KAFKA__SERVERS` sets `kafka.servers`. A list is
    /// separated by commas. Empty variables and Kubernetes' service links are ignored, but an empty
    /// variable of a broker keeps the service from falling back to the embedded log. A variable
    /// that resembles no setting, such as `HOOKS_DATABASE_URL`, only causes a warning;
    /// [`take`](Self::take) claims it.
    ///
    /// # Errors
    ///
    /// The file is unreadable or not TOML, or a variable is not UTF-8 or conflicts with another.
    pub fn from_env(prefix: &str) -> Result<Self, Error> {
        Self::from_variables(prefix, std::env::vars_os())
    }

    /// Adds a TOML file. It overrides earlier files, but not the environment.
    ///
    /// A relative path in one of the service's settings is looked up in the working directory, and
    /// then beside the file.
    ///
    /// # Errors
    ///
    /// The file is unreadable, larger than 4 MiB, or not TOML.
    pub fn file(mut self, path: impl AsRef<Path>) -> Result<Self, Error> {
        let name = path.as_ref().display().to_string();
        let text = text_file::read(&path, Kind::Settings)
            .map_err(|error| Error::settings(format!("read the settings file {name}: {error}")))?;
        let mut root = Node::parse(&text, &name).map_err(Error::settings)?;
        if let Some(folder) = path.as_ref().parent() {
            paths::resolve(&mut root, &[], folder);
        }
        self.root.merge(root);
        Ok(self)
    }

    pub(crate) fn toml(mut self, text: &str, file: &str) -> Result<Self, Error> {
        self.root.merge(Node::parse(text, file).map_err(Error::settings)?);
        Ok(self)
    }

    /// Overrides the file and the environment. The value is read like a variable's text, and errors
    /// name `origin`, such as a command-line flag.
    pub fn set(mut self, name: &str, value: impl fmt::Display, origin: &str) -> Self {
        self.root.merge(Node::single(&path(name), value.to_string(), Layer::Override, origin));
        self
    }

    /// Sets a value that the file and the environment can override.
    pub fn set_default(mut self, name: &str, value: impl fmt::Display) -> Self {
        self.root.merge(Node::single(
            &path(name),
            value.to_string(),
            Layer::Program,
            "the program",
        ));
        self
    }

    pub(crate) fn built_in(&mut self, name: &str, value: impl fmt::Display) {
        self.root.merge(Node::single(
            &path(name),
            value.to_string(),
            Layer::BuiltIn,
            "the defaults",
        ));
    }

    /// Reads and claims an application-defined value or table, which the service would otherwise
    /// reject as unknown. Integers may be sizes such as `"64MiB"`, and `false` removes any value
    /// that is not a boolean.
    ///
    /// The service always applies its own settings, also those that the program has read.
    ///
    /// # Errors
    ///
    /// The value does not fit `T`. The error names the setting and its origin.
    pub fn take<T: DeserializeOwned>(&mut self, name: &str) -> Result<Option<T>, Error> {
        self.taken.push(name.to_owned());
        self.get(name)
    }

    /// Renames the entries of a top-level table, and merges those that get the same name.
    pub(crate) fn rename_entries(&mut self, table: &str, rename: impl Fn(&str) -> String) {
        let Some(node) = self.root.remove(&[table]) else { return };
        let mut node = node.expanded().unwrap_or(node);
        if let node::Content::Table(entries) = &mut node.content {
            for (name, entry) in std::mem::take(entries) {
                let entry = entry.expanded().unwrap_or(entry);
                entries.entry(rename(&name)).or_default().merge(entry);
            }
        }
        self.root.merge(node.with(node::Content::Table([(table.to_owned(), node.clone())].into())));
    }

    /// Whether this top-level setting, or a part of it, was taken.
    fn is_claimed(&self, name: &str) -> bool {
        self.taken.iter().any(|taken| path(taken)[0] == name)
    }

    /// Reads a value without claiming it.
    pub(crate) fn get<T: DeserializeOwned>(&self, name: &str) -> Result<Option<T>, Error> {
        let Some(node) = self.root.get(&path(name)) else { return Ok(None) };
        read(node.clone(), &path(name), self, |_| true, &mut Vec::new())
    }

    pub(crate) fn duration(&self, name: &str) -> Result<Option<Duration>, Error> {
        Ok(self.get(name)?.map(|Time(duration)| duration))
    }

    /// Deserializes all settings, except those that were taken and that `T` does not know.
    /// `can_be_off` returns whether the named setting may be turned off with `false`.
    pub(crate) fn rest<T: DeserializeOwned + Default>(
        &mut self,
        can_be_off: fn(&str) -> bool,
    ) -> Result<T, Error> {
        let mut ignored = Vec::new();
        let rest = read(self.root.clone(), &[], self, can_be_off, &mut ignored);
        self.ignored = ignored;
        rest.map(Option::unwrap_or_default)
    }

    /// Removes the taken settings at or below `name` from `root`. Returns whether there were any.
    fn prune_taken(&self, root: &mut Node, name: &[String]) -> bool {
        let mut is_changed = false;
        for taken in self.taken.iter().map(|taken| path(taken)) {
            if taken.get(..name.len()).is_some_and(|start| start == name) {
                is_changed |= root.prune(&taken);
            }
        }
        is_changed
    }

    pub(crate) fn is_off(&self, name: &str) -> bool {
        self.root.get(&path(name)).is_some_and(|node| node.as_switch() == Some(false))
    }

    /// Returns the layer of a setting that is present and not off.
    pub(crate) fn layer(&self, name: &str) -> Option<Layer> {
        self.root.get(&path(name)).filter(|node| !node.is_false()).map(|node| node.layer)
    }

    /// Returns the full name and the origin of every value.
    #[cfg(feature = "kafka")]
    pub(crate) fn origins(&self) -> Vec<(String, &str)> {
        let (mut unvisited, mut all) = (vec![(String::new(), &self.root)], Vec::new());
        while let Some((name, node)) = unvisited.pop() {
            match &node.content {
                node::Content::Table(table) => {
                    unvisited.extend(table.iter().map(|(key, it)| (format!("{name}.{key}"), it)));
                }
                _ => all.push((name.trim_start_matches('.').to_owned(), &*node.origin)),
            }
        }
        all
    }

    /// Returns the name of an empty environment variable that belongs to this table, if there is
    /// one.
    pub(crate) fn empty_variable(&self, table: &str) -> Option<&str> {
        let found = self.empty.iter().find(|(name, _)| path(name)[0] == table);
        found.map(|(_, variable)| variable.as_str())
    }

    pub(crate) fn warnings(&self) -> &[String] {
        &self.warnings
    }

    /// Describes each variable that [`rest`](Self::rest) has ignored.
    pub(crate) fn ignored(&self) -> impl Iterator<Item = String> {
        self.ignored.iter().map(|variable| format!("ignoring {variable}, which is not a setting"))
    }

    /// Returns the prefix of the environment variables, including its trailing underscore.
    pub(crate) fn prefix(&self) -> Option<&str> {
        self.prefix.as_deref()
    }

    /// Creates an error that names a setting and its origin, for the program's own validation.
    pub fn invalid(&self, name: &str, problem: impl fmt::Display) -> Error {
        let variable =
            |prefix| format!(" (variable {prefix}{})", name.replace('.', "__").to_uppercase());
        Error::settings(match self.root.get(&path(name)) {
            Some(Node { origin, .. }) => format!("setting {name}, from {origin}: {problem}"),
            None => {
                let variable = self.prefix.as_ref().map(variable).unwrap_or_default();
                let unread = self.root.names().filter(|it| !self.is_claimed(it));
                let hint =
                    nearest(name, unread).map(|it| format!("; is {it} a misspelling of it?"));
                format!("setting {name}{variable}: {problem}{}", hint.unwrap_or_default())
            }
        })
    }
}

/// Deserializes `node`. A non-boolean setting with the value `false` is treated as absent.
///
/// A word such as `off` is read as a boolean only if it is invalid as text, so `group = "off"`
/// names a group.
fn read<T: DeserializeOwned>(
    mut node: Node,
    at: &[&str],
    settings: &Settings,
    can_be_off: fn(&str) -> bool,
    ignored: &mut Vec<String>,
) -> Result<Option<T>, Error> {
    let mut before_respelling: Option<Invalid> = None;
    loop {
        let error = match T::deserialize(Reader(&node)) {
            Ok(value) => return Ok(Some(value)),
            Err(error) if error.is_off && error.path.is_empty() => return Ok(None),
            Err(error) => error,
        };
        let name: Vec<_> =
            at.iter().copied().chain(error.path.iter().map(String::as_str)).collect();
        let name = name.join(".");
        if at.is_empty() && error.known.is_some() && settings.prune_taken(&mut node, &error.path) {
            continue;
        }
        if error.is_off && can_be_off(&name) && node.remove(&error.path).is_some() {
            // Treat the map's other entries alike, or thousands of routes would take a pass each.
            if let Some(below @ 2..) = error.below_map {
                let (map, entry) = error.path.split_at(error.path.len() - below);
                node.remove_false_from_entries(map, &entry[1..]);
            }
            continue;
        }
        if node.respell_switch(&error.path) {
            before_respelling = Some(error);
            continue;
        }
        let error = before_respelling.take().filter(|it| it.path == error.path).unwrap_or(error);
        let origin = error.origin.as_ref().unwrap_or(&node.origin);
        let hint = variables::suggest(&error, origin).or_else(|| {
            let siblings = settings
                .taken
                .iter()
                .map(|it| path(it)[0])
                .filter(|_| at.is_empty() && error.path.len() == 1);
            let meant = nearest(error.path.last()?, error.known?.iter().copied().chain(siblings))?;
            Some(format!("; did you mean {meant}?"))
        });
        // An application may use the same prefix for its own variables, so an unknown variable is
        // not necessarily an error. That does not apply to the prefix `KEYLANE_`, which only the
        // forwarder uses.
        let is_shared = settings.prefix.as_ref().is_some_and(|it| !it.starts_with("KEYLANE_"));
        let is_variable = node
            .get(&error.path)
            .is_some_and(|it| it.layer == Layer::Environment && it.names().next().is_none());
        let is_unlike_any = error.known.is_some() && hint.is_none() && !name.contains('.');
        if is_shared && is_variable && is_unlike_any && !is_about_consuming(&name) {
            ignored.push(origin.to_string());
            node.remove(&error.path);
            continue;
        }
        // With a suggestion, omit serde's list of all known names, which would obscure it.
        let error = match &hint {
            Some(_) => format!("unknown field `{}`", error.path.last().map_or("", |it| it)),
            None => error.to_string(),
        };
        let hint = hint.unwrap_or_default();
        return Err(Error::settings(format!("setting {name}, from {origin}: {error}{hint}")));
    }
}

/// Whether an unknown name looks like a setting for keys, topics, dead letters or brokers. Silently
/// ignoring it could lead to the wrong key, no dead letters, or reading the embedded log instead of
/// a broker.
fn is_about_consuming(name: &str) -> bool {
    matches!(name.split('_').next(), Some("key" | "dlq" | "dead" | "topic" | "group" | "bootstrap"))
        || matches!(name, "servers" | "broker" | "brokers")
}

/// Returns the most similar name, provided that at most about one letter in four differs.
fn nearest<'a>(name: &str, names: impl Iterator<Item = &'a str>) -> Option<&'a str> {
    let (distance, nearest) = names.map(|it| (strsim::osa_distance(name, it), it)).min()?;
    (1..=(name.len() / 4).max(1)).contains(&distance).then_some(nearest)
}

/// A duration with a unit, such as `"30s"`.
#[derive(Debug, Clone, Copy, serde::Deserialize)]
#[serde(try_from = "String")]
pub(crate) struct Time(pub(crate) Duration);

impl TryFrom<String> for Time {
    type Error = String;

    fn try_from(text: String) -> Result<Self, String> {
        let invalid = || format!(r#"{text:?} is not a duration such as "250ms" or "30s""#);
        keylane_source::duration::parse(&text).map(Self).ok_or_else(invalid)
    }
}

impl fmt::Debug for Settings {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Settings").finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests;
