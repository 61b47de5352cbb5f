//! A service that posts the messages of two topics to the HTTP API at `API`, as the README shows.
//! `NOTIFY_GROUP` and `NOTIFY_KAFKA__SERVERS` or `NOTIFY_ROCKETMQ__SERVERS` select its source.

use keylane_service::{BoxError, Call, Permanent, Route, Service, Throttled, Unavailable};
use std::time::Duration;

#[derive(serde::Deserialize)]
struct Order {
    id: u64,
}

fn post(api: &str, path: &str, number: u64) -> Result<(), BoxError> {
    let request = ureq::post(format!("{api}/{path}/{number}")).config();
    match request.timeout_global(Some(Duration::from_secs(10))).build().send_empty() {
        Err(error @ ureq::Error::StatusCode(400 | 422)) => Err(Permanent::new(error).into()),
        Err(ureq::Error::StatusCode(429)) => Err(Throttled::new(Duration::from_secs(1)).into()),
        sent => Ok(sent.map(drop).map_err(Unavailable::new)?),
    }
}

#[tokio::main]
async fn main() -> Result<(), BoxError> {
    env_logger::init();
    let notify = Route::json(|cents: u64, api: Call<String>| post(&api, "balance", cents));
    let confirm = Route::json(|order: Order, api: Call<String>| post(&api, "orders", order.id));
    let service = Service::from_env("NOTIFY")?.route("balance", notify.dead_letter_topic("dead"));
    let service = service.route("orders", confirm.key_field("/account").dead_letter_topic("dead"));
    service.run(std::env::var("API")?).await?; // Until SIGTERM.
    Ok(())
}

#[cfg(test)]
pub(crate) const MAIN: fn() -> Result<(), BoxError> = main;
