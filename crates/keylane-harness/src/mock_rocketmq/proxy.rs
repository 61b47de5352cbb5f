//! A proxy in cluster mode, modelled on Apache's `RemotingProtocolServer`.
//!
//! It has one address for all brokers, keeps membership itself and never reports a change of it. It
//! forwards a request by broker name, and a lock batch to the broker of its first queue.

use super::frame::Frame;
use super::serve::name_server;
use super::{Cluster, Shared, State};

/// The proxy's name among the brokers, for [`Cluster::hangs`], [`Cluster::fault`] and the like.
pub const PROXY: &str = "proxy";

/// How clients reach the brokers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Topology {
    Direct,
    Proxied,
}

impl Topology {
    pub const ALL: [Self; 2] = [Self::Direct, Self::Proxied];

    /// Starts brokers of these names.
    pub fn start(self, brokers: &[&'static str]) -> Cluster {
        let mut cluster = Cluster::start(brokers);
        if self == Self::Proxied {
            cluster.up(PROXY);
            let address = cluster.state().brokers[PROXY].address.clone();
            cluster.name_server = address;
        }
        cluster
    }
}

/// The broker that the proxy forwards a request to.
pub(super) fn target(request: &Frame) -> Option<String> {
    match request.code {
        11 | 14 | 15 | 29..=32 | 36 => request.fields.get("bname").cloned(),
        310 | 320 => request.fields.get("n").cloned(),
        41 | 42 => request.json()["mqSet"][0]["brokerName"].as_str().map(Into::into),
        _ => None,
    }
}

impl Shared {
    pub(super) fn answer_as_proxy(&self, connection: u64, request: &Frame) -> Option<Frame> {
        let response = match (target(request), request.code) {
            (Some(broker), _) => self.forward(&broker, connection, request.clone()),
            (None, 105) => name_server(&self.lock(), request),
            (None, 34 | 35 | 38 | 46 | 203) => self.answer(PROXY, connection, request)?,
            (None, 11 | 14 | 15 | 29..=32 | 36 | 310 | 320) => return Some(Frame::answer(15)),
            _ => return Some(Frame::answer(3)),
        };
        Some(response.with("MSG_REGION", "").with("TRACE_ON", false))
    }

    fn forward(&self, broker: &str, connection: u64, mut request: Frame) -> Frame {
        if request.code == 11 && request.number("sysFlag") & 4 == 0 {
            let filter = registered_filter(&self.lock(), &request);
            let Some(filter) = filter else {
                let group = &request.fields["consumerGroup"];
                return match self.lock().brokers[PROXY].subscriptions.contains_key(group) {
                    true => Frame::answer(24).with_remark("the consumer's subscription not exist"),
                    false => Frame::answer(25),
                };
            };
            let flags = request.number("sysFlag") | 4;
            request = request.with("subscription", filter).with("sysFlag", flags);
        }
        self.wait_while_it_hangs(broker);
        let is_up = self.lock().brokers.get(broker).is_some_and(|broker| broker.up);
        let response = is_up.then(|| self.answer(broker, connection, &request)).flatten();
        // Apache's proxy sends this error under a wrong request id. `Cluster::hangs` gives the
        // timeout that its clients see instead.
        response.unwrap_or_else(|| Frame::answer(1).with_remark("connect to the broker failed"))
    }
}

fn registered_filter(state: &State, pull: &Frame) -> Option<String> {
    let topics = state.brokers[PROXY].subscriptions.get(&pull.fields["consumerGroup"])?;
    topics.get(&pull.fields["topic"])?["subString"].as_str().map(Into::into)
}
