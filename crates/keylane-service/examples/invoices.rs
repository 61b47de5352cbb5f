//! Consumes orders and produces invoices, exactly once.
//!
//! ```text
//! export BILLING_TOPIC=orders BILLING_GROUP=billing BILLING_KAFKA__SERVERS=localhost:9092
//! export BILLING_KAFKA__EXACTLY_ONCE=true
//! RUST_LOG=info cargo run --example invoices --features kafka
//! ```

use keylane_service::{BoxError, Call, Launch, Outcome, Output, Service};

#[derive(serde::Deserialize)]
struct Order {
    account: String,
    cents: u64,
}

async fn invoice(order: Order, _call: Call<()>) -> Outcome {
    let payload = serde_json::json!({ "account": order.account, "due": order.cents }).to_string();
    Outcome::DoneWith(vec![Output::to("invoices").with_key(order.account).with_payload(payload)])
}

/// Builds the service. It is separate from `main` so that a test can supply its own source.
pub(crate) fn launch(service: Service) -> Launch {
    service.json::<Order>().key_field("/account").run((), invoice)
}

#[tokio::main]
async fn main() -> Result<(), BoxError> {
    env_logger::init_from_env(env_logger::Env::new().default_filter_or("warn"));
    launch(Service::from_env("BILLING")?).await?;
    Ok(())
}
