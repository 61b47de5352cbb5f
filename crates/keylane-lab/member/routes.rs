//! Runs a service with an async route for each topic.

use keylane::source::Source;
use keylane::{BoxError, Message};
use keylane_service::{Call, Route, Service, Settings};

use crate::downstream::Downstream;

pub(crate) fn serve(
    source: Box<dyn Source>,
    downstream: &'static Downstream,
) -> Result<(), BoxError> {
    let program = downstream.program();
    let settings = Settings::new().set_default("admin", false).set_default("probes", false);
    let mut service = Service::new(settings).source(source);
    service = service.engine(|builder| crate::configure(builder, program));
    if program.give_up_after.is_some() {
        service = service.dead_letters(downstream);
    }
    let route = || Route::decode_message(|message| Ok::<_, BoxError>(message.clone()), handle);
    let mut routes = service.route(&program.topics[0], route());
    for topic in &program.topics[1..] {
        routes = routes.route(topic, route());
    }
    tokio::runtime::Runtime::new()?.block_on(async { routes.run(downstream).await })?;
    Ok(())
}

async fn handle(message: Message, call: Call<&'static Downstream>) -> Result<(), BoxError> {
    call.call_async(&[message]).await
}
