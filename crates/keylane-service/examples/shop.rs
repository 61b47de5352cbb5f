//! A service with a handler for each of two topics, as the README shows.
#![expect(clippy::print_stdout, reason = "it stands for a request")]

use keylane_service::{BoxError, Call, Route, Service};

#[derive(serde::Deserialize)]
struct Order {
    id: u64,
}

async fn confirm(order: Order, _call: Call<()>) -> Result<(), BoxError> {
    println!("order {} is confirmed", order.id); // Your work. An error is retried.
    Ok(())
}

async fn notify(cents: i64, _call: Call<()>) -> Result<(), BoxError> {
    println!("the balance is now {cents} cents");
    Ok(())
}

#[tokio::main]
async fn main() -> Result<(), BoxError> {
    env_logger::init();
    Service::from_env("SHOP")? // Reads SHOP_GROUP, SHOP_KAFKA__SERVERS and other settings.
        .route("orders", Route::json(confirm))
        .route("balances", Route::json(notify))
        .run(()) // A state for all handlers, such as a connection pool.
        .await?; // Runs until SIGTERM.
    Ok(())
}
