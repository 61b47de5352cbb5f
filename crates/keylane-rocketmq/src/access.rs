//! Authentication and transport settings, and the signing of requests.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use base64::prelude::{BASE64_STANDARD, Engine};
use hmac::{Hmac, KeyInit, Mac};
use sha1::Sha1;

use crate::Error;
use crate::wire::code::response;
use crate::wire::request::Request;
use credentials::{Keys, Provider};

mod credentials;

pub use credentials::Credentials;

/// Authentication settings: credentials that sign every request, an instance name, and TLS.
///
/// One value can configure a [`Config`](crate::Config), a [`Client`](crate::Client) and a
/// [`RocketMqDeadLetters`](crate::RocketMqDeadLetters). The secret key and the security token are
/// never printed.
///
/// ```
/// use keylane_rocketmq::{Access, Config};
///
/// let access = Access::new().keys("the access key", "the secret key");
/// assert!(!format!("{access:?}").contains("the secret key"));
/// let config = Config::new(["127.0.0.1:9876"], "billing").subscribe("orders", "*").access(access);
/// ```
#[doc(alias("acl", "credentials"))]
#[derive(Clone, Default)]
pub struct Access {
    /// The fixed keys. Each field that is set overrides the same field of the temporary
    /// credentials.
    keys: Keys,
    provider: Option<Arc<Provider>>,
    instance: String,
    #[cfg(feature = "tls")]
    tls: Option<crate::Tls>,
}

impl Access {
    /// Creates settings without credentials or TLS.
    pub fn new() -> Self {
        Self::default()
    }

    /// Signs every request with these keys: a user name and password from version 5.3 on, or an
    /// account of `plain_acl.yml` before that.
    ///
    /// A consumer needs the SUB permission on its topics and its group. A dead-letter sink needs
    /// SUB on the group. Starting a new group by time needs GET on the topic as well.
    #[must_use]
    pub fn keys(mut self, access_key: impl Into<String>, secret_key: impl Into<String>) -> Self {
        self.keys.access_key = access_key.into();
        self.keys.secret_key = secret_key.into();
        self.provider = None;
        self
    }

    /// Signs every request with temporary credentials from this function, in place of fixed
    /// [`keys`](Self::keys).
    ///
    /// The function runs on its own thread, which all clones of this value share. The function is
    /// first called when a source, sink or client is created, and the creation waits for it for up
    /// to the request timeout. The function is called again after four fifths of the credentials'
    /// lifetime, or sooner if a server rejects them, but at most once a second. After an error, the
    /// previous credentials stay in use, and the function is called again within 10 s.
    /// If the function makes requests, give them a
    /// timeout.
    ///
    /// ```
    /// use keylane_rocketmq::{Access, Credentials};
    /// # struct Role { id: String, secret: String, token: String, expires_at: std::time::SystemTime }
    /// # fn assume_role() -> Result<Role, std::io::Error> { Err(std::io::Error::other("no role")) }
    ///
    /// let access = Access::new().credentials(|| {
    ///     let role = assume_role()?;
    ///     Ok(Credentials::new(role.id, role.secret, role.expires_at).security_token(role.token))
    /// });
    /// ```
    #[must_use]
    #[doc(alias("sts", "refresh"))]
    pub fn credentials(
        mut self,
        next: impl Fn() -> Result<Credentials, Box<dyn std::error::Error + Send + Sync>>
        + Send
        + Sync
        + 'static,
    ) -> Self {
        self.keys = Keys::default();
        self.provider = Some(Arc::new(Provider::new(Box::new(next))));
        self
    }

    /// Adds a fixed security token. Use [`credentials`](Self::credentials) for one that expires.
    #[must_use]
    pub fn security_token(mut self, token: impl Into<String>) -> Self {
        self.keys.security_token = token.into();
        self
    }

    /// Names the instance (the namespace) that topics and groups belong to, where a cluster serves
    /// several, as Alibaba Cloud's do.
    #[must_use]
    pub fn instance(mut self, instance: impl Into<String>) -> Self {
        self.instance = instance.into();
        self
    }

    /// Enables TLS for name servers and brokers.
    #[cfg(feature = "tls")]
    #[must_use]
    pub fn tls(mut self, tls: crate::Tls) -> Self {
        self.tls = Some(tls);
        self
    }

