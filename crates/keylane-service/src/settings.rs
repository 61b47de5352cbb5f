//! Settings from the program, a TOML file and the environment.

use std::ffi::OsString;
use std::fmt;
use std::path::Path;
use std::time::Duration;

use serde::de::DeserializeOwned;

use crate::Error;
pub(crate) use node::Layer;
use node::{Content, Node};
use read::Reader;

mod node;
mod read;

/// The settings of a [`Service`](crate::Service); the [crate documentation](crate#settings) lists
/// them.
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
    /// The names that were read. All others must be options of the engine.
    taken: Vec<String>,
    prefix: Option<String>,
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
    /// separated by commas. Empty variables and Kubernetes' service links are ignored.
    ///
    /// # Errors
    ///
    /// The file is unreadable or not TOML, or a variable is not UTF-8 or conflicts with another.
    pub fn from_env(prefix: &str) -> Result<Self, Error> {
        Self::from_variables(prefix, std::env::vars_os())
    }

    fn from_variables(
        prefix: &str,
        variables: impl IntoIterator<Item = (OsString, OsString)>,
    ) -> Result<Self, Error> {
        let prefix = format!("{}_", prefix.trim_end_matches('_'));
        let (mut settings, mut file) = (Self::new(), None);
        for (variable, value) in variables.into_iter().filter(|(_, value)| !value.is_empty()) {
            let variable = variable.to_string_lossy();
            let Some(name) = variable.strip_prefix(&prefix) else { continue };
            if name == "CONFIG" {
                file = Some(value);
                continue;
            }
            let not_text = |_| Error::settings(format!("{variable} is not UTF-8"));
            let value = value.into_string().map_err(not_text)?;
            if is_service_link(&variable, &value) {
                continue;
            }
            let name = name.to_lowercase();
            let path: Vec<_> = name.split("__").collect();
            let mut parents = (1..path.len()).filter_map(|end| settings.root.get(&path[..end]));
            let parent = parents.find(|node| matches!(node.content, Content::Bare(_)));
            if let Some(Node { origin, .. }) = parent.or(settings.root.get(&path)) {
                let text = format!("{variable} conflicts with another variable, {origin}");
                return Err(Error::settings(text));
            }
            settings.root.merge(Node::single(&path, value, Layer::Environment, &variable));
        }
        settings.prefix = Some(prefix);
        match file {
            Some(file) => settings.file(file),
            None => Ok(settings),
        }
    }

    /// Adds a TOML file. It overrides earlier files, but not the environment.
    ///
    /// # Errors
    ///
    /// The file is unreadable or not TOML.
    pub fn file(self, path: impl AsRef<Path>) -> Result<Self, Error> {
        let name = path.as_ref().display().to_string();
        let text = std::fs::read_to_string(path)
            .map_err(|error| Error::settings(format!("read the settings file {name}: {error}")))?;
        self.toml(&text, &name)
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

    /// Reads a value or table of the program's own, which the service would otherwise reject as
    /// unknown. Integers may be sizes such as `"64MiB"`, and `false` removes any value that is not a
    /// boolean.
    ///
    /// # Errors
    ///
    /// The value does not fit `T`. The error names the setting and its origin.
    pub fn take<T: DeserializeOwned>(&mut self, name: &str) -> Result<Option<T>, Error> {
        self.taken.push(name.to_owned());
        self.get(name)
    }

    /// Reads a value without claiming it.
    pub(crate) fn get<T: DeserializeOwned>(&self, name: &str) -> Result<Option<T>, Error> {
        let Some(node) = self.root.get(&path(name)) else { return Ok(None) };
        read(node.clone(), &path(name), |_| true)
    }

    pub(crate) fn duration(&self, name: &str) -> Result<Option<Duration>, Error> {
        let parse = |text: String| humantime::parse_duration(&text);
        self.get(name)?.map(parse).transpose().map_err(|error| self.invalid(name, error))
    }

    /// Reads everything that was not taken. `can_be_off` says where `false` is allowed.
    pub(crate) fn rest<T: DeserializeOwned + Default>(
        &self,
        can_be_off: fn(&str) -> bool,
    ) -> Result<T, Error> {
        let mut root = self.root.clone();
        self.taken.iter().for_each(|name| root.prune(&path(name)));
        read(root, &[], can_be_off).map(Option::unwrap_or_default)
    }

    pub(crate) fn is_off(&self, name: &str) -> bool {
        self.root.get(&path(name)).is_some_and(Node::is_false)
    }

    /// Returns the layer of a setting that is present and not off.
    pub(crate) fn layer(&self, name: &str) -> Option<Layer> {
        self.root.get(&path(name)).filter(|node| !node.is_false()).map(|node| node.layer)
    }

    /// Creates an error that names a setting and its origin, for a check of the program's own.
    pub fn invalid(&self, name: &str, problem: impl fmt::Display) -> Error {
        let variable =
            |prefix| format!(" (variable {prefix}{})", name.replace('.', "__").to_uppercase());
        Error::settings(match self.root.get(&path(name)) {
            Some(Node { origin, .. }) => format!("setting {name}, from {origin}: {problem}"),
            None => {
                let variable = self.prefix.as_ref().map(variable).unwrap_or_default();
                format!("setting {name}{variable}: {problem}")
            }
        })
    }
}

/// Deserializes `node`, without each `false` that stands for "off".
fn read<T: DeserializeOwned>(
    mut node: Node,
    at: &[&str],
    can_be_off: fn(&str) -> bool,
) -> Result<Option<T>, Error> {
    loop {
        let error = match T::deserialize(Reader(&node)) {
            Ok(value) => return Ok(Some(value)),
            Err(error) if error.is_off && error.path.is_empty() => return Ok(None),
            Err(error) => error,
        };
        let name: Vec<_> =
            at.iter().copied().chain(error.path.iter().map(String::as_str)).collect();
        let name = name.join(".");
        if !(error.is_off && can_be_off(&name) && node.remove(&error.path).is_some()) {
            let origin = error.origin.as_ref().unwrap_or(&node.origin);
            return Err(Error::settings(format!("setting {name}, from {origin}: {error}")));
        }
    }
}

/// Kubernetes sets variables such as `HOOKS_PORT` and `HOOKS_SERVICE_HOST` in every pod of a namespace
/// that has a service named `hooks`.
fn is_service_link(variable: &str, value: &str) -> bool {
    let is_port = variable.split_once("_PORT_").is_some_and(|(_, rest)| {
        rest.starts_with(|c: char| c.is_ascii_digit()) && !rest.contains("__")
    });
    is_port
        || variable.ends_with("_SERVICE_HOST")
        || variable.contains("_SERVICE_PORT")
        || (variable.ends_with("_PORT") && value.contains("://"))
}

impl fmt::Debug for Settings {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Settings").finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests;
