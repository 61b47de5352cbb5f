//! Routes whose handler takes all waiting messages of a key.

use keylane_service::KeyCall;
use keylane_testkit::outputs::MemoryOutputs;

use super::*;

#[path = "../../../examples/chat.rs"]
#[expect(dead_code, reason = "only its test runs")]
mod example;

type Turns = Arc<Mutex<Vec<Vec<u32>>>>;

#[test]
fn the_guide_shows_the_chat_example_which_has_at_most_30_lines() {
    let (_, program) = include_str!("../../../examples/chat.rs").split_once("\n\n").unwrap();
    let (program, _) = program.split_once("\n#[cfg(test)]").unwrap();
    assert!(program.lines().count() <= 30, "{} lines", program.lines().count());
    let guide = concat!(env!("CARGO_MANIFEST_DIR"), "/../../docs/guide/long-calls.md");
    assert!(std::fs::read_to_string(guide).unwrap().contains(program));
}

#[test]
fn three_quick_messages_cost_one_completed_call_and_one_reply() {
    let waits = async |turn: Vec<u32>, call: KeyCall<Turns>| {
        call.lock().push(turn.clone());
        if turn.len() < 3 {
            std::future::pending::<()>().await;
        }
        call.reply("replies", format!("{turn:?}"))
    };
    let blocks = |turn: Vec<u32>, call: KeyCall<Turns>| {
        call.lock().push(turn.clone());
        if turn.len() < 3 {
            until("the interruption", || call.is_cancelled());
            return Err("it was interrupted");
        }
        Ok(call.reply("replies", format!("{turn:?}")))
    };
    for route in [Route::json(waits), Route::json(blocks)] {
        let (topics, outputs, turns) = (Topics::new(), MemoryOutputs::new(), Turns::default());
        let service = Service::new(settings(&[("commit_interval", "5ms")]));
        let service = service.source(outputs.at_least_once_on(topics.script.source()));
        let routes = service.route("balance", route.restart_on_newer(3)).route("orders", done());
        let member = Member::start(routes.run(Arc::clone(&turns)));
        for number in 1..=3 {
            topics.send("balance", "ann", number);
            until("the next call", || turns.lock().len() == number);
        }
        topics.await_commit("balance", 3);
        assert_eq!(*turns.lock(), [&[1][..], &[1, 2], &[1, 2, 3]]);
        let reply = keylane::Output::to("replies").with_key("ann").with_payload("[1, 2, 3]");
        assert_eq!((outputs.outputs(), member.metrics().failed), (vec![reply], 0));
        member.stop();
    }
}

#[test]
fn only_the_malformed_and_the_rejected_message_of_a_key_are_dead_lettered() {
    let topics = Topics::new();
    for payload in ["1", "2", "{", "3", "13", "4"] {
        topics.send("balance", "ann", payload);
    }
    let picky = async |turn: Vec<u32>, call: KeyCall<Turns>| {
        if turn.contains(&13) {
            return Err(call.calls()[0].rejected("unlucky"));
        }
        call.lock().push(turn);
        Ok(())
    };
    let turns = Turns::default();
    let service = topics.service(&[("failure.backoff.first", "1ms")]);
    let routes = service.route("balance", Route::json(picky)).route("orders", done());
    let member = Member::start(routes.run(Arc::clone(&turns)));
    topics.await_commit("balance", 6);
    member.stop();
    let letters = topics.letters.letters();
    assert_eq!(Vec::from_iter(letters.iter().map(|letter| letter.message.offset().get())), [2, 4]);
    assert_eq!(turns.lock().concat(), [1, 2, 3, 4]);
}
