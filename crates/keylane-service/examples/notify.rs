//! A service that posts the messages of two topics to the HTTP API at `API`, and classifies its errors.
//! `NOTIFY_GROUP` and `NOTIFY_KAFKA__SERVERS` or `NOTIFY_ROCKETMQ__SERVERS` select its source.

use keylane_service::{BoxError, Call, Permanent, Route, Service, Throttled, Unavailable};

#[derive(serde::Deserialize)]
struct Order {
    id: u64,
}

fn post(api: &str, path: &str, number: u64) -> Result<(), BoxError> {
    let (url, second) = (format!("{api}/{path}/{number}"), std::time::Duration::from_secs(1));
    match ureq::post(url).config().timeout_global(Some(10 * second)).build().send_empty() {
        Err(error @ ureq::Error::StatusCode(400 | 422)) => Err(Permanent::new(error).into()),
        Err(ureq::Error::StatusCode(429)) => Err(Throttled::new(second).into()),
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
    Ok(service.run(std::env::var("API")?).await.map(drop)?) // Runs until SIGTERM.
}

#[cfg(test)]
pub(crate) const MAIN: fn() -> Result<(), BoxError> = main;
