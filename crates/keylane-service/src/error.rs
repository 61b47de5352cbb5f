//! The crate's error type.

use std::fmt;

use keylane::{BoxError, StopReport};

/// Replacements that translate the builder's option names in an error message into setting names.
const SETTINGS: [(&str, &str); 5] = [
    ("the option dead_letters", "the setting dead_letter_topic"),
    ("the option tenants", "the setting tenant_field, tenant_header or tenants.by_topic"),
    ("the option ", "the setting "),
    ("route_by", "key_field or key_header"),
    ("limits.", "tenants."),
];

/// Why a service did not start, or did not stop cleanly.
pub struct Error(Kind);

enum Kind {
    Settings(String),
    Start { operation: String, cause: BoxError },
    Engine(keylane::Error),
}

impl Error {
    pub(crate) fn settings(text: impl Into<String>) -> Self {
        Self(Kind::Settings(text.into()))
    }

    pub(crate) fn start(operation: impl Into<String>, cause: impl Into<BoxError>) -> Self {
        Self(Kind::Start { operation: operation.into(), cause: cause.into() })
    }

    pub(crate) fn engine(error: keylane::Error) -> Self {
        Self(Kind::Engine(error))
    }

    /// Appends warnings about environment variables to a settings error, since they may explain it.
    pub(crate) fn with_warnings(mut self, warnings: &[String]) -> Self {
        if let Kind::Settings(text) = &mut self.0 {
            text.extend(warnings.iter().map(|warning| format!("; note: {warning}")));
        }
        self
    }

    /// Returns whether a setting or the rules file is invalid. No message was handled.
    pub fn is_settings(&self) -> bool {
        matches!(self.0, Kind::Settings(_))
    }

    /// Returns whether a service with `stop_at_end` was stopped before the end, and nothing else
    /// went wrong.
    pub fn is_interrupted(&self) -> bool {
        matches!(&self.0, Kind::Engine(error) if error.is_interrupted())
    }

    /// Returns what was finished and committed, if the consumer had started.
    pub fn report(&self) -> Option<&StopReport> {
        match &self.0 {
            Kind::Engine(error) => error.report(),
            Kind::Settings(_) | Kind::Start { .. } => None,
        }
    }
}

impl fmt::Display for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.0 {
            Kind::Settings(text) => f.write_str(text),
            Kind::Start { operation, cause } => write!(f, "{operation}: {cause}"),
            Kind::Engine(error) => error.fmt(f),
        }
    }
}

/// Delegates to `Display`, because an error that `main` returns is printed with `Debug`.
impl fmt::Debug for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

impl std::error::Error for Error {
    fn source(&self) -> Option<&(dyn std::error::Error + 'static)> {
        match &self.0 {
            Kind::Settings(_) => None,
            Kind::Start { cause, .. } => cause.source(),
            Kind::Engine(error) => error.source(),
        }
    }
}

pub(crate) fn with_setting_names(text: &str) -> String {
    SETTINGS.iter().fold(text.to_owned(), |text, (option, setting)| text.replace(option, setting))
}

/// Describes an engine error, using the names of settings instead of builder options.
pub(crate) fn in_settings(error: &keylane::Error) -> String {
    let Some((option, value, allowed)) = error.invalid_option() else { return error.to_string() };
    with_setting_names(&match option {
        "rules" => format!("{value}; allowed: {allowed}"),
        "dead_letters" => format!("dead_letter_topic is {value}; allowed: {allowed}"),
        _ => format!("{option} is {value}; allowed: {allowed}"),
    })
}
