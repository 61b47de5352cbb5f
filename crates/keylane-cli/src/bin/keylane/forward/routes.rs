//! Selects the URL and credentials for a message. Hosts come only from the settings, never from a
//! message.
//!
//! The engine isolates failures per tenant, so no tenant may span two routes. Routes therefore
//! select either by tenant, or by topic, in which case each topic becomes a tenant.

use std::borrow::Cow;
use std::collections::{BTreeMap, HashMap, HashSet};
use std::num::NonZeroUsize;
use std::sync::{Arc, OnceLock};

use keylane_service::{Call, Error, Settings, topic_routes};
use serde::Deserialize;

use super::credentials::{self, Credentials};
use super::meters::RouteMeters;
use super::misses::{Level, Mismatch, Misses, topic_of};
use super::network::Network;
use super::oauth;
use super::path::{Template, Variable};
use super::results::ResultReader;
use super::size_limit::SizeLimit;
use super::url::{Origin, Url};

/// The name of the default route, which the top-level setting `to` defines.
const DEFAULT: &str = "default";
pub(super) const UNUSED_ROUTE: &str =
    "correct the topics or tenants in routes, unless they are quiet";
const FIX_OR_DECLARE: &str =
    "correct the topics or tenants in routes; if they are quiet, set rare_selectors to true";

/// The settings of one named route in the `routes` table.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Spec {
    #[serde(default)]
    topics: Vec<String>,
    #[serde(default)]
    tenants: Vec<String>,
    to: String,
    path: Option<String>,
    headers: Option<BTreeMap<String, String>>,
    token_file: Option<String>,
    oauth2: Option<oauth::Spec>,
    signing_secret_file: Option<String>,
    newest_per_key: Option<bool>,
}

pub(super) struct Routes {
    all: Vec<Route>,
    origins: Vec<Origin>,
    default: Option<usize>,
    /// Whether routes select by `Topic` or by `Tenant`, or `None` if there is only the default
    /// route.
    selector: Option<Variable>,
    by_name: HashMap<Vec<u8>, usize>,
    /// The topics whose routes set `newest_per_key`, or `None` if that setting is common to all.
    state_topics: Option<HashSet<String>>,
    /// Whether the URL depends on a payload field, which a tombstone does not have.
    needs_payload: bool,
    /// Tracks whether any message has matched a route other than the default route.
    selected: Misses,
    hides_names: bool,
    logs_tenants: bool,
    are_rare: bool,
    /// The topic of the first routed message. It is named in the advice on how to replay misrouted
    /// messages.
    first_topic: OnceLock<&'static str>,
}

pub(super) struct Route {
    /// The prefix of this route's error messages. It is empty for the default route.
    pub(super) label: String,
    /// An index into [`Routes::origins`].
    pub(super) origin: usize,
    pub(super) url: Url,
    path: Option<Template>,
    pub(super) credentials: Arc<Credentials>,
    pub(super) batch_limit: SizeLimit,
    pub(super) results: ResultReader,
    pub(super) meters: RouteMeters,
}

/// Where one request goes.
pub(super) struct Target<'a> {
    pub(super) route: &'a Route,
    pub(super) url: Cow<'a, Url>,
}

/// The settings of one route, from either the top level or the `routes` table.
struct Draft<'a> {
    name: &'a str,
    /// The prefix of the names of this route's settings, for error messages.
    prefix: &'a str,
    to: &'a str,
    path: Option<&'a str>,
    credentials: Arc<Credentials>,
}

/// Returns the topics whose routes set `newest_per_key`, and turns the service's setting on for
/// them. Routes by tenant share their topics, and so the common setting.
fn read_state_topics(
    specs: &BTreeMap<String, Spec>,
    has_default: bool,
    settings: &mut Settings,
) -> Result<Option<HashSet<String>>, Error> {
    let is_common = matches!(peek(settings, "newest_per_key"), Ok(Some(true)));
    let has_several = specs.len() + usize::from(has_default) > 1;
    let mut topics: Option<HashSet<String>> = None;
    for (name, spec) in specs {
        let setting = format!("routes.{name}.newest_per_key");
        if is_common && has_several && !spec.topics.is_empty() {
            return Err(topic_routes::newest_per_key_error(settings, &setting));
        }
        let Some(is_on) = spec.newest_per_key else { continue };
        if spec.topics.is_empty() {
            return Err(settings.invalid(&setting, "it is only for routes that select topics"));
        }
        let topics = topics.get_or_insert_default();
        if is_on {
            topics.extend(spec.topics.iter().cloned());
        }
    }
    if let Some(topics) = &topics {
        *settings =
            std::mem::take(settings).set("newest_per_key", !topics.is_empty(), "the routes");
    }
    Ok(topics)
}

