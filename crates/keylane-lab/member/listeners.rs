//! Starts a consumer with each kind of listener.

use std::slice::from_ref;

use keylane::source::Output;
use keylane::{BatchOutcome, BoxError, Consumer, Message, OrderlyStatus, Outcome, listen};
use keylane_lab_member::Listener;
use tokio::runtime::Runtime;

use crate::downstream::Downstream;
use crate::release::Builder;

pub(crate) fn start(
    builder: Builder,
    downstream: &'static Downstream,
) -> Result<Consumer, BoxError> {
    let call = |message: &Message| downstream.call(from_ref(message)).map(|()| Outcome::Done);
    let started =
        match downstream.program().listener {
            Listener::Blocking => builder.start(listen::each(move |message, _| call(message))),
            Listener::Stateful => builder
                .start(listen::stateful(|_| Ok(()), move |message, _: &mut ()| call(message))),
            Listener::Batches => builder
                .start(listen::batch_handler(|messages: &[Message]| downstream.call(messages))),
            Listener::Orderly => {
                builder.start(listen::orderly(|messages, _| match downstream.call(messages) {
                    Ok(()) => OrderlyStatus::Success,
                    Err(_) => OrderlyStatus::SuspendCurrentQueueAMoment,
                }))
            }
            Listener::Outputs => builder.start(listen::each(move |message, _| {
                call(message).map(|_| Outcome::DoneWith(vec![output(downstream, message)]))
            })),
            _ => return start_on_runtime(builder, downstream),
        };
    Ok(started?)
}

fn start_on_runtime(
    builder: Builder,
    downstream: &'static Downstream,
) -> Result<Consumer, BoxError> {
    let runtime: &Runtime = Box::leak(Box::new(Runtime::new()?));
    let _entered = runtime.enter();
    let started = match downstream.program().listener {
        Listener::Async => builder.start(listen::async_each(move |message, _| async move {
            downstream.call_async(&[message]).await.map(|()| Outcome::Done)
        })),
        Listener::AsyncBatches => builder.start(listen::async_batches(move |batch| async move {
            downstream.call_async(&batch).await.map(|()| BatchOutcome::Done)
        })),
        Listener::Tickets => builder.start(listen::each(move |message, context| {
            let (ticket, later) = context.defer();
            let message = message.clone();
            runtime.spawn(async move {
                match downstream.call_async(&[message]).await {
                    Ok(()) => ticket.done(),
                    Err(error) => ticket.fail(error.to_string()),
                }
            });
            Ok(later)
        })),
        other => return Err(format!("{other:?} is no listener of a consumer").into()),
    };
    Ok(started?)
}

fn output(downstream: &Downstream, message: &Message) -> Output {
    let topic: &str = &downstream.program().output_topic;
    let output = Output::to(topic).with_payload(downstream.describe(message).to_string());
    match message.key() {
        Some(key) => output.with_key(key.to_vec()),
        None => output,
    }
}
