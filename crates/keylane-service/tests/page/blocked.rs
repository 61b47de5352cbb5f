//! The list of blocked keys.

use super::cluster::HOUR;
use super::dialogs::add_rule;
use super::*;

#[test]
#[ignore = "needs KEYLANE_CHROMIUM"]
fn a_waiting_key_shows_its_cause_and_a_retry_reports_its_result() {
    let browser = &mut Browser::start();
    let cluster = Cluster::new(1);
    let member = cluster.start(0, &[TENANTS]);
    sign_in(browser, &member.url());
    add_rule(browser, "Key", "acme/shop", "Pause all");
    confirm(browser, "Rule added");
    for key in ["acme/shop", "globex/throttled", "initech/held"] {
        member.send(key);
    }
    let calls = || member.consumer().metrics().delivered;
    wait::until("two keys are postponed", || member.consumer().metrics().flow.postponed == 2);
    for (row, cause) in [
        (1, "^Paused by a rule, until it is removed"),
        (2, "^The handler asked for a delay, which ends in [56][0-9] min"),
        (3, "^A hold, which ends in [56][0-9] min"),
    ] {
        browser.until(&format!("/{cause}/.test(text('#blocked tr:nth-child({row}) td.wide'))"));
    }
    screenshots(browser, "waits");

    for (key, why) in [("acme/shop", "a rule pauses its key"), ("initech/held", "a hold")] {
        open_actions(browser, key);
        choose(browser, "Retry");
        confirm(browser, &format!("is not attempted yet, because {why}"));
    }
    assert_eq!(calls(), 2);
    open_actions(browser, "globex/throttled");
    choose(browser, "Retry");
    confirm(browser, "Retry: hooks/0 @ 1.");
    wait::until("the message is attempted again", || calls() == 3);
}

#[test]
#[ignore = "needs KEYLANE_CHROMIUM"]
fn a_new_member_shows_the_age_of_an_old_message() {
    let browser = &mut Browser::start();
    let cluster = Cluster::new(1);
    let member = cluster.start(0, &[]);
    member.send_aged("acme/poison", 30 * HOUR);
    sign_in(browser, &member.url());
    browser.until("text('#blocked td[data-label=\"Message age\"]') == '30 h'");
    browser.until("/(s|min)$/.test(text('#blocked td[data-label=For]'))");
}

#[test]
#[ignore = "needs KEYLANE_CHROMIUM"]
fn long_keys_show_their_ends_and_are_found_by_a_part() {
    let browser = &mut Browser::start();
    let cluster = Cluster::new(1);
    let member = cluster.start(0, &[]);
    let keys = [(60, 4711), (60, 4712), (400, 4713)]
        .map(|(length, order)| format!("acme/poison/{}/orders/{order}", "w".repeat(length)));
    for key in &keys {
        member.send(key);
    }
    sign_in(browser, &member.url());
    browser.until("$$('#blocked td.key').length == 3");
    browser.activate("#blocked td button");
    choose(browser, "Pause all");
    confirm(browser, "Rule added");
    browser.until_text("#rules", "/orders/4711");
    for size in [PHONE, DESKTOP] {
        browser.emulate(size, "light");
        let script = "$$(':is(#blocked, #rules) td.key .tail').filter((tail) => \
            tail.getBoundingClientRect().right <= tail.parentNode.getBoundingClientRect().right) \
            .map((tail) => tail.innerText.slice(-4))";
        assert_eq!(browser.eval(script), json!(["4711", "4712", "4713", "4711"]), "{size:?}");
    }
    browser.fill("#blocked input", "rs/4713");
    browser.until("$$('#blocked td.key').length == 1");
    browser.activate("#blocked td button");
    assert_eq!(browser.eval("text('#subject')"), keys[2]);
}
