//! The context that a handler receives with each message.

use std::borrow::Cow;
use std::fmt;
use std::ops::Deref;
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use keylane::{AsyncContext, CancelReason, Consumer, Handled, Message, Offset, Outcome, QueueId};

use crate::routing::Routing;
use crate::schema::{Frame, Part};
pub use key::KeyCall;

mod key;
pub(crate) mod origin;

/// The interval at which a waiting handler checks whether its call is cancelled. It has to poll,
/// because the engine sends no notification of a cancellation.
const CANCEL_POLL: Duration = Duration::from_millis(50);

/// The longest hold that the engine applies.
const HOLD_MAX: Duration = Duration::from_secs(24 * 3_600);

/// The data that all calls of a service share.
pub(crate) struct Shared<S> {
    pub(crate) state: Arc<S>,
    pub(crate) routing: Arc<Routing>,
    pub(crate) consumer: ConsumerSlot,
}

/// A late-bound reference to the handler's consumer. The first calls may start before it is set.
#[derive(Clone, Default)]
pub(crate) struct ConsumerSlot(Arc<OnceLock<Weak<Consumer>>>);

impl ConsumerSlot {
    pub(crate) fn fill(&self, consumer: &Arc<Consumer>) {
        self.0.get_or_init(|| Arc::downgrade(consumer));
    }

    /// Starts a hold at once, so that it also applies if the handler returns another outcome.
    fn hold(&self, tenant: Option<&[u8]>, delay: Duration) {
        let Some(consumer) = self.0.get().and_then(Weak::upgrade) else { return };
        // Holding a tenant fails only if the service has no tenants. In that case, hold all calls.
        let held = consumer.hold(tenant, delay).or_else(|_| consumer.hold(None, delay));
        debug_assert!(held.is_ok(), "a service has flow control");
    }
}

#[derive(Clone)]
enum Context {
    Engine(AsyncContext),
    Test(Option<CancelReason>),
}

/// The context of one message in a handler. Dereferences to the shared state.
///
/// A unit test creates one with [`new`](Self::new) and calls the handler as a function:
///
/// ```
/// use keylane_service::{BoxError, Call, Outcome};
///
/// fn check(cents: u32, call: Call<u32>) -> Result<Outcome, BoxError> {
///     if cents > *call { call.reject("over the limit") } else { Ok(Outcome::Done) }
/// }
///
/// assert_eq!(check(5, Call::new(100)).unwrap(), Outcome::Done);
/// ```
pub struct Call<S> {
    shared: Arc<Shared<S>>,
    message: Message,
    context: Context,
    key: OnceLock<Option<Vec<u8>>>,
    tenant: OnceLock<Option<Vec<u8>>>,
    test_schema: Option<Arc<TestSchema>>,
}

struct TestSchema {
    id: String,
    type_name: String,
}

impl<S> Call<S> {
    pub(crate) fn of(shared: Arc<Shared<S>>, message: Message, context: AsyncContext) -> Self {
        let context = Context::Engine(context);
        Self {
            shared,
            message,
            context,
            key: OnceLock::new(),
            tenant: OnceLock::new(),
            test_schema: None,
        }
    }

    /// Returns the state that all calls share.
    pub fn state(&self) -> &S {
        &self.shared.state
    }

    /// Returns the message, with its queue, offset, headers and undecoded payload.
    pub fn message(&self) -> &Message {
        &self.message
    }

    /// Returns the number of this attempt, from 1.
    pub fn attempt(&self) -> u32 {
        match &self.context {
            Context::Engine(context) => context.attempt(),
            Context::Test(_) => self.message.broker_redeliveries().saturating_add(1),
        }
    }

    /// Returns the routing key: the value of `key_field` or `key_header`, or else the message's own
    /// key.
    pub fn key(&self) -> Option<&[u8]> {
        let find = || self.shared.routing.key(&self.message).map(Cow::into_owned);
        self.key.get_or_init(find).as_deref()
    }

