//! The admin API, the status page and the probes of one consumer, as axum routers.

use std::fmt;
use std::path::PathBuf;
use std::sync::Arc;

use axum::Router;
use axum::extract::{DefaultBodyLimit, OriginalUri};
use axum::http::header::CONTENT_TYPE;
use axum::middleware::from_fn_with_state;
use axum::response::{Html, IntoResponse, Redirect, Response};
use axum::routing::get;
use keylane::Consumer;
use keylane::status::SourceState;

use crate::Error;
use crate::control::{Member, Node, group, problems, upkeep};
use crate::rules::Controls;
use crate::source::Subscription;
use guard::Access;
pub(crate) use guard::is_origin;
pub(crate) use token::Token;

mod client;
mod guard;
mod probes;
mod routes;
mod token;

const PAGE: &str = include_str!("../page/index.html");
const SCRIPTS: [(&str, &str); 8] = [
    ("/actions.js", include_str!("../page/actions.js")),
    ("/api.js", include_str!("../page/api.js")),
    ("/blocked.js", include_str!("../page/blocked.js")),
    ("/describe.js", include_str!("../page/describe.js")),
    ("/dialog.js", include_str!("../page/dialog.js")),
    ("/group.js", include_str!("../page/group.js")),
    ("/page.js", include_str!("../page/page.js")),
    ("/widgets.js", include_str!("../page/widgets.js")),
];
const BODY_BYTES_MAX: usize = 256 << 10;

/// Creates the [admin API](crate#admin-api) and the probes of a consumer, to mount them in your own
/// server. A [`Service`](crate::Service) serves both by itself.
///
/// ```no_run
/// # async fn serve(consumer: keylane::Consumer) -> Result<(), keylane::BoxError> {
/// use keylane_service::Admin;
/// use std::net::SocketAddr;
///
/// let admin = Admin::new(consumer.into()).rules_file("rules.toml")?;
/// let listener = tokio::net::TcpListener::bind("127.0.0.1:9465").await?;
/// let service = admin.router().into_make_service_with_connect_info::<SocketAddr>();
/// axum::serve(listener, service).await?;
/// # Ok(()) }
/// ```
#[derive(Clone)]
#[must_use]
pub struct Admin {
    node: Arc<Node>,
    access: Access,
}

impl Admin {
    /// Creates the API of a running consumer. Rules and limits require that the consumer has flow
    /// control, which any option such as `call_timeout` enables. The API does not know the limits
    /// and rules that the consumer was built with, so a change through the API replaces them.
    pub fn new(consumer: Arc<Consumer>) -> Self {
        let admin = Self::of(
            consumer,
            Member::new(&Subscription::default(), None, None),
            Controls::default(),
        );
        if let Err(error) = admin.watch() {
            log::warn!("{error}");
        }
        admin
    }

    pub(crate) fn of(consumer: Arc<Consumer>, member: Member, controls: Controls) -> Self {
        let node = Arc::new(Node::new(consumer, member, controls));
        Self { node, access: Access::default() }
    }

    pub(crate) fn consumer(&self) -> &Arc<Consumer> {
        &self.node.consumer
    }

    /// Logs the problems that have begun since the last periodic review, which would miss the end of
    /// a short job. A source thread that hangs may hold a detector's lock, so it must have ended.
    pub(crate) fn log_last_problems(&self) {
        if self.consumer().health().source == SourceState::Closed {
            problems::review(&self.node);
        }
    }

    /// Requires `Authorization: Bearer` with this token. Without one, serve the
    /// [router](Self::router) on a loopback address only.
    pub fn token(self, token: impl Into<String>) -> Self {
        self.with_token(Token::new(token.into()))
    }

    pub(crate) fn with_token(mut self, token: Token) -> Self {
        self.access.token = Some(token);
        self
    }

    /// Accepts this name in the `Host` header, besides `localhost` and IP addresses. Changes
    /// then need a [token](Self::token).
    pub fn allow_host(mut self, name: impl Into<String>) -> Self {
        self.access.hosts.push(name.into());
        self
    }

