//! Starts a consumer with each kind of listener.

use std::slice::from_ref;

use keylane::source::Output;
use keylane::{BatchOutcome, BoxError, Consumer, Message, OrderlyStatus, Outcome, listen};
use tokio::runtime::Runtime;

use crate::downstream::Downstream;
use crate::protocol::Listener;
use crate::release::Builder;

pub(crate) fn start(
    builder: Builder,
    downstream: &'static Downstream,
) -> Result<Consumer, BoxError> {
    let call = |message: &Message, epoch| {
        downstream.call_in(epoch, from_ref(message)).map(|()| Outcome::Done)
    };
    let started = match downstream.program().listener {
        Listener::Blocking => builder
            .start(listen::each(move |message, context| call(message, Some(context.epoch())))),
        Listener::Stateful => builder
            .start(listen::stateful(|_| Ok(()), move |message, _: &mut ()| call(message, None))),
        Listener::Batches => {
            builder.start(listen::batch_handler(|messages: &[Message]| downstream.call(messages)))
        }
        Listener::Orderly => {
            builder.start(listen::orderly(|messages, _| match downstream.call(messages) {
                Ok(()) => OrderlyStatus::Success,
                Err(_) => OrderlyStatus::SuspendCurrentQueueAMoment,
            }))
        }
        Listener::Outputs => builder.start(listen::each(move |message, context| {
            downstream.call_in(Some(context.epoch()), from_ref(message))?;
            Ok(Outcome::DoneWith(vec![output(downstream, message)]))
        })),
        Listener::Letters => builder.start(listen::each(move |message, context| {
            downstream.call_in(Some(context.epoch()), from_ref(message))?;
            match downstream.program().is_kafka {
                true => Ok(Outcome::DeadLetter("rejected by the listener".into())),
                false => Err("rejected by the listener".into()),
            }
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
    let mut payload = downstream.describe(message).to_string();
    if message.offset().get() < downstream.program().work.large_outputs {
        payload += &" ".repeat(150_000);
    }
    let output = Output::to(topic).with_payload(payload);
    match message.key() {
        Some(key) => output.with_key(key.to_vec()),
        None => output,
    }
}
