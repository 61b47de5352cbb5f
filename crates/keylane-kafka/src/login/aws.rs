//! Tokens for Amazon MSK: URLs that are signed with the credentials of the usual AWS chain.

use std::time::Duration;

use reqsign_aws_v4::{
    AssumeRoleCredentialProvider, Credential, DefaultCredentialProvider, RequestSigner,
};
use reqsign_core::time::Timestamp;
use reqsign_core::{Context, ProvideCredential};

use super::{AWS_EXTERNAL_ID, AWS_PROFILE, AWS_REGION, AWS_ROLE, AWS_SESSION_NAME, AWS_STS_REGION};
use crate::properties::Properties;
use crate::{Error, OauthToken, TokenResult};
pub(super) use system::context;

mod presign;
mod system;

const LIFETIME: Duration = Duration::from_secs(900);
const NO_CREDENTIALS: &str = "IAM: no AWS credentials in the variables, the profile, the web \
    identity, the container or the instance; the log says why a source has failed";

pub(super) struct Signer {
    context: Context,
    region: String,
    properties: Properties,
}

impl Signer {
    pub(super) fn new(
        properties: &Properties,
        servers: &str,
        context: Context,
    ) -> Result<Self, Error> {
        let variable = |name| context.env_var(name).filter(|it| !it.is_empty());
        // The cluster may be in another region than the process.
        let region = get(properties, AWS_REGION).or_else(|| region_of(servers)).map(str::to_owned);
        let region =
            region.or_else(|| variable("AWS_REGION")).or_else(|| variable("AWS_DEFAULT_REGION"));
        let Some(region) = region.filter(|it| is_region(it)) else {
            return Err(Error::new(format!(
                "IAM needs the cluster's region, such as eu-west-1: set {AWS_REGION} or AWS_REGION"
            )));
        };
        Ok(Self { context, region, properties: properties.clone() })
    }

    /// Blocks while it gets the current credentials. The token expires no later than they do.
    pub(super) fn token(&self) -> TokenResult {
        let credential = self.credential().map_err(|reason| format!("IAM: {reason}"))?;
        let credential = credential.ok_or(NO_CREDENTIALS)?;
        let now = Timestamp::now();
        let expiry = credential.expires_in.map_or(now + LIFETIME, |it| it.min(now + LIFETIME));
        if expiry <= now {
            return Err(format!("IAM: the AWS credentials expired at {expiry}").into());
        }
        let token = presign::token(&credential, &self.region, now);
        Ok(OauthToken::new(token, expiry.as_system_time()))
    }

    /// The providers are made anew, because reqsign would keep keys without an expiry indefinitely.
    fn credential(&self) -> reqsign_core::Result<Option<Credential>> {
        let get = |name| get(&self.properties, name);
        let chain = match get(AWS_PROFILE) {
            // As in the Java client, a named profile overrides the keys in variables.
            Some(name) => DefaultCredentialProvider::builder().no_env().with_profile(name).build(),
            None => DefaultCredentialProvider::new(),
        };
        let Some(role) = get(AWS_ROLE) else {
            return pollster::block_on(chain.provide_credential(&self.context));
        };
        let region = get(AWS_STS_REGION).unwrap_or(&self.region);
        let sts = reqsign_core::Signer::new(
            self.context.clone(),
            chain,
            RequestSigner::new("sts", region),
        );
        let provider = AssumeRoleCredentialProvider::new(role.to_owned(), sts)
            .with_region(region.to_owned())
            .with_regional_sts_endpoint()
            .with_role_session_name(get(AWS_SESSION_NAME).unwrap_or("keylane").to_owned());
        let provider = match get(AWS_EXTERNAL_ID) {
            Some(id) => provider.with_external_id(id.to_owned()),
            None => provider,
        };
        pollster::block_on(provider.provide_credential(&self.context))
    }
}

fn get<'a>(properties: &'a Properties, name: &str) -> Option<&'a str> {
    properties.get(name).map(str::trim).filter(|it| !it.is_empty())
}

/// Finds the region in a name such as `b-1.orders.a1b2c3.c2.kafka.eu-west-1.amazonaws.com:9098`.
fn region_of(servers: &str) -> Option<&str> {
    servers.split(',').find_map(|server| {
        let (name, _) = server.split_once(".amazonaws.com")?;
        let mut labels = name.rsplit('.');
        let region = labels.next()?;
        labels.next()?.starts_with("kafka").then_some(region)
    })
}

fn is_region(text: &str) -> bool {
    text.contains('-') && text.bytes().all(|it| matches!(it, b'a'..=b'z' | b'0'..=b'9' | b'-'))
}

#[cfg(test)]
mod tests;
