//! The settings `[schema_registry]`.

use std::path::PathBuf;
use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use percent_encoding::percent_decode_str;
use ureq::http::Uri;

use super::super::codec::Indexes;
use super::client::{Client, Login, bearer, secret};
use super::{properties, tls};
use crate::outbound::Proxies;
use crate::settings::Time;
use crate::{Error, Settings};

const TIMEOUT: Duration = Duration::from_secs(10);

/// The name of a setting in the table, and what is wrong with it.
pub(super) type Invalid = (&'static str, String);

#[derive(Default, serde::Deserialize)]
#[serde(deny_unknown_fields, default)]
pub(super) struct Table {
    pub(super) url: Vec<String>,
    pub(super) username: Option<String>,
    pub(super) password: Option<String>,
    pub(super) token: Option<String>,
    pub(super) token_file: Option<PathBuf>,
    pub(super) logical_cluster: Option<String>,
    pub(super) identity_pool: Option<String>,
    pub(super) ca_file: Option<PathBuf>,
    pub(super) client_cert_file: Option<PathBuf>,
    pub(super) client_key_file: Option<PathBuf>,
    timeout: Option<Time>,
    keys: bool,
    protobuf_indexes: Indexes,
}

/// Returns the client, and whether keys have schemas.
pub(super) fn read(settings: &mut Settings) -> Result<Option<(Client, bool)>, Error> {
    let table: Option<Table> = settings.take("schema_registry")?;
    if settings.is_off("schema_registry") {
        return Ok(None);
    }
    let proxies = Proxies::read(settings)?;
    let lines = properties::lines(settings);
    let Some(mut table) = table else {
        // Other clients share the file, and the payloads may have no schemas. A message that needs the
        // registry fails when it is decoded.
        let mut table = Table::default();
        let client = properties::apply(&lines, &mut table).and_then(|()| table.client(&proxies));
        let warn = |(_, problem): Invalid| {
            log::warn!("the schema registry of kafka.properties_file is not used: {problem}");
        };
        return Ok(client.map_err(warn).ok().flatten().map(|client| (client, false)));
    };
    let invalid = |(name, problem): Invalid| match name {
        "" => settings.invalid("kafka.properties_file", problem),
        _ => settings.invalid(&format!("schema_registry.{name}"), problem),
    };
    // Use the file's credentials only for the registry that the file names.
    if table.url.is_empty() || properties::names(&lines, &table.url) {
        properties::apply(&lines, &mut table).map_err(invalid)?;
    }
    let client = table.client(&proxies).map_err(invalid)?;
    let client = client.ok_or_else(|| invalid(("url", "a value is required".to_owned())))?;
    Ok(Some((client.with_indexes(table.protobuf_indexes), table.keys)))
}

impl Table {
    pub(super) fn has_login(&self) -> bool {
        self.username.is_some() || self.token.is_some() || self.token_file.is_some()
    }

    fn client(&self, proxies: &Proxies) -> Result<Option<Client>, Invalid> {
        let parsed = self.url.iter().map(|url| parse_url(url.trim()));
        let (urls, users): (Vec<_>, Vec<_>) = parsed.collect::<Result<_, _>>()?;
        if urls.is_empty() {
            return Ok(None);
        }
        let login = self.login(users.into_iter().flatten().next())?;
        let mut headers = Vec::new();
        for (setting, name, value) in [
            ("logical_cluster", "target-sr-cluster", &self.logical_cluster),
            ("identity_pool", "confluent-identity-pool-id", &self.identity_pool),
        ] {
            let value = value.as_deref().map(secret).transpose().map_err(|it| (setting, it))?;
            headers.extend(value.map(|value| (name, value)));
        }
        let timeout = self.timeout.map_or(TIMEOUT, |time| time.0);
        let agents = tls::Agents::new(self, &urls, proxies, timeout)?;
        Ok(Some(Client::new(agents, urls, login, headers)))
    }

    /// Selects the login. `in_url` is the `user:password` part of a URL, if it has one.
    fn login(&self, in_url: Option<String>) -> Result<Login, Invalid> {
        let basic = |pair: &str| {
            let value = secret(&format!("Basic {}", STANDARD.encode(pair)));
            Ok(Login::Fixed(value.expect("Base64 is printable")))
        };
        match (&self.username, &self.password, &self.token, &self.token_file) {
            (None, None, None, None) => in_url.as_deref().map_or(Ok(Login::None), basic),
            (Some(name), Some(password), None, None) => basic(&format!("{name}:{password}")),
            (None, None, Some(token), None) => {
                bearer(token).map(Login::Fixed).map_err(|problem| ("token", problem))
            }
            (None, None, None, Some(path)) => {
                let login = Login::TokenFile(path.clone());
                login.header().map_err(|problem| ("token_file", format!("it {problem}")))?;
                Ok(login)
            }
            _ => Err(("username", "set username and password, or token, or token_file".to_owned())),
        }
    }
}

/// Splits a URL into the URL without credentials and the credentials. Errors do not quote the URL.
fn parse_url(text: &str) -> Result<(String, Option<String>), Invalid> {
    let invalid = || ("url", "expected a URL such as https://registry.example.com:8081".to_owned());
    let (scheme, rest) = text.split_once("://").ok_or_else(invalid)?;
    // Split at the last @, because API secrets often contain unencoded slashes.
    let (user, rest) = rest.rsplit_once('@').map_or((None, rest), |(user, it)| (Some(user), it));
    let scheme = scheme.to_ascii_lowercase();
    let url = format!("{scheme}://{}", rest.trim_end_matches('/'));
    let has_host = url.parse::<Uri>().is_ok_and(|it| it.host().is_some_and(|it| !it.is_empty()));
    if !has_host || !matches!(&*scheme, "http" | "https") || url.contains(['?', '#']) {
        return Err(invalid());
    }
    Ok((url, user.map(|user| percent_decode_str(user).decode_utf8_lossy().into_owned())))
}