impl Routes {
    /// Reads the routes from the settings. Also enables `tenants.by_topic` if the URL depends on
    /// the topic and no other tenant is configured.
    pub(super) fn new(settings: &mut Settings, network: &Network) -> Result<Self, Error> {
        let to = settings.take::<String>("to")?;
        let path = settings.take::<String>("path")?;
        let specs = settings.take::<BTreeMap<String, Spec>>("routes")?.unwrap_or_default();
        let top_level = credentials::Spec::read(settings)?;
        let has_credentials = !top_level.is_empty();
        let shared = Arc::new(Credentials::new(top_level, network, settings, "")?);
        let mut routes = Self {
            all: Vec::new(),
            origins: Vec::new(),
            default: None,
            selector: None,
            by_name: HashMap::new(),
            state_topics: read_state_topics(&specs, to.is_some(), settings)?,
            needs_payload: false,
            selected: Misses::default(),
            first_topic: OnceLock::new(),
            are_rare: peek(settings, "rare_selectors")? == Some(true),
            hides_names: peek(settings, "hide_keys")? == Some(true),
            logs_tenants: peek(settings, "log_keys")? == Some(true),
        };
        match &to {
            Some(to) => {
                let (path, credentials) = (path.as_deref(), Arc::clone(&shared));
                let draft = Draft { name: DEFAULT, prefix: "", to, path, credentials };
                routes.default = Some(routes.add(draft, settings)?);
            }
            None if specs.is_empty() || path.is_some() => {
                return Err(settings.invalid("to", "is required: pass --to URL"));
            }
            None => {}
        }
        for (name, spec) in specs {
            routes.add_named(&name, spec, &shared, network, settings)?;
        }
        if has_credentials {
            routes.check_inheritance(&shared, settings)?;
        }
        routes.align_tenants(settings)?;
        routes.check_mixing(settings)?;
        routes.check_topics(settings)?;
        routes.needs_payload = routes.uses(Variable::Tenant) && has_tenant_field(settings)?;
        Ok(routes)
    }

