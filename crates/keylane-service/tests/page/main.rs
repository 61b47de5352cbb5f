//! The status page in headless Chromium, which `KEYLANE_CHROMIUM` names.
//!
//! `cargo xtask ci --only browser` runs it, and leaves screenshots in `target/tmp/status-page`.
#![expect(clippy::unwrap_used, reason = "tests")]

mod blocked;
mod browser;
mod cluster;
mod dialogs;
mod dispatcher;
mod group;
mod outages;

use keylane_service::keylane::{Effect, Rule, Subject};
use keylane_testkit::wait;
use serde_json::json;

use browser::Browser;
use cluster::{Cluster, STATE_TOPIC};
use dispatcher::{Dispatcher, TOKEN};

const DESKTOP: (u32, u32) = (1_280, 890);
const PHONE: (u32, u32) = (390, 844);
const TENANTS: (&str, &str) = ("tenant_field", "/customer");

fn sign_in(browser: &mut Browser, url: &str) {
    browser.emulate(DESKTOP, "light");
    browser.call("Page.navigate", json!({ "url": url }));
    for (hint, token) in [("requires its admin token", "wrong"), ("rejected", TOKEN)] {
        browser.until_text("#login", hint);
        browser.fill("#token", token);
        browser.press("Enter");
    }
    browser.until_text("#group", "webhook-dispatcher");
}

/// Takes screenshots of the whole page on a desktop, a tablet and a phone, in both colour schemes.
fn screenshots(browser: &mut Browser, name: &str) {
    for (width, scheme) in
        [(DESKTOP.0, "light"), (DESKTOP.0, "dark"), (820, "light"), (PHONE.0, "dark")]
    {
        browser.emulate((width, 500), scheme);
        let height = browser.eval("document.documentElement.scrollHeight").as_u64().unwrap();
        browser.emulate((width, height.try_into().unwrap()), scheme);
        browser.screenshot(&format!("{name}-{width}-{scheme}"));
    }
    browser.emulate(DESKTOP, "light");
}

/// Finds a blocked key, and opens its dialog with the keyboard.
fn open_actions(browser: &mut Browser, key: &str) {
    browser.fill("#blocked input", key);
    browser.until(&format!(
        "$$('#blocked td.key').map((it) => it.innerText).join() == {}",
        json!(key)
    ));
    browser.press("Tab");
    browser.press("Enter");
    browser.until_text("#subject", key);
}

/// Selects an action of the open dialog with the arrow key.
fn choose(browser: &mut Browser, label: &str) {
    let index = browser.eval(&format!(
        "$$('#action option').findIndex((it) => it.text.startsWith({}))",
        json!(label)
    ));
    (0..index.as_u64().expect(label)).for_each(|_| browser.press("ArrowDown"));
}

/// Selects the option whose text starts with `label`.
fn select(browser: &mut Browser, selector: &str, label: &str) {
    let is_selected = browser.eval(&format!(
        "const list = $({}); \
         list.selectedIndex = [...list.options].findIndex(({{ text }}) => text.startsWith({})); \
         list.dispatchEvent(new Event('input', {{ bubbles: true }})); \
         list.selectedIndex >= 0",
        json!(selector),
        json!(label)
    ));
    assert_eq!(is_selected, true, "{selector} has no option {label}");
}

#[track_caller]
fn confirm(browser: &mut Browser, toast: &str) {
    browser.activate("#confirm");
    browser.until("!$('#dialog').open");
    browser.until_text("#toast", toast);
}

#[test]
#[ignore = "needs KEYLANE_CHROMIUM"]
fn an_incident_is_seen_and_resolved_with_the_keyboard() {
    let browser = &mut Browser::start();
    let mut dispatcher = Dispatcher::start(6, &[TENANTS, ("call_timeout", "10s")]);
    dispatcher.start_traffic();
    sign_in(browser, &dispatcher.url());
    let total = |count| format!("parseInt(text('#note-throughput').replace(',', '')) >= {count}");
    browser.until_text("#state", "Healthy");
    browser.until(&total(7_000));
    browser.until("parseInt(text('#tile-throughput')) > 0 && text('#tile-latency').endsWith('ms')");
    browser.until_text("#blocked", "No key is blocked");

    dispatcher.start_incident();
    browser.until(&total(15_000));
    browser.until("$('#throughput path.accent').getAttribute('d').includes('L')");
    for text in ["globex/shop-2", "503 Service Unavailable", "initech/shop-4", "timed out"] {
        browser.until_text("#blocked", text);
    }
    browser.until_text("#state", "Degraded");
    browser.until_text("#tenants", "globex");
    browser.until("$$('#partitions .track .good').some((it) => it.offsetWidth > 20)");
    browser.screenshot("readme");
    screenshots(browser, "incident");

    open_actions(browser, "initech/shop-4");
    choose(browser, "Dead-letter all");
    browser.screenshot("dialog-desktop");
    browser.emulate(PHONE, "light");
    browser.screenshot("dialog-phone");
    browser.emulate(DESKTOP, "light");
    browser.press("Escape");
    browser.until("!$('#dialog').open");
    assert_eq!(dispatcher.consumer().rules(), []);
    open_actions(browser, "initech/shop-4");
    choose(browser, "Dead-letter all");
    confirm(browser, "rules file");
    browser.until_text("#rules", "key initech/shop-4");
    browser.until("parseInt(text('#tile-dead')) > 1");

    browser.activate("#rules td button");
    confirm(browser, "removed");
    browser.eval("$$('#tenants tr').find((it) => it.innerText.includes('globex')).querySelector('button').focus()");
    browser.press("Enter");
    confirm(browser, "rules file");
    assert_eq!(
        dispatcher.consumer().rules(),
        [Rule::new(Subject::tenant("globex"), Effect::Pause)]
    );
    browser.until_text("#tenants", "Paused");

    browser.fill("#partitions input", "hooks/3");
    browser.activate("#partitions td button");
    confirm(browser, "Paused hooks/3");
    assert!(dispatcher.consumer().metrics().queues[3].paused_by_request);
    browser.until_text("#partitions", "hooks/3 (paused)");
    browser.activate("#pause-member");
    confirm(browser, "Paused this member");
    browser.until_text("#state", "Paused");
    screenshots(browser, "rules");

    dispatcher.stop();
    browser.until_text("#offline", "does not respond");
    browser.screenshot("offline");
}

