//! Extracts the credentials from `sasl.jaas.config`: `Module flag name="value" ...;`.

use super::syntax::escaped;

const MALFORMED: &str = "expected one login module: Module required username=\"...\" \
    password=\"...\"; (a line that continues must end with a backslash)";

pub(super) struct Login {
    pub(super) is_scram: bool,
    pub(super) username: String,
    pub(super) password: String,
}

pub(super) fn parse(mut text: &str) -> Result<Login, &'static str> {
    let is_scram = match token(&mut text)?.rsplit('.').next() {
        Some("PlainLoginModule") => false,
        Some("ScramLoginModule") => true,
        Some("IAMLoginModule") => return Err("AWS IAM needs oauth_token instead"),
        Some("Krb5LoginModule") => return Err("set sasl.kerberos.principal and .keytab instead"),
        Some("OAuthBearerLoginModule") => {
            return Err("set sasl.oauthbearer.method=oidc, or use oauth_token instead");
        }
        _ => return Err("only PlainLoginModule and ScramLoginModule are supported"),
    };
    let flag = token(&mut text)?.to_ascii_lowercase();
    if !["required", "requisite", "sufficient", "optional"].contains(&&*flag) {
        return Err(MALFORMED);
    }
    let (mut username, mut password) = (None, None);
    while !matches!(text.trim(), "" | ";") {
        let name = token(&mut text)?;
        text = text.trim_start().strip_prefix('=').ok_or(MALFORMED)?;
        let value = token(&mut text)?;
        match &*name {
            "username" => username = Some(value),
            "password" => password = Some(value),
            "serviceName" => {} // Only Kerberos uses it.
            _ => return Err("only the options username and password are supported"),
        }
    }
    let (username, password) = username.zip(password).ok_or(MALFORMED)?;
    Ok(Login { is_scram, username, password })
}

/// Consumes a word or a quoted string.
fn token(text: &mut &str) -> Result<String, &'static str> {
    let start = text.trim_start();
    let mut chars = start.chars();
    let quote = match chars.next() {
        Some(quote @ ('"' | '\'')) => quote,
        Some('“' | '”' | '„' | '‘' | '’') => {
            return Err("replace the typographic quotes with \"");
        }
        None | Some('=' | ';') => return Err(MALFORMED),
        Some(_) => {
            *text = start.trim_start_matches(|c: char| !c.is_whitespace() && !"=;".contains(c));
            return Ok(start[..start.len() - text.len()].to_owned());
        }
    };
    let mut value = String::new();
    while let Some(next) = chars.next() {
        if next == quote {
            *text = chars.as_str();
            return Ok(value);
        }
        value.extend(if next == '\\' { chars.next().map(escaped) } else { Some(next) });
    }
    Err("a quote is not closed")
}
