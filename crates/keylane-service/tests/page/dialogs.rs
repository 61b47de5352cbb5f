//! What the dialogs promise, and what their changes do.

use keylane::Until;

use super::*;

/// Opens "Add rule", and fills in the name.
pub(crate) fn add_rule(browser: &mut Browser, kind: &str, name: &str, action: &str) {
    browser.activate("#add-rule");
    select(browser, "#target-kind", kind);
    browser.fill("#target-name", name);
    select(browser, "#action", action);
}

#[test]
#[ignore = "needs KEYLANE_CHROMIUM"]
fn every_dialog_starts_from_its_defaults() {
    let browser = &mut Browser::start();
    let cluster = Cluster::new(1);
    let member = cluster.start(0, &[]);
    member.send("acme/poison");
    sign_in(browser, &member.url());
    add_rule(browser, "Key", "other", "Limit its rate");
    browser.fill("#rate", "0.5");
    select(browser, "#action", "Skip all");
    select(browser, "#until", "up to a day");
    browser.activate("#cancel");

    open_actions(browser, "acme/poison");
    assert_eq!(browser.eval("[$('#until').value, $('#rate').value]"), json!(["0", "10"]));
    choose(browser, "Skip all");
    confirm(browser, "Rule added");
    let rules = member.consumer().rules();
    assert!(matches!(rules[0].effect, Effect::Skip(Until::Offsets(_))), "{rules:?}");
}

#[test]
#[ignore = "needs KEYLANE_CHROMIUM"]
fn up_to_now_covers_messages_that_another_member_has_not_reported() {
    let browser = &mut Browser::start();
    let cluster = Cluster::new(2);
    let [viewer, owner] = [0, 1].map(|partition| cluster.start(partition, &[STATE_TOPIC]));
    owner.send("acme/poison");
    sign_in(browser, &viewer.url());
    open_actions(browser, "acme/poison");
    choose(browser, "Skip all");
    // The owner's reports stop here, so only the broker knows the later messages.
    owner.set_state_topic_down(true);
    for _ in 0..13 {
        owner.send("acme/poison");
    }
    confirm(browser, "Rule added to the state topic");
    owner.set_state_topic_down(false);
    wait::until("the owner has the rule", || !owner.consumer().rules().is_empty());
    let rules = owner.consumer().rules();
    let Effect::Skip(Until::Offsets(ends)) = &rules[0].effect else { panic!("{rules:?}") };
    assert_eq!(ends.iter().map(|(_, end)| end.get()).collect::<Vec<_>>(), [0, 14]);

    owner.send("acme/poison");
    wait::until("a later message is called", || owner.consumer().metrics().failed == 2);
    assert_eq!(owner.consumer().metrics().skipped, 14);
}

#[test]
#[ignore = "needs KEYLANE_CHROMIUM"]
fn a_dialog_says_whether_a_restart_ends_its_rule() {
    let browser = &mut Browser::start();
    let cluster = Cluster::new(1);
    let without_file = cluster.start(0, &[]);
    sign_in(browser, &without_file.url());
    browser.activate("#add-rule");
    browser.until_text("#consequence", "until the rule is removed or this member restarts");
    select(browser, "#action", "Skip all");
    browser.until_text("#scope", "a restart ends the change");

    let with_file = Dispatcher::start(1, &[]);
    sign_in(browser, &with_file.url());
    browser.activate("#add-rule");
    browser.until_text("#consequence", "until the rule is removed.");
    browser.until_text("#scope", "survives a restart");
}

#[test]
#[ignore = "needs KEYLANE_CHROMIUM"]
fn a_misspelled_name_needs_a_second_confirmation() {
    let browser = &mut Browser::start();
    let cluster = Cluster::new(2);
    let settings = [STATE_TOPIC, TENANTS];
    let [viewer, owner] = [0, 1].map(|partition| cluster.start(partition, &settings));
    owner.send("acme/poison");
    sign_in(browser, &viewer.url());
    browser.until_text("#tenants", "acme");
    add_rule(browser, "Tenant", "Acme", "Pause all");
    browser.activate("#confirm");
    browser.until_text("#refusal", r#"did you mean "acme"?"#);
    browser.screenshot("near-match");
    assert_eq!(viewer.consumer().rules(), []);
    browser.fill("#target-name", "acme");
    confirm(browser, "Rule added");
    assert_eq!(viewer.consumer().rules(), [Rule::new(Subject::tenant("acme"), Effect::Pause)]);

    add_rule(browser, "Key", "acme/posion", "Pause all");
    browser.activate("#confirm");
    browser.until_text("#refusal", r#"did you mean "acme/poison"?"#);
    browser.until_text("#confirm", "Pause anyway");
    confirm(browser, "Rule added");
    browser.until_text("#rules", "key acme/posion");
}

#[test]
#[ignore = "needs KEYLANE_CHROMIUM"]
fn a_limit_is_set_turned_off_and_reset() {
    let browser = &mut Browser::start();
    let cluster = Cluster::new(1);
    let member = cluster.start(0, &[("rate_limit", "500")]);
    sign_in(browser, &member.url());
    browser.activate("#change-limit");
    assert_eq!(browser.eval("$$('#action option').length"), 3, "there is no group");
    browser.fill("#limit-value", "999999");
    browser.activate("#confirm");
    browser.until_text("#refusal", "Refused: concurrency_limit is 999999");
    browser.fill("#limit-value", "3");
    confirm(browser, "until this member restarts");
    assert_eq!(member.consumer().metrics().flow.concurrency_limit, Some(3));
    for (mode, shown) in [("Set to", "2.5/s"), ("Turn off", "None"), ("Use the settings", "500/s")]
    {
        browser.activate("#change-limit");
        choose(browser, "Rate limit");
        browser.fill("#limit-value", "2.5");
        select(browser, "#limit-mode", mode);
        confirm(browser, "Limit");
        browser.until(&format!("text('#rate-limit') == '{shown}'"));
    }
}

#[test]
#[ignore = "needs KEYLANE_CHROMIUM"]
fn a_groups_pause_and_limit_show_their_reason_and_expiry() {
    let browser = &mut Browser::start();
    let cluster = Cluster::new(2);
    let [viewer, other] = [0, 1].map(|partition| cluster.start(partition, &[STATE_TOPIC]));
    sign_in(browser, &viewer.url());
    browser.activate("#pause-member");
    browser.fill("#reason", "<b>database upgrade</b>");
    select(browser, "#expires", "in an hour");
    confirm(browser, "Paused this group");
    browser.activate("#change-limit");
    choose(browser, "Rate limit of the group");
    browser.fill("#limit-value", "40");
    browser.fill("#reason", "the provider's quota");
    browser.screenshot("limit-dialog");
    confirm(browser, "state topic");

    sign_in(browser, &other.url());
    for text in ["The whole group", "<b>database upgrade</b>", "Until 2"] {
        browser.until_text("#pauses", text);
    }
    browser.until_text("#group-rate-limit", "40/s · the provider's quota");
    screenshots(browser, "paused");
    browser.activate("#pauses td button");
    confirm(browser, "Resumed this group");
    browser.until("$('#pauses').hidden");
    assert!(!other.consumer().metrics().paused);
}
