//! Checks that every source wrapper conforms to the `Source` contract.

use std::sync::Arc;
use std::time::Duration;

use keylane::source::{FetchLimits, ResetCause, Source, SourceEvent};
use keylane::{Delayed, Position, QueueId, SeekTo};
use keylane_testkit::conformance::{Wrapped, Wrapper};
use keylane_testkit::script::{Script, ScriptedSource};

use super::Observed;
use crate::state::gate::{Gate, Gated};

macro_rules! conforms {
    ($name:ident, $wrap:expr) => {
        mod $name {
            use super::*;

            struct It;

            impl Wrapper for It {
                type Source = Box<dyn Source>;

                fn wrap(source: ScriptedSource) -> Self::Source {
                    Box::new($wrap(Box::new(source)))
                }
            }

            keylane_testkit::source_conformance!(Wrapped<It>);
        }
    };
}

conforms!(observed, |source| Observed::new(source, |_| {}));
conforms!(delayed, |source| Delayed::new(source, Duration::ZERO));
conforms!(gated, open_gate);
#[cfg(feature = "schemas")]
conforms!(schemas, schema_gate);

fn open_gate(source: Box<dyn Source>) -> Gated {
    let gate = Gate::new(source.waker());
    gate.open();
    Gated::new(source, Arc::new(gate), None, Vec::new())
}

/// Wraps a source in a schema gate whose registry has every schema except id 7.
#[cfg(feature = "schemas")]
fn schema_gate(source: Box<dyn Source>) -> Box<dyn Source> {
    use std::io::{BufRead, BufReader, Write};
    use std::net::TcpListener;
    use std::sync::LazyLock;

    static URL: LazyLock<String> = LazyLock::new(|| {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let url = format!("http://{}", listener.local_addr().unwrap());
        std::thread::spawn(move || {
            for mut stream in listener.incoming().flatten() {
                let lines = BufReader::new(&stream).lines().map_while(Result::ok);
                let head: String = lines.take_while(|line| !line.is_empty()).collect();
                let status = if head.contains("/ids/7") { 503 } else { 200 };
                let body = r#"{"schemaType":"JSON","schema":"{}"}"#;
                _ = write!(stream, "HTTP/1.1 {status} X\r\nConnection: close\r\n\r\n{body}");
            }
        });
        url
    });
    let mut settings = crate::Settings::new().set("schema_registry.url", &*URL, "test");
    crate::SchemaRegistry::from_settings(&mut settings).unwrap().unwrap().gate(source).unwrap()
}

/// Resets the offset while the wrapper holds back offset 1, which is recent and names a schema, and
/// the ten messages after it.
fn resets_while_holding(wrap: fn(Box<dyn Source>) -> Box<dyn Source>) {
    let (queue, at) = (QueueId::new("t", 0), |offset| Position::new(offset).unwrap());
    let deleted = |asked| ResetCause::out_of_range(at(asked), at(20), at(30));
    for (cause, expected) in [
        (ResetCause::moved(at(2)), Some(ResetCause::moved(at(2)))),
        (deleted(12), Some(deleted(1))),
        (ResetCause::truncated(at(12)), None),
    ] {
        let script = Script::new();
        script.assign(queue);
        for offset in 0..12 {
            script.produce_with(queue, |it| match offset {
                1 => it.with_payload(vec![0, 0, 0, 0, 7, 0]).with_timestamp_ms(i64::MAX),
                _ => it.with_payload("{}"),
            });
        }
        let mut source = wrap(Box::new(script.source()));
        let poll = |source: &mut dyn Source| {
            let (mut events, mut messages, mut reset) = (Vec::new(), 0, None);
            for _ in 0..5 {
                source.poll(FetchLimits::new(100, 1 << 20), Duration::ZERO, &mut events).unwrap();
            }
            for event in events {
                match event {
                    SourceEvent::Fetched(fetch) => messages += fetch.messages.len(),
                    SourceEvent::Reset { cause, .. } => reset = Some(cause),
                    _ => {}
                }
            }
            (messages, format!("{reset:?}"))
        };
        poll(&mut source);
        source.seek(queue, SeekTo::Earliest);
        assert_eq!(poll(&mut source).0, 1);
        script.reset(queue, cause.clone());
        assert_eq!(poll(&mut source), (0, format!("{expected:?}")));
        source.seek(queue, SeekTo::Position(at(2)));
        assert_eq!(poll(&mut source).0, 10, "after {cause:?}");
    }
}

#[test]
fn a_delay_continues_after_a_reset_while_it_holds_messages() {
    resets_while_holding(|source| Box::new(Delayed::new(source, Duration::from_secs(3_600))));
}

#[cfg(feature = "schemas")]
#[test]
fn the_schema_gate_continues_after_a_reset_while_it_holds_messages() {
    resets_while_holding(schema_gate);
}
