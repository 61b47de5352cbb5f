//! Decodes the keys and payloads of dead letters with a schema registry.

use keylane_cli::Result;
use keylane_source::redrive::Letter;

use super::ShowFlags;

/// A dead letter's key and payload as text, if they were decoded with a schema.
#[derive(Default)]
pub(super) struct Decoded {
    pub(super) key: Option<String>,
    pub(super) json: Option<String>,
    /// The reason why the key or payload could not be decoded. Dead letters are often malformed.
    pub(super) error: Option<String>,
}

impl Decoded {
    /// Decodes each dead letter. If the registry is unavailable, the dead letters are left
    /// undecoded, and their raw bytes are shown.
    #[cfg(feature = "schemas")]
    pub(super) fn all(flags: &ShowFlags, letters: &[Letter]) -> Result<Vec<Self>> {
        let mut registry = flags.schemas.open(&flags.selection.connection, false)?;
        let decode = |letter: &Letter| {
            let message = letter.message();
            if let Some(Err(error)) = registry.as_ref().map(|it| it.fetch(message)) {
                crate::output::note(&format!("payloads are not decoded: {error}"));
                registry = None;
            }
            let Some(registry) = &registry else { return Self::default() };
            let (key, json) = (registry.key(message), registry.json(message));
            let error = json.as_ref().err().or(key.as_ref().err()).map(ToString::to_string);
            let key = key.ok().flatten().filter(|key| Some(&**key) != message.key());
            let [key, json] = [key, json.ok().flatten()]
                .map(|part| part.and_then(|bytes| String::from_utf8(bytes.into_owned()).ok()));
            Self { key, json, error }
        };
        Ok(letters.iter().map(decode).collect())
    }

    #[cfg(not(feature = "schemas"))]
    pub(super) fn all(_: &ShowFlags, letters: &[Letter]) -> Result<Vec<Self>> {
        Ok(letters.iter().map(|_| Self::default()).collect())
    }
}
