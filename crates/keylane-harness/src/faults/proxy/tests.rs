use super::*;

/// A frame's first byte is both its type and its correlation id.
struct Letters;

impl Protocol for Letters {
    fn request(&self, frame: &[u8]) -> Option<(i32, String)> {
        Some((frame[0].into(), char::from(frame[0]).to_string()))
    }

    fn response(&self, frame: &[u8]) -> Option<i32> {
        Some(frame[0].into())
    }

    fn reject(&self, _: &[u8]) -> io::Result<Vec<u8>> {
        Ok(b"busy".to_vec())
    }

    fn encode_address(&self, address: SocketAddr) -> Vec<u8> {
        format!("{:05}", address.port()).into_bytes()
    }

    fn responds_in_order(&self) -> bool {
        false
    }
}

/// Sends requests to a server that appends its port to each. Returns the first response that the
/// client receives, and the requests that the server executed.
fn exchange(fault: Fault, requests: &str) -> (Option<String>, String) {
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
    let address = listener.local_addr().unwrap();
    let server = thread::spawn(move || {
        let (stream, mut executed) = (listener.accept().unwrap().0, String::new());
        while let Ok(frame) = read_frame(&stream) {
            executed.push(frame[0].into());
            _ = write_frame(&stream, &[frame, Letters.encode_address(address)].concat());
        }
        executed
    });
    let proxy = Proxy::start(&[address], Letters).unwrap();
    proxy.inject(Target::Next("a".to_owned()), fault);
    let client = TcpStream::connect(proxy.addresses()[0]).unwrap();
    requests.bytes().for_each(|request| write_frame(&client, &[request]).unwrap());
    let response = read_frame(&client).ok().map(|frame| String::from_utf8(frame).unwrap());
    let port = format!("{:05}", proxy.addresses()[0].port());
    assert_eq!(proxy.injected(), 1);
    drop(proxy);
    (response.map(|text| text.replace(&port, " via proxy")), server.join().unwrap())
}

#[test]
fn faults_differ_in_what_is_executed_and_what_is_received() {
    assert_eq!(exchange(Fault::Disconnect, "a"), (None, String::new()));
    assert_eq!(exchange(Fault::LostResponse, "a"), (None, "a".into()));
    assert_eq!(exchange(Fault::Error, "a"), (Some("busy".into()), String::new()));
    assert_eq!(exchange(Fault::Delay, "ab"), (Some("b via proxy".into()), "ab".into()));
}

#[test]
fn targets_select_requests() {
    let hits = |target| {
        let mut state = State { fault: Some((target, Fault::Error)), ..State::default() };
        [("b", true), ("a", false), ("a", true)]
            .map(|(r, last)| state.fault_for(r, usize::from(last), 2).is_some())
    };
    assert_eq!(hits(Target::Next("a".to_owned())), [false, true, false]);
    assert_eq!(hits(Target::Every("a".to_owned())), [false, true, true]);
    assert_eq!(hits(Target::Broker), [true, false, true]);
    assert_eq!(hits(Target::Cluster), [true, true, true]);
}
