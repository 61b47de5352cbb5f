//! What each response does to its message.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use keylane_log::Record;

use super::endpoint::{Request, response};
use super::{Endpoint, status, wait_until};
use crate::Shell;

/// Exhausts a message's retries at its second failure.
const IMPATIENT: &str = "[failure]\nattempts_max = 2\n";

#[test]
fn rejections_are_dead_lettered_and_other_errors_retried() {
    const STATUSES: [u16; 9] = [202, 400, 413, 415, 422, 409, 418, 408, 500];
    let (shell, failures) = (Shell::new(), [const { AtomicUsize::new(0) }; 9]);
    let endpoint = Endpoint::start(move |request| {
        match failures[request.offset()].fetch_add(1, Ordering::Relaxed) {
            0 => response(STATUSES[request.offset()], "", &format!("bad\n{}", "x".repeat(9_000))),
            _ => status(200),
        }
    });
    shell.fill_numbers(9, 9);
    shell.forward(&endpoint.url, "--on 409=done", "statuses = { 418 = 'dead-letter' }");
    let letters = shell.reasons();
    assert_eq!(letters.iter().map(|it| &it.0).collect::<Vec<_>>(), ["1", "2", "3", "4", "6"]);
    for (offset, reason) in letters {
        let expected = format!("HTTP {}: bad\\nxxx", STATUSES[offset.parse::<usize>().unwrap()]);
        assert!(reason.contains(&expected) && reason.len() < 1_000, "{reason}");
    }
    let mut offsets: Vec<_> = endpoint.requests().iter().map(Request::offset).collect();
    offsets.sort_unstable();
    assert_eq!(offsets, [0, 1, 2, 3, 4, 5, 6, 7, 7, 8, 8]);
}

#[test]
fn replies_reach_a_topic_of_the_embedded_log_in_order() {
    let shell = Shell::new();
    let endpoint = Endpoint::start(|request| response(200, "", &request.offset().to_string()));
    shell.fill_numbers(50, 1);
    let open = || keylane_log::Log::open(shell.path("log")).unwrap();
    open().create_topic("replies", 2).unwrap();
    shell.forward(&endpoint.url, "--reply-topic replies", "");
    let replies = crate::scenario::read_all(&mut open(), "replies");
    let bodies: Vec<_> = replies.iter().map(|reply| reply.payload().unwrap().to_vec()).collect();
    assert_eq!(bodies, Vec::from_iter((0..50).map(|offset| offset.to_string().into_bytes())));
}

#[test]
fn rejections_stay_within_the_dead_letter_budget() {
    let (shell, count) = (Shell::new(), AtomicUsize::new(0));
    let endpoint = Endpoint::start(move |_| {
        status(if count.fetch_add(1, Ordering::Relaxed) < 15 { 400 } else { 200 })
    });
    shell.fill_numbers(50, 50);
    shell.forward(&endpoint.url, "", "[dead_letter_budget]\nburst = 3\nshare = 0\ninterval = '1h'");
    assert_eq!(shell.letters().len(), 3);
}

#[test]
fn an_outage_dead_letters_nothing_and_no_redirect_is_followed() {
    std::thread::scope(|scope| {
        for (code, keys, options) in
            [(404, 1, ""), (401, 40, ""), (403, 3, "--batch 4"), (307, 1, ""), (503, 1, "")]
        {
            scope.spawn(move || {
                let (shell, count) = (Shell::new(), AtomicUsize::new(0));
                let failures = if keys == 40 { 30 } else { keys + 3 };
                let endpoint =
                    Endpoint::start(move |_| match count.fetch_add(1, Ordering::Relaxed) {
                        count if count < failures => response(code, "location: /elsewhere\r\n", ""),
                        _ => status(200),
                    });
                shell.fill_numbers(40, keys);
                // Without the breaker, only the forwarder protects the messages.
                let breaker = format!(
                    "circuit_breaker = {0}\nadaptive_concurrency = {0}\n{IMPATIENT}",
                    keys == 40
                );
                shell.forward(&endpoint.url, options, &breaker);
                assert_eq!(shell.reasons(), [], "{code}");
                assert!(endpoint.requests().iter().all(|it| it.line == "POST /hook HTTP/1.1"));
                assert!(shell.output().contains(&format!("HTTP {code}")), "{}", shell.output());
            });
        }
    });
}

