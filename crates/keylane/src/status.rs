//! The parts of a consumer's reports: of its [health](crate::Health), [metrics](crate::Metrics),
//! [events](crate::Event), [tenants](crate::Consumer::tenants) and [stop](crate::StopReport).

pub use crate::control::{TenantState, TenantStatus, WaitReason};
pub use crate::health::{Problem, SourceState};
pub use crate::metrics::{BreakerState, CrashMetrics, FlowMetrics, Latency, ShardMetrics};
pub use crate::observer::HeldBy;
pub use crate::report::{Abandoned, HoldingState, QueueReport, ShownKey};
pub use crate::telemetry::HotKey;
