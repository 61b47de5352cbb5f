//! What can happen in a scenario.

use std::time::Duration;

use keylane_source::QueueId;

use crate::brokers::Node;
use crate::judge::{Diagnosis, Expect};
use crate::links::{Fault, Target};

/// One event of a scenario. A step that concerns members happens in every group.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Step {
    /// Lets this many seconds pass.
    Wait(u64),
    /// Waits until every group has reached the goal.
    Until(Goal),
    /// Waits until every group has reached one of the goals.
    UntilEither(Goal, Goal),
    /// Restarts the check that health explains these stalls with this diagnosis.
    Explain(Stalls, Diagnosis),

    /// Starts the live messages. They wait until the groups have committed the skipped messages,
    /// because a start at the latest offset might or might not skip a new one.
    Live,
    /// Ends `Live`.
    Quiet,
    /// Sends this many messages.
    Send(usize, Expect),

    /// Starts a member.
    Start,
    /// Starts Java's orderly consumer as a member.
    StartJava,
    /// Starts members until this many stay.
    Grow(usize),
    /// Starts a member, or stops the oldest if two stay.
    Toggle,
    /// Tells members to stop.
    Stop(Whom),
    /// Sends SIGKILL.
    Kill(Whom),
    /// Kills the oldest member, and starts one in its seat.
    Replace,
    /// Sends SIGSTOP.
    Freeze(Whom),
    /// Sends this line of the member's protocol to all members.
    Tell(&'static str),

    /// Adds a group with the oldest group's program and no members.
    AddGroup,
    /// Stops the oldest group, and judges the messages that it has committed.
    RetireGroup,

    /// Starts a fault in these members' relays.
    Inject(Whom, Target, Fault),
    /// Closes these members' connections.
    Disconnect(Whom),
    /// Ends the relays' faults.
    Heal,

    /// Ends brokers with SIGKILL.
    KillBroker(Node),
    /// Ends brokers with a controlled shutdown.
    StopBroker(Node),
    /// Starts the brokers that have ended.
    StartBrokers,
    /// Sends SIGSTOP to brokers.
    FreezeBroker(Node),
    /// Sends SIGCONT to the frozen members and brokers.
    Thaw,
    /// Gives these queues other leaders, while the old ones stay up.
    MoveLeaders(Vec<QueueId>),
}

/// Some of the members that have been neither stopped nor killed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Whom {
    /// The one that started first.
    Oldest,
    /// The one that started last.
    Newest,
    /// All of them.
    All,
}

/// A state of a group that a scenario waits for. Only tuned members reveal commits and health.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Goal {
    /// A call has begun.
    Called,
    /// Each of these members has finished this many calls since the wait began.
    Calls(Whom, usize),
    /// There have been as many calls as required messages were sent before the wait.
    Finished,
    /// The messages that were sent before the wait are committed.
    Committed,
    /// In each queue, a message that was sent since the wait began is committed.
    Progress,
    /// The members that were told to stop have exited.
    Stopped,
    /// Also, the others share all queues, and do so evenly if there is one topic.
    Balanced,
    /// A member has held a revocation.
    Revoking,
    /// A fault has affected a request.
    Injected,
    /// Each stall has a problem that matches the diagnosis.
    Explained,
    /// Every member is ready and has no problems.
    Healthy,
    /// All replicas of the cluster are in sync.
    InSync,
}

/// Which stalls the members have to report.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Stalls {
    /// None: a loaded machine can delay a commit, and a frozen owner cannot report.
    #[default]
    Unobservable,
    /// Those of queues with uncommitted messages. A queue whose owner has left counts only after
    /// this time, because the others cannot know of it before its session expires.
    WithBacklog(Duration),
    /// Those of all queues, because the cluster does not answer even the producer.
    Everywhere,
}