#[test]
#[ignore = "needs KEYLANE_CHROMIUM"]
fn keys_tenants_and_errors_stay_text() {
    let browser = &mut Browser::start();
    let dispatcher = Dispatcher::start(1, &[TENANTS]);
    let markup = "<img src=x onerror=alert(1)>unknown\u{202e}\u{1b}";
    let long = format!("unknown-{}", "W".repeat(1_000));
    dispatcher.send([markup.to_owned(), long.clone()].into_iter());
    sign_in(browser, &dispatcher.url());
    let shown = r"<img src=x onerror=alert(1)>unknown\u{202e}\u{1b}";
    browser.until_text("#blocked", &format!("no route to {shown}"));
    browser.until_text("#tenants", shown);
    for (row, key) in [(1, markup), (2, &long)] {
        browser.activate(&format!("#blocked tr:nth-child({row}) td button"));
        choose(browser, "Pause all");
        browser.screenshot(&format!("text-dialog-{row}"));
        confirm(browser, "rules file");
        let rule = Rule::new(Subject::key(key.to_owned()), Effect::Pause);
        browser.until(&format!("$$('#rules tbody tr').length == {row}"));
        assert!(dispatcher.consumer().rules().contains(&rule), "the rule names the exact key");
    }
    browser.until_text("#rules", shown);
    let cut = browser.eval("text('#blocked tr:nth-child(2) td.key')");
    browser.fill("#blocked input", cut.as_str().unwrap());
    browser.until("$$('#blocked td.key').length == 1");
    assert_eq!(browser.eval("$$('img').length"), 0);
    screenshots(browser, "text");
}

#[test]
#[ignore = "needs KEYLANE_CHROMIUM"]
fn a_thousand_partitions_and_a_hundred_thousand_blocked_keys_stay_usable() {
    let browser = &mut Browser::start();
    let settings = [
        ("in_flight_max", "1000000"),
        ("in_flight_bytes_max", "1GiB"),
        ("circuit_breaker", "false"),
        ("failure.backoff.first", "30m"),
        ("failure.backoff.max", "30m"),
    ];
    let dispatcher = Dispatcher::start(1_000, &settings);
    dispatcher.send((0..100_000).map(|n| format!("unknown-{n}")));
    sign_in(browser, &dispatcher.url());
    browser.until_text("#note-failed", "100K in total");
    browser.until_text("#partitions .pager", "1–10 of 1,000");
    let elements = browser.eval("$$('*').length").as_u64().unwrap();
    assert!(elements < 1_000, "{elements} elements");
    screenshots(browser, "large");

    let first = browser.eval("text('#blocked td.key')");
    for (button, page) in [(3, "Page 2"), (3, "Page 3"), (2, "Page 2")] {
        browser.activate(&format!("#blocked .pager :nth-child({button})"));
        browser.until_text("#blocked .pager", page);
        assert_ne!(browser.eval("text('#blocked td.key')"), first);
    }
    browser.fill("#partitions input", "/999");
    let names = "$$('#partitions td.name:first-child').map((it) => it.innerText)";
    browser.until(&format!("{names}.join() == 'hooks/999'"));

    open_actions(browser, "unknown-99999");
    browser.press("Escape");
    let age = browser.eval("text('#blocked td.number')");
    browser.until(&format!("text('#blocked td.number') != {age}"));
    let focused = browser.eval("document.activeElement.ariaLabel");
    assert_eq!(focused, "Actions: unknown-99999", "the focus survives an update");
    browser.press("Enter");
    choose(browser, "Skip the");
    confirm(browser, "Skip");
    browser.until_text("#blocked", "No blocked key has this part");
    browser.until_text("#note-dead", "1 skipped");
}

#[test]
#[ignore = "needs KEYLANE_CHROMIUM"]
fn two_incidents_are_told_apart_by_their_causes() {
    let browser = &mut Browser::start();
    let dispatcher = Dispatcher::start(6, &[TENANTS, ("circuit_breaker", "false")]);
    dispatcher.send((0..50).map(|n| format!("unknown-{n}")));
    dispatcher.start_traffic();
    dispatcher.start_incident();
    sign_in(browser, &dispatcher.url());
    for text in ["no route", "503 Service Unavailable"] {
        browser.until_text("#causes", text);
        browser.until_text("#problems", text);
    }
    browser.eval("$$('#causes tr').find((it) => it.innerText.includes('503 S')).querySelector('button').focus()");
    browser.press("Enter");
    browser.until("text('#blocked').includes('503 S') && !text('#blocked').includes('no route')");
    screenshots(browser, "causes");
}