    #[cfg(feature = "tls")]
    pub(crate) fn wanted_tls(&self) -> Option<&crate::Tls> {
        self.tls.as_ref()
    }

    pub(crate) fn set_access_key(&mut self, key: &str) {
        key.clone_into(&mut self.keys.access_key);
    }

    pub(crate) fn set_secret_key(&mut self, key: &str) {
        key.clone_into(&mut self.keys.secret_key);
    }

    /// Validates the settings, and waits for up to `timeout` for the first temporary credentials.
    pub(crate) fn start(&self, timeout: Duration) -> Result<(), Error> {
        self.validate()?;
        self.provider.as_ref().map_or(Ok(()), |provider| provider.start(timeout))
    }

    pub(crate) fn validate(&self) -> Result<(), Error> {
        if self.provider.is_some() {
            return Ok(());
        }
        let has = |text: &str| !text.is_empty();
        let fault = match (has(&self.keys.access_key), has(&self.keys.secret_key)) {
            (true, false) => "access: an access key without a secret key",
            (false, true) => "access: a secret key without an access key",
            (false, false) if has(&self.keys.security_token) => {
                "access: a security token without keys"
            }
            _ => return Ok(()),
        };
        Err(Error::configuration(fault))
    }

    /// Returns the signed request, and a generation number that changes whenever the credentials
    /// change.
    ///
    /// Nothing may be added to the request afterwards: the signature covers all fields and the
    /// body.
    pub(crate) fn sign(&self, mut request: Request) -> Result<(Request, u64), Error> {
        if !self.instance.is_empty() {
            request.fields.insert("nsd", "true".to_owned());
            request.fields.insert("ns", self.instance.clone());
        }
        let Some(provider) = &self.provider else { return Ok((self.keys.sign(request), 0)) };
        let (temporary, generation) = provider.keys().map_err(|failure| {
            Error::denied(response::NO_PERMISSION, format!("no credentials: {failure}"))
        })?;
        Ok((self.keys.or(&temporary).sign(request), generation))
    }

    /// Handles the denial of a request that this generation of credentials has signed. Starts their
    /// renewal if they were rejected, and adds the reason to the error if that has failed.
    pub(crate) fn handle_denial(&self, error: Error, generation: u64) -> Error {
        if let Some(provider) = &self.provider
            && error.is_unauthenticated()
        {
            provider.reject(generation);
        }
        if error.is_denied()
            && let Some(failure) = self.renewal_failure()
        {
            return error.context(format_args!("{failure}"));
        }
        error
    }

    /// Describes why the last renewal of the credentials has failed, if it has.
    pub(crate) fn renewal_failure(&self) -> Option<String> {
        let failure = self.provider.as_deref()?.failure()?;
        Some(format!("the credentials cannot be renewed ({failure})"))
    }
}

impl Keys {
    /// Returns these keys, with their empty fields taken from `other`.
    fn or(&self, other: &Self) -> Self {
        let choose =
            |own: &String, other: &String| if own.is_empty() { other } else { own }.clone();
        Self {
            access_key: choose(&self.access_key, &other.access_key),
            secret_key: choose(&self.secret_key, &other.secret_key),
            security_token: choose(&self.security_token, &other.security_token),
        }
    }

    fn sign(&self, mut request: Request) -> Request {
        if self.access_key.is_empty() {
            return request;
        }
        request.fields.insert("AccessKey", self.access_key.clone());
        if !self.security_token.is_empty() {
            request.fields.insert("SecurityToken", self.security_token.clone());
        }
        let mac = Hmac::<Sha1>::new_from_slice(self.secret_key.as_bytes());
        let mut mac = mac.expect("a key of this kind may have any length");
        request.fields.values().for_each(|value| mac.update(value.as_bytes()));
        mac.update(&request.body);
        let signature = BASE64_STANDARD.encode(mac.finalize().into_bytes());
        request.fields.insert("Signature", signature);
        request
    }
}

impl fmt::Debug for Access {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let hidden = |text: &str| if text.is_empty() { "none" } else { "hidden" };
        let mut shown = f.debug_struct("Access");
        shown
            .field("access_key", &self.keys.access_key)
            .field("secret_key", &hidden(&self.keys.secret_key))
            .field("security_token", &hidden(&self.keys.security_token))
            .field("is_temporary", &self.provider.is_some())
            .field("instance", &self.instance);
        #[cfg(feature = "tls")]
        shown.field("tls", &self.tls);
        shown.finish()
    }
}