    fn add_named(
        &mut self,
        name: &str,
        spec: Spec,
        shared: &Arc<Credentials>,
        network: &Network,
        settings: &mut Settings,
    ) -> Result<(), Error> {
        let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'_');
        if name.is_empty() || name == DEFAULT || !name.bytes().all(is_plain) {
            let problem = "a route's name has letters, digits, - and _, and is not `default`";
            return Err(settings.invalid("routes", problem));
        }
        let table = format!("routes.{name}");
        let prefix = format!("{table}.");
        let Spec {
            topics,
            tenants,
            to,
            path,
            headers,
            token_file,
            oauth2,
            signing_secret_file,
            ..
        } = spec;
        let (selector, names) = match (topics.is_empty(), tenants.is_empty()) {
            (false, true) => (Variable::Topic, topics),
            (true, false) => (Variable::Tenant, tenants),
            _ => return Err(settings.invalid(&table, "needs either topics or tenants")),
        };
        if *self.selector.get_or_insert(selector) != selector {
            return Err(settings.invalid(&table, "all routes must select topics, or all tenants"));
        }
        // A route inherits the top-level credentials only if it has none of its own, so a request
        // never mixes credentials from both places.
        let own = credentials::Spec { headers, token_file, oauth2, signing_secret_file };
        let credentials = match own.is_empty() {
            true => Arc::clone(shared),
            false => Arc::new(Credentials::new(own, network, settings, &prefix)?),
        };
        let draft = Draft { name, prefix: &prefix, to: &to, path: path.as_deref(), credentials };
        let index = self.add(draft, settings)?;
        for name in names {
            if *self.by_name.entry(name.clone().into_bytes()).or_insert(index) != index {
                return Err(settings.invalid(&table, format!("{name:?} already has a route")));
            }
        }
        Ok(())
    }

    fn add(&mut self, draft: Draft<'_>, settings: &mut Settings) -> Result<usize, Error> {
        let Draft { name, prefix, to, path, credentials } = draft;
        let batch_bytes_max = settings.take::<NonZeroUsize>("batch_bytes_max")?;
        let is_batched = settings.take::<NonZeroUsize>("batch")?.is_some();
        if batch_bytes_max.is_some() && !is_batched {
            return Err(settings.invalid("batch_bytes_max", "needs batch"));
        }
        let invalid = |name, problem| settings.invalid(&[prefix, name].concat(), problem);
        // A query may have literal braces, for example around JSON.
        let before_query = to.split_once('?').map_or(to, |(start, _)| start);
        if before_query.contains('{') || Variable::occurs_in(to) {
            return Err(invalid("to", "placeholders are replaced only in the setting path"));
        }
        let url = Url::parse(to).map_err(|problem| invalid("to", problem))?;
        let path = path.map(Template::parse).transpose().map_err(|it| invalid("path", it))?;
        let uses = |variable| path.as_ref().is_some_and(|path| path.uses(variable));
        if uses(Variable::Key) && is_batched {
            return Err(invalid("path", "{key} conflicts with batch, which mixes keys"));
        }
        let origin = url.origin();
        let known = self.origins.iter().position(|known| *known == origin);
        let origin = known.unwrap_or_else(|| {
            self.origins.push(origin);
            self.origins.len() - 1
        });
        self.all.push(Route {
            label: if name == DEFAULT { String::new() } else { format!("route {name}: ") },
            origin,
            url,
            path,
            credentials,
            batch_limit: SizeLimit::new(batch_bytes_max.map_or(usize::MAX, NonZeroUsize::get)),
            results: ResultReader::default(),
            meters: RouteMeters::new(name),
        });
        Ok(self.all.len() - 1)
    }

    /// Fails if a route to another host would inherit the credentials of the default route (`to`).
    /// Otherwise, forgetting a route's own credentials would leak the default credentials to that
    /// host.
    fn check_inheritance(
        &self,
        shared: &Arc<Credentials>,
        settings: &Settings,
    ) -> Result<(), Error> {
        let Some(default) = self.default.map(|index| &self.all[index]) else { return Ok(()) };
        let mut inheriting =
            self.all.iter().filter(|route| Arc::ptr_eq(&route.credentials, shared));
        inheriting.find(|route| route.origin != default.origin).map_or(Ok(()), |route| {
            let problem = "its host is not that of `to`, so it does not get those credentials; \
                           give it its own, or `headers = {}` for none";
            Err(settings.invalid("routes", format!("{}{problem}", route.label)))
        })
    }

    fn uses(&self, variable: Variable) -> bool {
        let mut paths = self.all.iter().filter_map(|route| route.path.as_ref());
        self.selector == Some(variable) || paths.any(|path| path.uses(variable))
    }

    fn align_tenants(&self, settings: &mut Settings) -> Result<(), Error> {
        let has_field = has_tenant_field(settings)?;
        let has_own = has_field || peek::<String>(settings, "tenant_header")?.is_some();
        let by_topic = peek::<bool>(settings, "tenants.by_topic")?;
        if self.uses(Variable::Tenant) && !has_own && by_topic != Some(true) {
            let problem = "routes by tenant and {tenant} need this setting or tenant_header";
            return Err(settings.invalid("tenant_field", problem));
        }
        if self.selector == Some(Variable::Topic) {
            return topic_routes::make_tenants(settings, "route by tenant");
        }
        if self.uses(Variable::Topic) && !has_own {
            *settings = std::mem::take(settings).set_default("tenants.by_topic", true);
        }
        Ok(())
    }

    /// Rejects `tenants.mix_batches` if the URL depends on the tenant, because a batch is sent to
    /// one URL.
    fn check_mixing(&self, settings: &Settings) -> Result<(), Error> {
        const NAME: &str = "tenants.mix_batches";
        if peek::<bool>(settings, NAME)? != Some(true) {
            return Ok(());
        }
        if peek::<NonZeroUsize>(settings, "batch")?.is_none() {
            return Err(settings.invalid(NAME, "needs batch"));
        }
        let by_topic = peek::<bool>(settings, "tenants.by_topic")? == Some(true);
        if self.uses(Variable::Tenant) || (by_topic && self.uses(Variable::Topic)) {
            return Err(settings.invalid(NAME, "conflicts with routes and paths by tenant"));
        }
        Ok(())
    }

    /// Fails at startup if a consumed topic has no route. Otherwise each of its messages would be
    /// rejected.
    fn check_topics(&self, settings: &Settings) -> Result<(), Error> {
        if self.default.is_some() || self.selector != Some(Variable::Topic) {
            return Ok(());
        }
        let topics = peek::<Vec<String>>(settings, "topic")?.unwrap_or_default();
        let has_route =
            |topic: &str| topic.starts_with('^') || self.by_name.contains_key(topic.as_bytes());
        topic_routes::require_routes(settings, &topics, has_route, "set `to`")
    }

    /// Returns each origin, and whether one of its routes sets the `Host` header.
    pub(super) fn origins(&self) -> Vec<(Origin, bool)> {
        let sets_host =
            |index| self.all.iter().any(|it| it.origin == index && it.credentials.sets_host());
        self.origins.iter().cloned().zip((0..).map(sets_host)).collect()
    }

    /// Returns whether `newest_per_key`, if it is on, applies to this topic's route.
    pub(super) fn has_states(&self, topic: &str) -> bool {
        self.state_topics.as_ref().is_none_or(|topics| topics.contains(topic))
    }

    pub(super) fn all(&self) -> &[Route] {
        &self.all
    }

    /// Returns a mismatch if at least `min` messages were seen and no named route has matched any
    /// of them.
    pub(super) fn mismatch(&self, min: u64) -> Option<Mismatch> {
        let count = self.selected.at_least(min)?;
        let wanted = String::from_utf8_lossy(self.by_name.keys().min()?);
        let summary = format!("no route selects any of {count} messages");
        let what = format!("{summary}{}", self.selected.suggest(&wanted));
        let logs_names = self.logs_tenants || matches!(self.selector, Some(Variable::Topic));
        let logged = (!logs_names).then_some(summary);
        let (level, fix) = match self.are_rare {
            true => (Level::Expected, UNUSED_ROUTE),
            false => (Level::Suspicious, FIX_OR_DECLARE),
        };
        let replay = self.first_topic.get().copied();
        Some(Mismatch { subject: "routes".to_owned(), what, logged, fix, level, replay })
    }

    /// Returns the route and URL for a message. Fails if no route matches, or if the message's
    /// values cannot be used in the route's path.
    pub(super) fn target<S>(&self, call: &Call<S>) -> Result<Target<'_>, String> {
        if self.needs_payload && call.message().payload().is_none() {
            let problem = "a tombstone has no tenant field to choose its URL; use tenant_header, \
                           or skip_tombstones";
            return Err(problem.to_owned());
        }
        let name = match self.selector {
            Some(Variable::Topic) => Some(call.message().topic().as_bytes()),
            Some(_) => Some(call.tenant().unwrap_or_default()),
            None => None,
        };
        let index = name.and_then(|name| self.by_name.get(name).copied());
        if let Some(name) = name {
            self.first_topic.get_or_init(|| topic_of(call.message()));
            let names =
                || Vec::from_iter((!self.hides_names && !name.is_empty()).then(|| name.to_vec()));
            self.selected.record(index.is_some(), names);
        }
        let index = index.or(self.default);
        let route = &self.all[index.ok_or("no route selects the message, and there is no `to`")?];
        let Some(path) = &route.path else {
            return Ok(Target { route, url: Cow::Borrowed(&route.url) });
        };
        let url = route.url.join(&path.expand(call)?).ok_or("the message's URL is too long")?;
        Ok(Target { route, url: Cow::Owned(url) })
    }
}

