//! Replaces the servers' addresses in responses with the relay's.

use std::net::SocketAddr;

use xtask::brokers::Broker;

pub(super) struct Addresses {
    broker: Broker,
    /// Pairs of a server's address and the relay's address for that server.
    pairs: Vec<(SocketAddr, SocketAddr)>,
}

impl Addresses {
    pub(super) fn new(broker: Broker) -> Self {
        Self { broker, pairs: Vec::new() }
    }

    pub(super) fn add(&mut self, server: SocketAddr, relay: SocketAddr) {
        self.pairs.push((server, relay));
    }

    pub(super) fn of_relay(&self) -> impl Iterator<Item = SocketAddr> {
        self.pairs.iter().map(|(_, relay)| *relay)
    }

    pub(super) fn bootstrap(&self) -> String {
        let count = if self.broker == Broker::Kafka { self.pairs.len() } else { 1 };
        self.of_relay().take(count).map(|relay| relay.to_string()).collect::<Vec<_>>().join(",")
    }

    pub(super) fn redirect(&self, frame: Vec<u8>) -> Vec<u8> {
        match self.broker {
            Broker::Kafka => self.redirect_kafka(frame),
            Broker::Rocketmq => self.redirect_rocketmq(frame),
        }
    }

    /// Every Kafka response has a broker's port in the four bytes after its host.
    fn redirect_kafka(&self, mut frame: Vec<u8>) -> Vec<u8> {
        const HOST: &[u8] = b"127.0.0.1\0\0";
        for end in HOST.len()..frame.len().saturating_sub(1) {
            // The comparison of one byte keeps an unoptimized build fast enough.
            if frame[end - 3] != b'1' || !frame[..end].ends_with(HOST) {
                continue;
            }
            let port = u16::from_be_bytes([frame[end], frame[end + 1]]);
            if let Some((_, relay)) = self.pairs.iter().find(|(server, _)| server.port() == port) {
                frame[end..end + 2].copy_from_slice(&relay.port().to_be_bytes());
            }
        }
        frame
    }

    /// Addresses are in JSON bodies. A body that contains messages starts with a length instead,
    /// and is left unchanged.
    fn redirect_rocketmq(&self, mut frame: Vec<u8>) -> Vec<u8> {
        let [_encoding, high, middle, low, ..] = frame[..] else { return frame };
        let body_start = 4 + u32::from_be_bytes([0, high, middle, low]) as usize;
        if frame.get(body_start) != Some(&b'{') {
            return frame;
        }
        let mut body = String::from_utf8_lossy(&frame.split_off(body_start)).into_owned();
        for (server, relay) in &self.pairs {
            body = body.replace(&format!("\"{server}\""), &format!("\"{relay}\""));
        }
        frame.extend_from_slice(body.as_bytes());
        frame
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_known_kafka_broker_gets_the_port_of_the_relay() {
        let mut addresses = Addresses::new(Broker::Kafka);
        addresses.add("127.0.0.1:1".parse().unwrap(), "127.0.0.1:258".parse().unwrap());
        let frame = b"127.0.0.1\0\0\0\x07 127.0.0.1\0\0\0\x01".to_vec();
        assert_eq!(addresses.redirect(frame), b"127.0.0.1\0\0\0\x07 127.0.0.1\0\0\x01\x02");
    }
}