#[cfg(test)]
mod tests {
    use std::time::SystemTime;

    use keylane_source::{Position, QueueId};

    use super::*;
    use crate::wire::request;

    fn signed(access: &Access, request: Request) -> (Request, String) {
        let (request, _) = access.sign(request).unwrap();
        let signature = request.fields["Signature"].clone();
        (request, signature)
    }

    /// The expected signatures were computed independently, with the algorithm of Apache's client.
    #[test]
    fn signatures_are_those_of_apaches_client() {
        let access = Access::new().keys("ak", "12345678");
        let queue = QueueId::on_broker("topic", "a", 1);
        let mut pull = request::pull(request::Pull {
            group: "group",
            queue,
            from: Position::new(2).unwrap(),
            messages_max: 32,
            bytes_max: 1,
            hold_ms: 15_000,
            inline: None,
        });
        for more in ["bname", "maxMsgBytes", "subscription", "expressionType"] {
            pull.fields.remove(more);
        }
        pull.fields.insert("sysFlag", "0".to_owned());
        assert_eq!(signed(&access, pull).1, "PZrbkc6auZTq1b8vJ0hWjMCIuus=");
        let body = Request { body: r#"{"clientID":"c"}"#.into(), ..request::cluster() };
        assert_eq!(signed(&access, body).1, "BiqQy/sQ/M1aJ76dV5UgUR0tmZA=");
    }

    #[test]
    fn instance_and_token_are_signed_along_and_without_keys_nothing_is() {
        let access = Access::new().instance("rmq-1");
        let (request, _) = access.sign(request::cluster()).unwrap();
        assert_eq!(request.fields.keys().copied().collect::<Vec<_>>(), ["ns", "nsd"]);
        let keys = access.keys("ak", "sk");
        let (plain, without) = signed(&keys, request::cluster());
        let (fields, with) = signed(&keys.security_token("token"), request::cluster());
        assert_ne!(without, with);
        assert_eq!((plain.fields.len(), fields.fields.len()), (4, 5));
        assert_eq!(fields.fields["SecurityToken"], "token");
    }

    #[test]
    fn secrets_are_not_printed() {
        let access = Access::new().keys("ak", "hush").security_token("quiet").instance("i");
        let config = crate::Config::new(["h:1"], "g").access(access.clone());
        for printed in [format!("{access:?}"), format!("{config:?}")] {
            assert!(!printed.contains("hush") && !printed.contains("quiet"), "{printed}");
            assert!(printed.contains("ak"), "{printed}");
        }
    }

    #[test]
    fn temporary_credentials_sign_as_fixed_ones_and_the_later_option_applies() {
        let next = || Ok(Credentials::new("ak", "sk", SystemTime::now()).security_token("token"));
        let signature = |access: Access| {
            access.start(Duration::from_secs(60)).unwrap();
            signed(&access, request::cluster()).1
        };
        let fixed = || Access::new().keys("ak", "sk");
        let other = || Access::new().keys("other", "other");
        assert_eq!(
            signature(other().credentials(next)),
            signature(fixed().security_token("token"))
        );
        assert_eq!(signature(other().credentials(next).keys("ak", "sk")), signature(fixed()));
        let overridden = other().credentials(next).security_token("own");
        assert_eq!(signature(overridden), signature(fixed().security_token("own")));
    }

    #[test]
    fn access_is_unwind_safe() {
        let access = Access::new().credentials(|| Err("none".into()));
        assert!(std::panic::catch_unwind(|| access.validate()).unwrap().is_ok());
        assert!(std::panic::catch_unwind(move || access.validate()).unwrap().is_ok());
    }

    #[test]
    fn half_of_the_keys_is_refused() {
        let refused = |access: Access| access.validate().unwrap_err().to_string();
        let half = "access: an access key without a secret key";
        assert_eq!(refused(Access::new().keys("ak", "")), half);
        assert_eq!(
            refused(Access::new().keys("", "sk")),
            "access: a secret key without an access key"
        );
        let token = Access::new().security_token("t");
        assert_eq!(refused(token), "access: a security token without keys");
        assert!(Access::new().keys("ak", "sk").validate().is_ok());
    }
}
