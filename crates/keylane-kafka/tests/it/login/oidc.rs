//! Tokens that librdkafka fetches from an OIDC provider, which runs in this process.

use std::io::{self, BufRead, BufReader, Read, Write};
use std::net::{TcpListener, TcpStream};

use super::{PASSWORD, Stage, USER, WRONG, base64, gets_in, is_refused, token};

#[test]
#[ignore = "needs KEYLANE_KAFKA_LOGIN"]
fn a_token_of_a_provider() {
    let stage = Stage::new("oidc", "KEYLANE_KAFKA_LOGIN");
    let provider = provider();
    let settings = |secret| {
        [
            ("security.protocol", "sasl_ssl"),
            ("sasl.mechanism", "OAUTHBEARER"),
            ("sasl.oauthbearer.method", "oidc"),
            ("sasl.oauthbearer.client.id", USER),
            ("sasl.oauthbearer.client.secret", secret),
            ("sasl.oauthbearer.token.endpoint.url", provider.as_str()),
        ]
    };
    let text = is_refused(stage.source(&settings(WRONG)));
    assert!(text.contains("invalid_client"), "{text}");
    let producer = stage.producer(&settings(PASSWORD)).build().unwrap();
    gets_in(&stage, &producer, stage.source(&settings(PASSWORD)));
}

/// Starts a provider that issues tokens to the one client that knows its secret. Returns its
/// address.
fn provider() -> String {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap();
    std::thread::spawn(move || {
        for stream in listener.incoming() {
            answer(stream.unwrap()).unwrap();
        }
    });
    format!("http://{address}/token")
}

fn answer(stream: TcpStream) -> io::Result<()> {
    let mut stream = BufReader::new(stream);
    let (mut credentials, mut length) = (String::new(), 0);
    loop {
        let mut line = String::new();
        stream.read_line(&mut line)?;
        match line.trim_end().split_once(": ") {
            Some(("Authorization", value)) => value.clone_into(&mut credentials),
            Some(("Content-Length", value)) => length = value.parse().unwrap(),
            Some(_) => {}
            None if line.trim_end().is_empty() => break,
            None => {}
        }
    }
    stream.read_exact(&mut vec![0; length])?;
    let expected = format!("Basic {}", base64(format!("{USER}:{PASSWORD}").as_bytes()));
    let (status, body) = match credentials == expected {
        true => ("200 OK", format!(r#"{{"access_token":"{}"}}"#, token())),
        false => ("401 Unauthorized", r#"{"error":"invalid_client"}"#.to_owned()),
    };
    let length = body.len();
    let head = format!("HTTP/1.1 {status}\r\nConnection: close\r\nContent-Length: {length}");
    write!(stream.get_mut(), "{head}\r\nContent-Type: application/json\r\n\r\n{body}")
}
