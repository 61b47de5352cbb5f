//! The page while its data is old: a member, the state topic or the broker is down, or live updates
//! are off.

use super::dialogs::add_rule;
use super::*;

/// Waits until the members' states are these, in the order of the table.
#[track_caller]
fn until_members(browser: &mut Browser, states: &str) {
    let shown = "$$('#members td[data-label=State]').map((cell) => cell.innerText).join()";
    browser.until(&format!("/^{states}$/.test({shown})"));
}

#[test]
#[ignore = "needs KEYLANE_CHROMIUM"]
fn a_killed_member_stays_listed_until_another_replaces_it() {
    let browser = &mut Browser::start();
    let cluster = Cluster::new(3);
    let [viewer, killed] = [0, 1].map(|partition| cluster.start(partition, &[STATE_TOPIC]));
    for key in ["acme/poison", "acme/1", "acme/2"] {
        killed.send(key);
    }
    sign_in(browser, &viewer.url());
    browser.until_text("#note-throughput", "2 delivered");
    browser.until_text("#blocked", "acme/poison");

    killed.set_state_topic_down(true);
    until_members(browser, "Missing,Healthy");
    browser.until("/[0-9] (s|min) ago/.test(text('#members td[data-label=\"Last seen\"]'))");
    browser.until("/reported .* ago/.test(text('#blocked td[data-label=State]'))");
    browser.until_text("#problems", "is missing");
    assert_eq!(browser.eval("text('#note-throughput')"), "2 delivered");
    screenshots(browser, "missing");

    // The rebalance gives the viewer every partition, so the missing member is the only problem.
    viewer.take_over(1);
    viewer.take_over(2);
    browser.until("!text('#partitions').includes('No owner') && text('#problems .count') == '1'");
    assert_eq!(browser.eval("text('#state')"), "Degraded");
    until_members(browser, "Missing,Healthy");

    let _replacement = cluster.start(2, &[STATE_TOPIC]);
    until_members(browser, "Healthy,Healthy");
    browser.until_text("#state", "Healthy");
}

#[test]
#[ignore = "needs KEYLANE_CHROMIUM"]
fn an_outage_of_the_state_topic_marks_the_other_members_as_unknown() {
    let browser = &mut Browser::start();
    let cluster = Cluster::new(2);
    let [viewer, other] = [0, 1].map(|partition| cluster.start(partition, &[STATE_TOPIC]));
    other.send("acme/poison");
    sign_in(browser, &viewer.url());
    browser.until_text("#blocked", "acme/poison");

    viewer.set_state_topic_down(true);
    other.set_state_topic_down(true);
    browser.until_text("#problems", "connection refused");
    // After ten seconds of silence, a member would otherwise count as missing.
    let seen = "text('#members tr:has(.plain) td[data-label=\"Last seen\"]')";
    browser.until(&format!("parseInt({seen}) > 12 || {seen}.includes('min')"));
    until_members(browser, "Unknown,Degraded");
    browser.until("/reported .* ago/.test(text('#blocked td[data-label=State]'))");
    browser.until_text("#partitions", "reported");
    assert_eq!(browser.eval("/No owner|is missing/.test(text('#content'))"), false);
    screenshots(browser, "state-topic-down");
    browser.activate("#pause-member");
    browser.activate("#confirm");
    browser.until("/^Refused: .*connection refused/.test(text('#refusal'))");
    assert!(!viewer.consumer().metrics().paused);

    viewer.set_state_topic_down(false);
    other.set_state_topic_down(false);
    until_members(browser, "(Healthy|Degraded),Healthy");
    confirm(browser, "Paused this group");
    wait::until("the other member is paused", || other.consumer().metrics().paused);
}

#[test]
#[ignore = "needs KEYLANE_CHROMIUM"]
fn an_outage_of_the_broker_is_shown_and_a_rule_warns_of_old_offsets() {
    let browser = &mut Browser::start();
    let cluster = Cluster::new(1);
    let member = cluster.start(0, &[]);
    member.send("acme/poison");
    sign_in(browser, &member.url());
    browser.until_text("#blocked", "acme/poison");

    member.set_broker_down(true);
    browser.until_text("#problems", "connection refused");
    browser.until("!$('#state').classList.contains('good') && $('#offline').hidden");
    add_rule(browser, "Key", "acme/poison", "Skip all");
    browser.activate("#confirm");
    browser.until_text("#refusal", "may miss the newest messages of hooks/0");
    browser.screenshot("broker-down");
    confirm(browser, "Rule added");
    browser.until_text("#blocked", "No key is blocked");

    member.set_broker_down(false);
    member.send("acme/1");
    browser.until_text("#note-throughput", "1 delivered");
    browser.until_text("#state", "Healthy");
}

#[test]
#[ignore = "needs KEYLANE_CHROMIUM"]
fn without_live_updates_the_age_of_the_data_is_shown() {
    let browser = &mut Browser::start();
    let cluster = Cluster::new(1);
    let member = cluster.start(0, &[]);
    sign_in(browser, &member.url());
    browser.eval("$('#live').click()");
    browser.until("/^Data from .* UTC, ([5-9]|[0-9]{2,})[.0-9]* s ago$/.test(text('#age'))");
    screenshots(browser, "not-live");
    browser.eval("$('#live').click()");
    browser.until("text('#age') == ''");
}
