//! The parts of RocketMQ's remoting protocol that the fault-injecting proxy needs.

use std::io;
use std::net::SocketAddr;

use keylane_harness::faults::Protocol;
use serde::Deserialize;
use serde_json::json;

/// The remark of injected errors.
pub(crate) const REMARK: &str = "injected overload";
const SYSTEM_BUSY: i32 = 2;
const RESPONSE_FLAG: i32 = 1;

pub(crate) struct Remoting;

#[derive(Deserialize)]
struct Header {
    code: i32,
    opaque: i32,
    flag: i32,
}

fn header(frame: &[u8]) -> Option<Header> {
    let (length, rest) = frame.split_first_chunk()?;
    serde_json::from_slice(rest.get(..u32::from_be_bytes(*length) as usize)?).ok()
}

impl Protocol for Remoting {
    fn request(&self, frame: &[u8]) -> Option<(i32, String)> {
        let header = header(frame).filter(|header| header.flag & RESPONSE_FLAG == 0)?;
        let name = match header.code {
            11 => "Pull",
            14 => "QueryOffset",
            15 => "UpdateOffset",
            29 => "SearchOffset",
            30 => "MaxOffset",
            31 => "MinOffset",
            34 => "Heartbeat",
            35 => "Unregister",
            36 => "SendBack",
            38 => "Members",
            41 => "Lock",
            42 => "Unlock",
            105 => "Route",
            203 => "Subscriptions",
            310 => "Send",
            code => &format!("Code{code}"),
        };
        Some((header.opaque, name.to_owned()))
    }

    fn response(&self, frame: &[u8]) -> Option<i32> {
        header(frame).filter(|header| header.flag & RESPONSE_FLAG != 0).map(|header| header.opaque)
    }

    fn reject(&self, request: &[u8]) -> io::Result<Vec<u8>> {
        let opaque = header(request).ok_or(io::ErrorKind::InvalidData)?.opaque;
        let header = serde_json::to_vec(&json!({
            "code": SYSTEM_BUSY, "flag": RESPONSE_FLAG, "opaque": opaque, "remark": REMARK,
            "language": "JAVA", "version": 479,
        }))?;
        Ok([&u32::try_from(header.len()).unwrap().to_be_bytes(), &header[..]].concat())
    }

    fn encode_address(&self, address: SocketAddr) -> Vec<u8> {
        format!("\"{address}\"").into_bytes()
    }

    fn responds_in_order(&self) -> bool {
        false
    }
}
