//! A chat backend whose model takes seconds per call, as the guide's page on long calls shows.

use std::time::Duration;

use keylane_service::{BoxError, KeyCall, Outcome, Route, Service};

#[derive(serde::Deserialize)]
struct Chat {
    text: String,
}

/// Stands for your model's client.
async fn complete(prompt: &str) -> Result<String, BoxError> {
    tokio::time::sleep(Duration::from_secs(2)).await;
    Ok(format!("You said: {prompt}"))
}

/// Gets all waiting messages of one conversation, in order.
async fn answer(turn: Vec<Chat>, call: KeyCall<()>) -> Result<Outcome, BoxError> {
    let texts: Vec<_> = turn.into_iter().map(|chat| chat.text).collect();
    let reply = complete(&texts.join(" ")).await?;
    Ok(call.reply("replies", reply)) // One output, with the conversation's key.
}

#[tokio::main]
async fn main() -> Result<(), BoxError> {
    env_logger::init();
    let chat = Route::json(answer).restart_on_newer(3).call_timeout(Duration::from_secs(60));
    Service::from_env("CHAT")?.route("chats", chat.group_concurrency(30)).run(()).await?;
    Ok(())
}

#[cfg(test)]
#[tokio::test]
async fn a_turn_gets_one_reply_with_its_key() {
    let turn = ["Hello.", "Are you there?"].map(|text| Chat { text: text.to_owned() });
    let call = KeyCall::new([keylane_service::Call::new(()).with_key("ann")]);
    let reply = keylane_service::Output::to("replies").with_key("ann");
    let reply = reply.with_payload("You said: Hello. Are you there?");
    assert_eq!(answer(turn.into(), call).await.unwrap(), Outcome::DoneWith(vec![reply]));
}