    /// Returns the bytes by which the message is ordered. They are equal for all messages of an
    /// entity, even if a schema change or a tombstone gives a message a different
    /// [`key`](Self::key). They are the queue's name if the source orders the message by its queue,
    /// as RocketMQ does without a sharding key.
    ///
    /// Use them to group the messages of a batch. Do not store them: two entities can share them,
    /// and they can differ between releases.
    pub fn ordering_key(&self) -> Option<Cow<'_, [u8]>> {
        let routing = &self.shared.routing;
        if routing.queue_lanes.contains(&self.message) {
            return Some(self.message.queue().to_string().into_bytes().into());
        }
        self.key().map(|key| routing.identity(&self.message, key))
    }

    /// Returns an id that stays the same across retries, restarts, seeks, dead-lettering and
    /// redrives: 32 hexadecimal digits, which fit a `uuid` column. To apply each message once,
    /// store the id in the transaction that applies it.
    ///
    /// It is a hash of the message's key and payload, and of the topic, partition, offset and
    /// timestamp that it originally had. So a message gets a new id in a recreated topic, in a
    /// mirror with other offsets, or when its producer sends it again. With the setting
    /// `origin_id_from`, it is a hash of the topic and of an id that the message carries, which
    /// such copies share.
    #[doc(alias("idempotency_key", "message_id"))]
    pub fn origin_id(&self) -> String {
        origin::id(&self.message, &self.shared.routing)
    }

    /// Returns the key for an output message. This is the routing key or, for a tombstone, the
    /// value of `key_field` in its message key. Used by the `keylane` command.
    #[doc(hidden)]
    pub fn output_key(&self) -> Option<Cow<'_, [u8]>> {
        let is_tombstone = self.message.payload().is_none();
        let field = is_tombstone.then(|| self.shared.routing.field_in_own_key(&self.message));
        field.flatten().map(Cow::from).or_else(|| self.key().map(Cow::from))
    }

    /// Returns the full name of the payload's Avro or Protobuf type, or the title of its JSON
    /// Schema. It is `None` without a schema registry.
    pub fn type_name(&self) -> Option<String> {
        match &self.test_schema {
            Some(schema) => Some(schema.type_name.clone()),
            None => self.shared.routing.registry.as_ref()?.type_name(&self.message),
        }
    }

    /// Returns the id of the payload's schema, a number or a GUID. It is `None` without a registry.
    pub fn schema_id(&self) -> Option<String> {
        if let Some(schema) = &self.test_schema {
            return Some(schema.id.clone());
        }
        self.shared.routing.registry.as_ref()?;
        Some(Frame::of(&self.message, Part::Payload)?.id.to_string())
    }

    /// Returns the tenant that `tenant_field` or `tenant_header` selects, or the topic of a route.
    pub fn tenant(&self) -> Option<&[u8]> {
        let find = || self.shared.routing.tenant(&self.message).map(Cow::into_owned);
        self.tenant.get_or_init(find).as_deref()
    }

    fn cancel_reason(&self) -> Option<CancelReason> {
        match &self.context {
            Context::Engine(context) => context.cancel_reason(),
            Context::Test(reason) => *reason,
        }
    }

    /// Returns whether the call should end early: after a stop request, a rebalance or its timeout.
    /// Return an error then, because a success can still be committed. The error uses no attempt,
    /// except after a timeout.
    pub fn is_cancelled(&self) -> bool {
        match &self.context {
            Context::Engine(context) => context.is_cancelled(),
            Context::Test(reason) => reason.is_some(),
        }
    }

    /// Completes within 50 ms after the call [is cancelled](Self::is_cancelled). At its timeout, an
    /// async handler is dropped instead.
    pub async fn cancelled(&self) -> CancelReason {
        poll(|| self.cancel_reason()).await
    }

    /// Dead-letters the message without retries, within `dead_letter_budget`. Return the result
    /// from the handler.
    ///
    /// Use it where a downstream service rejects the message: unlike [`Outcome::DeadLetter`], it
    /// cannot dead-letter the whole topic if that service starts to reject everything. See
    /// [`Outcome::Reject`]. In a [unit test](Self::new) it returns [`Outcome::DeadLetter`].
    ///
    /// # Errors
    ///
    /// None: the result is a [`Handled`] so that a handler can return it.
    pub fn reject(&self, reason: impl Into<String>) -> Handled {
        Ok(match self.context {
            Context::Engine(_) => Outcome::Reject(reason.into()),
            Context::Test(_) => Outcome::DeadLetter(reason.into()),
        })
    }

    /// Suspends all calls for this message's tenant for `delay`, at most a day, and returns the
    /// outcome that redelivers the message afterwards without using an attempt. If the service has
    /// routes, it suspends the route; with neither, this is [`hold_all`](Self::hold_all).
    ///
    /// The hold is logged and shown, and `keylane release` ends it. In a [unit test](Self::new)
    /// this returns [`Outcome::TryLater`].
    #[doc(alias = "Retry-After")]
    pub fn hold_tenant(&self, delay: Duration) -> Outcome {
        self.shared.consumer.hold(Some(self.tenant().unwrap_or_default()), delay);
        self.held(Outcome::HoldTenant, delay)
    }

    /// Like [`hold_tenant`](Self::hold_tenant), for all messages of this process.
    ///
    /// For an HTTP 503, return [`Outcome::unavailable`] instead. That outcome stops all calls only
    /// if the other instances behind a load balancer are unavailable too.
    pub fn hold_all(&self, delay: Duration) -> Outcome {
        self.shared.consumer.hold(None, delay);
        self.held(Outcome::HoldAll, delay)
    }

    fn held(&self, outcome: fn(Duration) -> Outcome, delay: Duration) -> Outcome {
        match self.context {
            Context::Engine(_) => outcome(delay),
            Context::Test(_) => Outcome::TryLater(delay.min(HOLD_MAX)),
        }
    }
}

