//! Telemetry for operators: hot keys, exported metrics and traces. It stays off the fast path of a
//! message.

#[cfg(feature = "metrics")]
mod exporter;
mod hot_keys;
#[cfg(not(feature = "metrics"))]
mod no_exporter;
#[cfg(feature = "metrics")]
mod series;
mod spans;
#[cfg(feature = "opentelemetry")]
mod traces;

#[cfg(feature = "metrics")]
pub(crate) use exporter::{Exported, Exporter};
pub use hot_keys::HotKey;
pub(crate) use hot_keys::{HOT, HotKeys, hottest, outstanding, time_of};
#[cfg(not(feature = "metrics"))]
pub(crate) use no_exporter::Exporter;
#[cfg(feature = "metrics")]
pub use series::BUCKETS;
pub(crate) use spans::Spans;
#[cfg(feature = "opentelemetry")]
pub(crate) use traces::Traced;
#[cfg(feature = "opentelemetry")]
pub use traces::Traces;
