//! The lab's scenarios that are tests.
//!
//! | variable | effect |
//! | --- | --- |
//! | `KEYLANE_KAFKA`, `KEYLANE_ROCKETMQ` | the address of a broker that the tests share |
//! | `KEYLANE_KAFKA_VERSION`, `KEYLANE_ROCKETMQ_VERSION` | the version of the brokers that a test starts for itself |
//! | `KEYLANE_KAFKA_CLUSTER` | the absolute folder of three Kafka nodes, which are started if they do not run, and are left running |
//! | `KEYLANE_DEEP=1` | runs each kind of fault instead of a sample |
//! | `KEYLANE_FULL=1` | with `KEYLANE_DEEP=1`, runs every case and the whole schedule |
//! | `KEYLANE_FAULT_CASES` | narrows a whole matrix to the names that contain one of these, comma-separated |
//! | `KEYLANE_FAULT_CONCURRENCY` | how many cases run at a time |
//! | `KEYLANE_KAFKA_KILLS` | how often members or a broker are killed while outputs are stored |
//! | `KEYLANE_CHAOS_SEED`, `KEYLANE_CHAOS_FAULTS` | the schedule; by default a new seed, and one fault of each kind, or 100 with `KEYLANE_FULL=1` |

#![expect(clippy::unwrap_used, reason = "test helpers")]
#![expect(clippy::print_stdout, reason = "tests report progress")]

mod arguments;
mod broker_kills;
mod chaos;
mod groups;
mod kafka;
mod long_calls;
mod matrix;
mod outputs;
mod programs;
mod stages;
mod takeovers;