impl Target<'_> {
    pub(super) fn is_same(&self, other: &Self) -> bool {
        std::ptr::eq(self.route, other.route) && self.url.target() == other.url.target()
    }
}

fn has_tenant_field(settings: &Settings) -> Result<bool, Error> {
    Ok(peek::<Vec<String>>(settings, "tenant_field")?.is_some())
}

/// Reads a setting without claiming it, so that the service still sees it.
pub(super) fn peek<T: serde::de::DeserializeOwned>(
    settings: &Settings,
    name: &str,
) -> Result<Option<T>, Error> {
    settings.clone().take(name)
}

#[cfg(test)]
mod tests {
    use keylane_source::{Message, Offset, QueueId};

    use super::super::event::Encoder;
    use super::*;

    #[test]
    fn a_message_of_a_retry_topic_is_sent_as_one_of_its_original_topic() {
        let route = r#"{"topics": ["orders"], "to": "http://127.0.0.1:1/a", "path": "/{topic}"}"#;
        let mut settings = Settings::new().set("routes.a", route, "test");
        let network = Network::new(&mut settings).unwrap();
        let routes = Routes::new(&mut settings, &network).unwrap();
        let message = Message::new(QueueId::on_broker("%RETRY%g", "a", 0), Offset::ZERO);
        let headers = [("RETRY_TOPIC", Some("orders"))].into_iter().collect();
        let call = Call::new(()).with_message(message.with_headers(headers));
        assert_eq!(routes.target(&call).unwrap().url.target(), "/a/orders");
        let request = Encoder::new(&mut settings).unwrap().single(&call, None).unwrap();
        let headers = request.fields.to_map();
        assert_eq!(headers["keylane-original-topic"], "orders");
        assert_eq!(headers["ce-source"], "/topics/orders");
        // `keylane-topic` names the retry topic, to which the partition and offset refer.
        assert_eq!(headers["keylane-topic"], "%25RETRY%25g");
    }
}
