//! Who this client is, and how it speaks to a cluster that asks.

use std::fmt;

use base64::prelude::{BASE64_STANDARD, Engine};
use hmac::{Hmac, KeyInit, Mac};
use sha1::Sha1;

use crate::Error;
use crate::wire::request::Request;

/// Authentication settings: credentials that sign every request, an instance name, and TLS.
///
/// The same value serves a [`Config`](crate::Config), a [`Client`](crate::Client) and a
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
    access_key: String,
    secret_key: String,
    security_token: String,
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
    /// A consumer needs SUB on its topics and its group, a dead-letter sink SUB on the group.
    /// Starting a new group at the end of a topic, or by time, needs GET on the topic as well.
    #[must_use]
    pub fn keys(mut self, access_key: impl Into<String>, secret_key: impl Into<String>) -> Self {
        (self.access_key, self.secret_key) = (access_key.into(), secret_key.into());
        self
    }

    /// Adds the security token of temporary credentials.
    #[must_use]
    pub fn security_token(mut self, token: impl Into<String>) -> Self {
        self.security_token = token.into();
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
        key.clone_into(&mut self.access_key);
    }

    pub(crate) fn set_secret_key(&mut self, key: &str) {
        key.clone_into(&mut self.secret_key);
    }

    pub(crate) fn validate(&self) -> Result<(), Error> {
        let has = |text: &str| !text.is_empty();
        let fault = match (has(&self.access_key), has(&self.secret_key)) {
            (true, false) => "access: an access key without a secret key",
            (false, true) => "access: a secret key without an access key",
            (false, false) if has(&self.security_token) => "access: a security token without keys",
            _ => return Ok(()),
        };
        Err(Error::configuration(fault))
    }

    /// The request as the cluster takes it. Nothing may be added to it afterwards: the signature is
    /// over all fields, by their names' order, and the body.
    pub(crate) fn sign(&self, mut request: Request) -> Request {
        if !self.instance.is_empty() {
            request.fields.insert("nsd", "true".to_owned());
            request.fields.insert("ns", self.instance.clone());
        }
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
            .field("access_key", &self.access_key)
            .field("secret_key", &hidden(&self.secret_key))
            .field("security_token", &hidden(&self.security_token))
            .field("instance", &self.instance);
        #[cfg(feature = "tls")]
        shown.field("tls", &self.tls);
        shown.finish()
    }
}

#[cfg(test)]
mod tests {
    use keylane_source::{Position, QueueId};

    use super::*;
    use crate::wire::request;

    fn signed(access: &Access, request: Request) -> (Request, String) {
        let request = access.sign(request);
        let signature = request.fields["Signature"].clone();
        (request, signature)
    }

    /// Signatures that were computed apart from this code, by the rule of Apache's client.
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
        let request = access.sign(request::cluster());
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
