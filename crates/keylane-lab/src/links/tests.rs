//! Tests a relay in front of servers on loopback.

use std::time::{Duration, Instant};

use keylane_harness::frames::{read_frame, write_frame};

use super::*;

/// Starts a server that sends back what it receives, and a relay in front of it.
fn echo_behind(link: &Arc<Link>) -> (String, Relay) {
    let echo = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
    let server = echo.local_addr().unwrap().to_string();
    thread::spawn(move || {
        for stream in echo.incoming().flatten() {
            thread::spawn(move || io::copy(&mut &stream, &mut &stream));
        }
    });
    let relay = Relay::start(Broker::Rocketmq, &[&server], link).unwrap();
    (server, relay)
}

fn connect(relay: &Relay) -> TcpStream {
    TcpStream::connect(relay.address()).unwrap()
}

fn exchange(client: &TcpStream, frame: &[u8]) -> io::Result<Vec<u8>> {
    write_frame(client, frame)?;
    read_frame(client)
}

#[test]
fn frames_arrive_late_and_in_order_and_only_routes_are_changed() {
    let round_trip = Duration::from_millis(40);
    let link = Link::unlimited(round_trip);
    let (server, relay) = echo_behind(&link);
    let route = |address: &str| format!("\0\0\0\x02{{}}{{\"0\":\"{address}\"}}").into_bytes();
    let messages = format!("\0\0\0\x02{{}}\0\"{server}\"").into_bytes();

    let start = Instant::now();
    let client = connect(&relay);
    write_frame(&client, &route(&server)).unwrap();
    write_frame(&client, &messages).unwrap();
    assert_eq!(read_frame(&client).unwrap(), route(&relay.address()));
    assert!(start.elapsed() >= 2 * round_trip, "a handshake and a request");
    assert_eq!(read_frame(&client).unwrap(), messages);
    assert!(link.bytes() > 2 * messages.len() as u64);
}

#[test]
fn a_limited_link_is_shared_and_delivers_long_frames_intact() {
    let (_, relay) = echo_behind(&Link::limited(Duration::ZERO, 8));
    let frame: Vec<_> = (0..=250).cycle().take(100_000).collect();
    let start = Instant::now();
    thread::scope(|scope| {
        for _ in 0..3 {
            scope.spawn(|| assert_eq!(exchange(&connect(&relay), &frame).unwrap(), frame));
        }
    });
    assert!(start.elapsed() >= Duration::from_millis(250), "300 kB at 1 MB/s");
}

/// Returns a RocketMQ frame.
fn frame(code: i32, flag: i32) -> Vec<u8> {
    let header = format!(r#"{{"code":{code},"opaque":{code},"flag":{flag}}}"#);
    [&u32::try_from(header.len()).unwrap().to_be_bytes(), header.as_bytes()].concat()
}

/// Sends a pull with this fault, and then the other requests. Returns the first response, and the
/// codes that the server has executed by then.
fn pull(fault: Fault, others: &[i32]) -> (Option<Vec<u8>>, Vec<i32>) {
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
    let address = listener.local_addr().unwrap().to_string();
    let server = thread::spawn(move || {
        let (stream, mut executed) = (listener.accept().unwrap().0, Vec::new());
        while let Ok(request) = read_frame(&stream) {
            let code = if request == frame(11, 0) { 11 } else { 15 };
            executed.push(code);
            _ = write_frame(&stream, &frame(code, 1));
        }
        executed
    });
    let relay = Relay::start(Broker::Rocketmq, &[&address], &Link::unlimited(Duration::ZERO));
    let relay = relay.unwrap();
    relay.inject(next("Pull"), fault);
    let client = connect(&relay);
    [&[11], others]
        .concat()
        .iter()
        .for_each(|code| write_frame(&client, &frame(*code, 0)).unwrap());
    let response = read_frame(&client).ok();
    assert_eq!(relay.injected(), 1);
    drop(relay);
    (response, server.join().unwrap())
}

#[test]
fn faults_differ_in_what_is_executed_and_what_is_received() {
    assert_eq!(pull(Fault::Disconnect, &[]), (None, vec![]));
    assert_eq!(pull(Fault::LostResponse, &[]), (None, vec![11]));
    assert_eq!(pull(Fault::Delay, &[15]), (Some(frame(15, 1)), vec![11, 15]));
    assert_eq!(pull(Fault::Hold, &[15]), (Some(frame(15, 1)), vec![11, 15]));
    assert_eq!(pull(Fault::Slow(DELAY), &[15]), (Some(frame(15, 1)), vec![15]));
    assert_eq!(pull(Fault::Slow(DELAY / 1_000), &[]), (Some(frame(11, 1)), vec![11]));
    let (refusal, executed) = pull(Fault::Error, &[]);
    assert!(String::from_utf8_lossy(&refusal.unwrap()).contains(REMARK) && executed.is_empty());
}

#[test]
fn a_cut_delays_established_connections_and_fails_new_ones() {
    let (server, relay) = echo_behind(&Link::unlimited(Duration::ZERO));
    let established = connect(&relay);
    exchange(&established, b"a").unwrap();
    relay.cut(&[&server]);
    let new = connect(&relay);
    for client in [&new, &established] {
        client.set_read_timeout(Some(Duration::from_millis(500))).unwrap();
        exchange(client, b"b").unwrap_err();
        client.set_read_timeout(None).unwrap();
    }
    relay.heal();
    assert_eq!(read_frame(&established).unwrap(), b"b");
    read_frame(&new).unwrap_err();
}

#[test]
fn a_closed_connection_makes_room_for_another() {
    let (_, relay) = echo_behind(&Link::limited(Duration::ZERO, 1));
    relay.limit_connections(1);
    let first = connect(&relay);
    exchange(&first, b"a").unwrap();
    exchange(&connect(&relay), b"b").unwrap_err();
    // The response would occupy the link for eight seconds.
    write_frame(&first, &vec![0; 1_000_000]).unwrap();
    drop(first);
    let deadline = Instant::now() + Duration::from_secs(60);
    while exchange(&connect(&relay), b"c").is_err() {
        assert!(Instant::now() < deadline);
        thread::sleep(Duration::from_millis(10));
    }
    assert!(relay.0.link.bytes() < 2_000_000, "most of the response was never sent");
}
