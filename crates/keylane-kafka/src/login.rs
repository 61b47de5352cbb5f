//! The logins that Keylane adds to librdkafka's: a token file, and IAM for Amazon MSK.
//!
//! Both are selected by properties, so that they work wherever a `client.properties` file does.
//! Those properties are not passed to librdkafka, which sees only OAUTHBEARER with a token
//! function.

use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use keylane_source::text_file::{self, Kind};

use crate::properties::Properties;
use crate::token::Tokens;
use crate::{Error, OauthToken, TokenResult};

#[cfg(feature = "msk-iam")]
mod aws;

/// The value of `sasl.mechanism` that selects IAM, as in the Java client.
pub(crate) const IAM: &str = "AWS_MSK_IAM";
pub(crate) const TOKEN_FILE: &str = "sasl.oauthbearer.token.file";
pub(crate) const AWS_REGION: &str = "sasl.aws.region";
pub(crate) const AWS_PROFILE: &str = "sasl.aws.profile";
pub(crate) const AWS_ROLE: &str = "sasl.aws.role.arn";
pub(crate) const AWS_SESSION_NAME: &str = "sasl.aws.role.session.name";
pub(crate) const AWS_EXTERNAL_ID: &str = "sasl.aws.role.external.id";
pub(crate) const AWS_STS_REGION: &str = "sasl.aws.sts.region";
pub(crate) const AWS_DEFAULT_PROVIDERS: &str = "sasl.aws.default.providers";
pub(crate) const AWS_FIPS: &str = "sasl.aws.sts.fips";
pub(crate) const AWS_PROFILE_FIRST: &str = "sasl.aws.profile.first";
const OF_IAM: [&str; 9] = [
    AWS_REGION,
    AWS_PROFILE,
    AWS_ROLE,
    AWS_SESSION_NAME,
    AWS_EXTERNAL_ID,
    AWS_STS_REGION,
    AWS_DEFAULT_PROVIDERS,
    AWS_FIPS,
    AWS_PROFILE_FIRST,
];

/// The lifetime that is reported to librdkafka for a token from a file. Only the broker knows the
/// token's real expiry. librdkafka requests the next token after 80 % of this time, and keeps using
/// the old token until the new token arrives.
const FILE_LIFETIME: Duration = Duration::from_secs(5);

/// Whether Keylane handles this property itself, so that it must not be passed to librdkafka.
pub(crate) fn is_own_property(name: &str) -> bool {
    name == TOKEN_FILE || OF_IAM.contains(&name)
}

pub(crate) fn is_iam(properties: &Properties) -> bool {
    properties.find("sasl.mechanisms").is_some_and(|(_, it)| it.trim().eq_ignore_ascii_case(IAM))
}

/// Returns the name of the setting that selects IAM or a token file, if either is selected.
pub(crate) fn selector(properties: &Properties) -> Result<Option<&'static str>, Error> {
    let of_iam = OF_IAM.into_iter().find(|name| properties.get(name).is_some());
    match (is_iam(properties), properties.get(TOKEN_FILE), of_iam) {
        (true, Some(_), _) => Err(Error::new(format!("{IAM} and {TOKEN_FILE} exclude each other"))),
        (true, None, _) => Ok(Some(IAM)),
        (false, _, Some(name)) => Err(Error::new(format!("{name} needs sasl.mechanism={IAM}"))),
        (false, file, None) => Ok(file.map(|_| TOKEN_FILE)),
    }
}

/// Returns the token provider for the login that the properties select. It makes no request yet.
pub(crate) fn tokens(properties: &Properties, servers: &str) -> Result<Option<Tokens>, Error> {
    if is_iam(properties) {
        return iam(properties, servers).map(Some);
    }
    let path = properties.get(TOKEN_FILE).map(PathBuf::from);
    Ok(path.map(|path| Tokens::new(move || read_token(&path))))
}

#[cfg(feature = "msk-iam")]
fn iam(properties: &Properties, servers: &str) -> Result<Tokens, Error> {
    let signer = aws::Signer::new(properties, servers, aws::context())?;
    Ok(Tokens::new(move || signer.token()))
}

#[cfg(not(feature = "msk-iam"))]
fn iam(_: &Properties, _: &str) -> Result<Tokens, Error> {
    Err(Error::new(format!("sasl.mechanism is {IAM}: enable the feature `msk-iam`")))
}

fn read_token(path: &Path) -> TokenResult {
    let failed = |why: &dyn std::fmt::Display| format!("{TOKEN_FILE} {}: {why}", path.display());
    let text = text_file::read(path, Kind::Secret).map_err(|error| failed(&error))?;
    match text.trim() {
        "" => Err(failed(&"it is empty").into()),
        token if token.contains(char::is_whitespace) => {
            Err(failed(&"expected one token, without spaces or line breaks").into())
        }
        token => Ok(OauthToken::new(token, SystemTime::now() + FILE_LIFETIME)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_token_file_is_read_again_and_its_failure_is_kept_until_then() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("token");
        let mut properties = Properties::default();
        properties.set(TOKEN_FILE.to_owned(), path.display().to_string());
        let tokens = tokens(&properties, "h:1").unwrap().unwrap();
        assert!(tokens.next().unwrap_err().contains(&*path.to_string_lossy()));
        for (content, expected) in [
            ("first\n", Ok("first")),
            ("", Err("it is empty")),
            ("Bearer hunter2", Err("without spaces or line breaks")),
            ("\u{feff}second\r\n", Ok("second")),
        ] {
            std::fs::write(&path, content).unwrap();
            match (tokens.next(), expected) {
                (Ok(token), Ok(value)) => {
                    assert_eq!((&*token.value, tokens.failure()), (value, None))
                }
                (Err(reason), Err(end)) => {
                    assert!(reason.ends_with(end) && !reason.contains("hunter2"), "{reason}");
                    assert_eq!(tokens.failure(), Some(reason));
                }
                (token, _) => panic!("{content:?}: {token:?}"),
            }
        }
    }
}
