//! RocketMQ's credentials, from settings or from files that are read again while the service runs.

use std::path::PathBuf;
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, SystemTime};

use keylane::BoxError;
use keylane::rocketmq::{Access, Credentials};
use keylane_source::text_file::{self, Kind};

use crate::{Error, Settings};

/// The lifetime given to credentials from files. Their real expiry is unknown, so the files are
/// reread once a second.
const FILE_LIFETIME: Duration = Duration::from_secs(1);
/// The files are not replaced atomically together, so new credentials apply only after two reads
/// this far apart agree.
const SETTLE_TIME: Duration = Duration::from_millis(200);

pub(super) enum Secret {
    Unset,
    Value(String),
    File(PathBuf),
}

impl Secret {
    /// Chooses between the setting `name` and `name_file`, whichever is in the higher layer. Fails
    /// if both are in the same layer, or if the file is unreadable.
    pub(super) fn select(
        settings: &Settings,
        name: &str,
        value: &Option<String>,
        file: &Option<PathBuf>,
    ) -> Result<Self, Error> {
        let name = format!("rocketmq.{name}");
        let file_name = format!("{name}_file");
        let value = value.clone().map_or(Self::Unset, Self::Value);
        let Some(file) = file else { return Ok(value) };
        match settings.layer(&name).cmp(&settings.layer(&file_name)) {
            std::cmp::Ordering::Greater => Ok(value),
            std::cmp::Ordering::Equal => {
                Err(settings.invalid(&name, format!("conflicts with {file_name}")))
            }
            std::cmp::Ordering::Less => {
                let secret = Self::File(file.clone());
                secret.read().map_err(|problem| settings.invalid(&file_name, problem))?;
                Ok(secret)
            }
        }
    }

    /// Returns the secret, or an empty string if it is not set.
    fn read(&self) -> Result<String, String> {
        let file = match self {
            Self::Unset => return Ok(String::new()),
            Self::Value(value) => return Ok(value.clone()),
            Self::File(file) => file,
        };
        match text_file::read(file, Kind::Secret).as_deref().map(str::trim) {
            Err(error) => Err(format!("{}: {error}", file.display())),
            Ok("") => Err(format!("{}: the file is empty", file.display())),
            Ok(secret) => Ok(secret.to_owned()),
        }
    }
}

pub(super) struct Secrets {
    pub(super) access_key: Secret,
    pub(super) secret_key: Secret,
    pub(super) token: Secret,
}

impl Secrets {
    pub(super) fn into_access(self, settings: &Settings) -> Result<Access, Error> {
        if matches!(self.access_key, Secret::Unset) != matches!(self.secret_key, Secret::Unset) {
            return Err(settings.invalid("rocketmq", "set both access_key and secret_key"));
        }
        let first = self.read().map_err(|problem| settings.invalid("rocketmq", problem))?;
        let all = [&self.access_key, &self.secret_key, &self.token];
        let has_file = all.iter().any(|secret| matches!(secret, Secret::File(_)));
        // Use fixed keys if no secret comes from a file. Do the same if a key is missing, so that
        // the source's validation reports the incomplete credentials.
        if !has_file || first[..2].iter().any(String::is_empty) {
            let [access_key, secret_key, token] = first;
            return Ok(Access::new().keys(access_key, secret_key).security_token(token));
        }
        let applied = Mutex::new(first);
        Ok(Access::new().credentials(move || {
            let mut applied = applied.lock().unwrap_or_else(PoisonError::into_inner);
            self.refresh(&mut applied, || std::thread::sleep(SETTLE_TIME))?;
            let [access_key, secret_key, token] = &*applied;
            let expires_at = SystemTime::now() + FILE_LIFETIME;
            Ok(Credentials::new(access_key, secret_key, expires_at).security_token(token))
        }))
    }

    fn read(&self) -> Result<[String; 3], String> {
        Ok([self.access_key.read()?, self.secret_key.read()?, self.token.read()?])
    }

    /// Rereads the files and updates `applied`, unless the files change again while `settle` runs.
    fn refresh(&self, applied: &mut [String; 3], settle: impl FnOnce()) -> Result<(), BoxError> {
        let current = self.read()?;
        if current != *applied {
            settle();
            if self.read()? == current {
                *applied = current;
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_half_finished_rotation_is_not_applied() {
        let folder = tempfile::tempdir().unwrap();
        let write =
            |name: &str, text: &str| std::fs::write(folder.path().join(name), text).unwrap();
        let secrets = Secrets {
            access_key: Secret::File(folder.path().join("access")),
            secret_key: Secret::File(folder.path().join("secret")),
            token: Secret::Value("token".to_owned()),
        };
        let mut applied = ["a1", "s1", "token"].map(String::from);
        write("access", "a2\n");
        write("secret", "s1\n");
        secrets.refresh(&mut applied, || write("secret", "s2\n")).unwrap();
        assert_eq!(applied, ["a1", "s1", "token"]);
        secrets.refresh(&mut applied, || {}).unwrap();
        assert_eq!(applied, ["a2", "s2", "token"]);

        write("secret", "");
        let error = secrets.refresh(&mut applied, || {}).unwrap_err();
        assert!(error.to_string().ends_with("secret: the file is empty"), "{error}");
    }
}
