//! The webhook service that the benchmarks measure.
#![expect(clippy::print_stdout, reason = "it stands for a request")]

use keylane_service::{BoxError, Call, Service};

#[derive(serde::Deserialize)]
struct Hook {
    endpoint: String,
}

async fn deliver(hook: Hook, _call: Call<()>) -> Result<(), BoxError> {
    println!("POST {}", hook.endpoint); // On an error, only this key waits.
    Ok(())
}

#[tokio::main]
async fn main() -> Result<(), BoxError> {
    env_logger::init_from_env(env_logger::Env::new().default_filter_or("warn"));
    Service::from_env("HOOKS")? // HOOKS_TOPIC, HOOKS_GROUP, HOOKS_KAFKA__SERVERS, …
        .json::<Hook>()
        .key_field("/endpoint") // Each endpoint in order.
        .tenant_field("/customer") // Customers share the workers fairly.
        .run((), deliver) // Until SIGTERM.
        .await?;
    Ok(())
}