impl Call<()> {
    /// Creates the call that a running service would make for this message. Used by the check.
    pub(crate) fn rehearsed(routing: &Arc<Routing>, message: Message) -> Self {
        let shared = Shared {
            state: Arc::new(()),
            routing: Arc::clone(routing),
            consumer: ConsumerSlot::default(),
        };
        Self { shared: Arc::new(shared), message, ..Self::new(()) }
    }
}

/// For unit tests of handlers.
impl<S> Call<S> {
    /// Creates the context of a first attempt, with an empty message.
    pub fn new(state: S) -> Self {
        Self {
            shared: Arc::new(Shared {
                state: Arc::new(state),
                routing: Arc::default(),
                consumer: ConsumerSlot::default(),
            }),
            message: Message::new(QueueId::new("test", 0), Offset::ZERO),
            context: Context::Test(None),
            key: OnceLock::new(),
            tenant: OnceLock::new(),
            test_schema: None,
        }
    }

    /// Sets the message. The attempt is one more than its
    /// [redeliveries](Message::with_broker_redeliveries).
    #[must_use]
    pub fn with_message(self, message: Message) -> Self {
        Self { message, ..self }
    }

    /// Sets the routing key.
    #[must_use]
    pub fn with_key(self, key: impl Into<Vec<u8>>) -> Self {
        Self { key: Some(key.into()).into(), ..self }
    }

    /// Sets the tenant.
    #[must_use]
    pub fn with_tenant(self, tenant: impl Into<Vec<u8>>) -> Self {
        Self { tenant: Some(tenant.into()).into(), ..self }
    }

    /// Sets the schema id and the type name.
    #[must_use]
    pub fn with_schema(self, id: impl Into<String>, type_name: impl Into<String>) -> Self {
        let schema = TestSchema { id: id.into(), type_name: type_name.into() };
        Self { test_schema: Some(Arc::new(schema)), ..self }
    }

    /// Marks the call as cancelled, for the given reason.
    #[must_use]
    pub fn with_cancel_reason(self, reason: CancelReason) -> Self {
        Self { context: Context::Test(Some(reason)), ..self }
    }
}

impl<S> Clone for Call<S> {
    fn clone(&self) -> Self {
        Self {
            shared: Arc::clone(&self.shared),
            message: self.message.clone(),
            context: self.context.clone(),
            key: self.key.clone(),
            tenant: self.tenant.clone(),
            test_schema: self.test_schema.clone(),
        }
    }
}

impl<S> Deref for Call<S> {
    type Target = S;

    fn deref(&self) -> &S {
        self.state()
    }
}

impl<S> fmt::Debug for Call<S> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Call")
            .field("queue", &self.message.queue())
            .field("offset", &self.message.offset())
            .field("attempt", &self.attempt())
            .finish_non_exhaustive()
    }
}

/// The context of a batch in a handler. Dereferences to the shared state.
pub struct BatchCall<S>(Vec<Call<S>>);

impl<S> BatchCall<S> {
    /// Creates a batch, for a unit test. Its state is that of the first call.
    ///
    /// # Panics
    ///
    /// If there is no call.
    pub fn new(calls: impl IntoIterator<Item = Call<S>>) -> Self {
        let calls: Vec<_> = calls.into_iter().collect();
        assert!(!calls.is_empty(), "a batch needs at least one call");
        Self(calls)
    }

    /// Returns the state that all calls share.
    pub fn state(&self) -> &S {
        self.0[0].state()
    }

    /// Returns the context of each value, in the same order. There is at least one.
    pub fn calls(&self) -> &[Call<S>] {
        &self.0
    }

    /// Returns whether any of the calls [is cancelled](Call::is_cancelled).
    pub fn is_cancelled(&self) -> bool {
        self.0.iter().any(Call::is_cancelled)
    }

    /// Completes when any of the calls is [cancelled](Call::cancelled).
    pub async fn cancelled(&self) -> CancelReason {
        poll(|| self.0.iter().find_map(Call::cancel_reason)).await
    }
}

impl<S> Deref for BatchCall<S> {
    type Target = S;

    fn deref(&self) -> &S {
        self.state()
    }
}

impl<S> fmt::Debug for BatchCall<S> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_list().entries(&self.0).finish()
    }
}

async fn poll(reason: impl Fn() -> Option<CancelReason>) -> CancelReason {
    loop {
        match reason() {
            Some(reason) => return reason,
            None => tokio::time::sleep(CANCEL_POLL).await,
        }
    }
}
