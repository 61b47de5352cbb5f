//! Decides which failures of the membership need a new client.

use std::time::Instant;

use super::Group;
use crate::acl;
use crate::config::Options;
use crate::native::Code;
use crate::source::cluster::{Cause, Cluster, Replacement};
use crate::source::context::Context;

/// If an instance id stays in use for more than this many session timeouts, a running member must
/// hold it. A dead member can hold the id for several timeouts: each new coordinator restarts the
/// session, and a broker restart moves the coordinator twice.
const IN_USE_SESSIONS_MAX: u32 = 4;

const NO_KIP_848: &str = "the broker does not support group.protocol=consumer (KIP-848), which \
    needs Kafka 4.0 or later with that protocol enabled; use group.protocol=classic with \
    partition.assignment.strategy=cooperative-sticky";

/// Returns a suggested fix for a group error, to be appended to the error's text.
pub(crate) fn remedy(options: &Options, code: Code) -> String {
    if code == Code::OTHER_ASSIGNOR {
        return "; other members of the group use another partition.assignment.strategy, \
                so stop all of them before you change it"
            .to_owned();
    }
    acl::to_join(code, &options.group)
}

impl Group {
    /// Handles a fatal error of the client. Returns the error's text if a new client would not
    /// help.
    pub(crate) fn on_fatal(
        &self,
        cx: &Context<'_>,
        replacement: &mut Replacement,
        code: Code,
        text: &str,
        now: Instant,
    ) -> Option<String> {
        let id = cx.options.properties.get("group.instance.id").unwrap_or_default();
        let was_member = self.membership.lease().is_some();
        let twin = || Some(format!("another member uses group.instance.id {id:?}: {text}"));
        let failure = match code {
            // This is no real fencing: after a session timeout, librdkafka sends a queued commit
            // without a member id, which the broker rejects with this code.
            Code::FENCED_INSTANCE if was_member && !cx.client.has_member_id() => {
                "must rejoin the group: its session has timed out".to_owned()
            }
            Code::FENCED_INSTANCE if self.membership.is_established(now) => return twin(),
            // The member may have fenced itself: after an outage, the coordinator can process an
            // abandoned join request later than the retry of that request.
            Code::FENCED_INSTANCE if replacement.on_early_fence() => {
                format!("must rejoin the group: another join has replaced group.instance.id {id:?}")
            }
            Code::FENCED_INSTANCE => return twin(),
            // The instance id may still be held by this member's previous process or client.
            Code::INSTANCE_IN_USE => {
                if replacement.on_instance_in_use(was_member, now)
                    > cx.options.session.saturating_mul(IN_USE_SESSIONS_MAX)
                {
                    return twin();
                }
                format!(
                    "cannot join the group until the previous session of group.instance.id {id:?} \
                     has timed out at the coordinator"
                )
            }
            Code::GROUP_NOT_FOUND | Code::UNKNOWN => format!("must rejoin the group: {text}"),
            Code::UNSUPPORTED_VERSION if cx.options.new_protocol => NO_KIP_848.to_owned(),
            _ => return Some(text.to_owned()),
        };
        replacement.on_failure(failure);
        cx.signal.activity();
        None
    }

    pub(crate) fn cause_to_replace(&self, options: &Options, cluster: &Cluster) -> Option<Cause> {
        if self.membership.is_unsupported() {
            // This is not fatal: during a cluster upgrade, the next coordinator may support
            // KIP-848.
            Some(Cause::Broken(NO_KIP_848.to_owned()))
        } else if self.membership.is_join_stuck() {
            let text = "must rejoin the group: a metadata request before the join has failed";
            Some(Cause::Broken(text.to_owned()))
        } else if self.expelled && options.new_protocol {
            // With KIP-848, an expelled client is stuck in a loop: each poll postpones the
            // heartbeat and logs a line, and that line triggers the next poll.
            let text = "must rejoin the group: the poll interval was exceeded";
            Some(Cause::Broken(text.to_owned()))
        } else if self.membership.is_silent()
            && self.can_see_heartbeats()
            && (options.new_protocol || !cluster.is_joining())
        {
            // The condition excludes a classic client that is still joining. Such a client
            // legitimately sends nothing while none of its subscribed topics exists.
            let text = "must rejoin the group: the session has timed out, and no heartbeat is sent";
            Some(Cause::Broken(text.to_owned()))
        } else if self.membership.is_assignment_stale() {
            Some(Cause::Degraded("a heartbeat has timed out, so the assignment may be outdated"))
        } else if cluster.recreations().has_stalled() {
            Some(Cause::Degraded("a recreated topic cannot be fetched"))
        } else {
            None
        }
    }
}
