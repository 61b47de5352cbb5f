//! Reads the consumer's options from the environment.

use keylane::{BoxError, Options};
use serde_json::{Map, Value};

const PREFIX: &str = "CONSUMER_";

/// `CONSUMER_FAILURE__ATTEMPTS_MAX=5` sets `failure.attempts_max`. A value is JSON, or else a string.
pub(crate) fn from_environment() -> Result<Options, BoxError> {
    let mut options = Value::Object(Map::new());
    for (name, value) in std::env::vars_os().filter(|(_, value)| !value.is_empty()) {
        let name = name.to_string_lossy();
        let Some(path) = name.strip_prefix(PREFIX).map(str::to_lowercase) else { continue };
        let value = value.to_str().ok_or_else(|| format!("{name} is not UTF-8"))?;
        let slot = path.split("__").try_fold(&mut options, |parent, field| {
            (parent.is_object() || parent.is_null()).then(|| &mut parent[field])
        });
        let slot = slot.filter(|slot| slot.is_null());
        *slot.ok_or_else(|| format!("{name} conflicts with another variable"))? =
            serde_json::from_str(value).unwrap_or_else(|_| value.into());
    }
    serde_path_to_error::deserialize(options).map_err(|error| {
        let name = error.path().to_string().replace('.', "__").to_uppercase();
        format!("{PREFIX}{name}: {}", error.inner()).into()
    })
}