    /// Accepts changes from a status page at this origin, such as `https://ops.example.com`, for a
    /// reverse proxy that replaces the `Host` header. Changes then need a [token](Self::token).
    pub fn allow_origin(mut self, origin: impl Into<String>) -> Self {
        self.access.origins.push(origin.into());
        self
    }

    /// Applies a [rules file](crate#rules), watches it, and stores the API's changes in it.
    ///
    /// The consumer is already running, so some messages may be delivered before the rules apply. A
    /// [`Service`](crate::Service) applies them before its first call.
    ///
    /// # Errors
    ///
    /// The file is missing, unreadable or invalid.
    pub fn rules_file(self, path: impl Into<PathBuf>) -> Result<Self, Error> {
        self.node.controls.lock().open(path.into())?;
        self.watch().map(|()| self)
    }

    /// Applies the rules file, if there is one, and polls it on a thread until this API is dropped.
    pub(crate) fn watch(&self) -> Result<(), Error> {
        let mut controls = self.node.controls.lock();
        if controls.has_file() {
            controls.apply(&self.node.consumer)?;
        }
        upkeep::start(&self.node).map_err(|error| Error::start("watch the rules", error))
    }

    /// Lets the source join its consumer group. With a state topic, this waits until the topic's
    /// rules are applied.
    pub(crate) fn join_group(&self) -> Result<(), Error> {
        group::join(&self.node).map_err(|error| Error::start("follow the state topic", error))
    }

    /// Awaits the consumer's stop, and then notifies the other members that this one has left.
    pub(crate) async fn leave_group<T>(&self, stop: impl Future<Output = T>) -> T {
        match &self.node.member.group {
            Some(group) => group.leave(&self.node, stop).await,
            None => stop.await,
        }
    }

    /// Returns the admin API and the status page, with their checks of token, host, origin, size
    /// and time. It can be nested under any path.
    ///
    /// Without a [token](Self::token), it refuses changes unless it is served with
    /// [`Router::into_make_service_with_connect_info`], which lets it refuse remote clients.
    pub fn router(&self) -> Router {
        let file = |kind: &'static str, text: &'static str| {
            get(move || async move { ([(CONTENT_TYPE, format!("{kind}; charset=utf-8"))], text) })
        };
        let access = Arc::new(self.access.clone());
        let mut router = routes::router(self.node.member.group.is_some())
            .route_layer(from_fn_with_state(Arc::clone(&access), guard::authorize));
        // The page's files need no token: they contain no data, and the page prompts for the token.
        for (path, text) in SCRIPTS {
            router = router.route(path, file("text/javascript", text));
        }
        router
            .route("/", get(page))
            .route("/index.html", file("text/html", PAGE))
            .route("/page.css", file("text/css", include_str!("../page/page.css")))
            .route_layer(DefaultBodyLimit::max(BODY_BYTES_MAX))
            .route_layer(from_fn_with_state(access, guard::protect))
            .with_state(Arc::clone(&self.node))
    }

    /// Returns the routes `/health`, `/health/live`, `/health/ready` and `/metrics`, which show no
    /// keys and no error texts.
    ///
    /// It installs a Prometheus recorder for the `metrics` facade. If the program has installed its
    /// own, that one gets the metrics and `/metrics` responds with 404.
    pub fn probes(&self) -> Router {
        probes::router().with_state(Arc::clone(&self.node))
    }
}

/// Serves the status page. Its links are relative, so a request for `/ops` is redirected to
/// `/ops/index.html`; a router that is nested at `/ops` has no route `/ops/`.
async fn page(OriginalUri(uri): OriginalUri) -> Response {
    match uri.path().rsplit('/').next() {
        None | Some("") => Html(PAGE).into_response(),
        Some(last) => Redirect::temporary(&format!("./{last}/index.html")).into_response(),
    }
}

impl fmt::Debug for Admin {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Admin").finish_non_exhaustive()
    }
}