#[test]
fn retry_after_is_followed_and_uses_no_attempt() {
    // The success of another key would end the delay of a 503.
    for (code, keys, mapping) in [(429, 1, ""), (429, 5, "--on 429=hold"), (503, 1, "")] {
        let (shell, is_first) = (Shell::new(), AtomicBool::new(true));
        let endpoint = Endpoint::start(move |_| match is_first.swap(false, Ordering::Relaxed) {
            true => response(code, "retry-after: 2\r\n", ""),
            false => status(200),
        });
        shell.fill_numbers(5, keys);
        shell.forward(&endpoint.url, &format!("--concurrency 1 {mapping}"), "");
        let requests = endpoint.requests();
        assert_eq!(requests.len(), 6);
        assert!(requests[1].at - requests[0].at >= Duration::from_millis(1_990), "{code}");
        assert!(requests.iter().all(|request| request.header("keylane-attempt") == "1"));
    }
}

#[test]
fn retry_after_of_a_429_holds_only_its_tenant() {
    let shell = Shell::new();
    let endpoint = Endpoint::start(|request| match request.header("keylane-tenant") {
        "busy" => response(429, "retry-after: 3600\r\n", ""),
        _ => status(200),
    });
    let keys: Vec<_> = (0..40).map(|n| n.to_string()).collect();
    let payloads = [r#"{"t": "busy"}"#, r#"{"t": "free"}"#].into_iter().cycle();
    let records =
        keys.iter().zip(payloads).map(|it| Record::new().with_key(it.0).with_payload(it.1));
    shell.fill(1, &records.collect::<Vec<_>>());
    let _forwarder = shell.start(&endpoint.url, "--tenant-field t --concurrency 1", "");
    let count = |tenant| {
        endpoint.requests().iter().filter(|it| it.header("keylane-tenant") == tenant).count()
    };
    wait_until("the other tenant", || count("free") == 20 && count("busy") > 10);
    assert_eq!(count("busy"), 3 + 8, "the keys that agree, and the probes");
}

#[test]
fn retry_after_for_one_message_delays_no_other_key() {
    let shell = Shell::new();
    let endpoint = Endpoint::start(|request| match request.offset() {
        0 => response(429, "retry-after: 3600\r\n", ""),
        _ => status(200),
    });
    shell.fill_numbers(50, 50);
    let _forwarder = shell.start(&endpoint.url, "--concurrency 1", "");
    wait_until("the other keys", || endpoint.requests().len() >= 50);
    assert_eq!(endpoint.requests().iter().filter(|it| it.offset() == 0).count(), 1);
}

#[test]
fn a_body_that_is_huge_or_never_ends_does_not_delay_its_status() {
    let shell = Shell::new();
    let endpoint = Endpoint::start(|request| {
        let (code, sent) = [(200, 1), (200, 200_000), (400, 9)][request.offset()];
        format!("HTTP/1.1 {code} X\r\ncontent-length: 9000000000\r\n\r\n{}", "x".repeat(sent))
    });
    shell.fill_numbers(3, 3);
    shell.forward(&endpoint.url, "", "");
    assert_eq!((endpoint.requests().len(), shell.letters().len()), (3, 1));
}

#[test]
fn a_timed_out_request_can_overlap_its_retry() {
    let (shell, is_released) = (Shell::new(), Arc::new(AtomicBool::new(false)));
    let (release, is_first) = (Arc::clone(&is_released), AtomicBool::new(true));
    let endpoint = Endpoint::start(move |_| {
        if is_first.swap(false, Ordering::Relaxed) {
            wait_until("the end of the test", || is_released.load(Ordering::Relaxed));
        }
        status(200)
    });
    shell.fill_numbers(1, 1);
    shell.forward(&endpoint.url, "", "call_timeout = '1s'");
    release.store(true, Ordering::Relaxed);
    let requests = endpoint.requests();
    let [first, .., last] = &requests[..] else { panic!("{requests:?}") };
    assert_eq!((first.header("ce-id"), first.offset()), (last.header("ce-id"), last.offset()));
    assert_ne!(first.header("keylane-attempt"), last.header("keylane-attempt"));
}

#[test]
fn an_error_status_that_means_done_does_not_finish_a_whole_batch() {
    let offsets = |request: &Request| -> Vec<usize> {
        let events: Vec<serde_json::Value> = serde_json::from_slice(&request.body).unwrap();
        events.iter().map(|it| it["keylaneoffset"].as_str().unwrap().parse().unwrap()).collect()
    };
    let shell = Shell::new();
    let endpoint =
        Endpoint::start(move |it| status(if offsets(it).contains(&5) { 409 } else { 200 }));
    shell.fill_numbers(8, 8);
    shell.forward(&endpoint.url, "--batch 100 --concurrency 1 --on 409=done", "");
    let batches = endpoint.requests().iter().map(offsets).collect::<Vec<_>>();
    let settled = batches.iter().filter(|batch| batch.len() == 1 || !batch.contains(&5));
    let mut settled: Vec<_> = settled.flatten().copied().collect();
    settled.sort_unstable();
    assert_eq!((settled, shell.letters().len()), ((0..8).collect(), 0), "{batches:?}");
}

#[test]
fn a_refusal_of_large_headers_names_the_header() {
    const HEADERS: super::requests::Headers =
        &[(b"a", Some(b"b")), (b"stack", Some(&[b' '; 3_000]))];
    for (code, options, letters) in [(400, "", 1), (431, "", 1), (431, "--drop-headers stack", 0)] {
        let shell = Shell::new();
        let endpoint = Endpoint::start(move |request| {
            status(if request.header("keylane-headers").len() > 8_192 { code } else { 200 })
        });
        shell.fill(1, &[Record::new().with_headers(HEADERS)]);
        shell.forward(&endpoint.url, options, "");
        let expected = format!("HTTP {code} (the message header \"stack\" takes 9005 bytes");
        let reasons = shell.reasons();
        assert!(reasons.iter().all(|it| it.1.contains(&expected)), "{reasons:?}");
        assert_eq!((reasons.len(), endpoint.requests().len()), (letters, 1));
    }
}

#[test]
fn a_413_with_retry_after_postpones_only_its_message() {
    let shell = Shell::new();
    let endpoint = Endpoint::start(|request| match request.offset() {
        0 => response(413, "retry-after: 3600\r\n", ""),
        _ => status(200),
    });
    shell.fill_numbers(20, 20);
    let forwarder = shell.start(&endpoint.url, "--concurrency 1", "");
    wait_until("the other messages", || endpoint.requests().len() == 20);
    drop(forwarder);
    assert_eq!(shell.reasons(), []);
}

#[test]
fn retry_after_can_be_a_unix_time() {
    let (shell, is_first) = (Shell::new(), AtomicBool::new(true));
    let now = std::time::SystemTime::UNIX_EPOCH.elapsed().unwrap().as_secs();
    let endpoint = Endpoint::start(move |_| match is_first.swap(false, Ordering::Relaxed) {
        true => response(429, &format!("retry-after: {now}\r\n"), ""),
        false => status(200),
    });
    shell.fill_numbers(1, 1);
    shell.forward(&endpoint.url, "", "");
    assert_eq!(endpoint.requests().len(), 2);
}
