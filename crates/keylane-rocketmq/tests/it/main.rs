//! Integration tests of the adaptor against in-process brokers, and against a real broker if one is
//! configured.

#![expect(clippy::unwrap_used, reason = "a test ends where something is not as it should be")]
#![expect(clippy::print_stdout, reason = "tests and their child processes report progress")]

mod admin;
mod advice;
mod apache;
mod client;
mod conformance;
mod copies;
mod credentials;
mod degraded;
mod differential;
mod durability;
mod engine;
mod failover;
mod faults;
mod fetched_bytes;
mod filters;
mod group;
mod growth;
mod keys;
mod locks;
mod logs;
mod member;
mod outputs;
mod outsiders;
mod planted;
mod producers;
mod reading;
mod real;
mod resend;
mod resets;
mod reused_offsets;
mod rollback;
mod secure;
mod starts;
mod state_topic;
mod topics;
mod topology;
mod trace;
mod trouble;
mod twins;
mod window;

use keylane_harness::mock_rocketmq as broker;
