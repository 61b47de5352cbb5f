//! Endpoints, token servers and registries that only an HTTP proxy can reach.

use std::collections::HashMap;
use std::io::{self, BufRead, BufReader, Write};
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::process::Command;
use std::sync::{Arc, Mutex};

use keylane_log::Record;
use tokio::net::TcpSocket;

use super::endpoint::response;
use super::server::{Options, Server};
use super::{Endpoint, over_both_protocols, reserve, spawn, status, wait_until};
use crate::Shell;

/// `me:hunter2@/`, in a URL and in Base64.
const LOGIN: [&str; 2] = ["me:hunter2%40%2F", "bWU6aHVudGVyMkAv"];

#[derive(Clone)]
pub(super) struct Proxy {
    pub(super) address: SocketAddr,
    /// The real address behind each closed port.
    hidden: Arc<Mutex<HashMap<String, (String, TcpSocket)>>>,
    /// The method of each connection's first request.
    methods: Arc<Mutex<Vec<String>>>,
}

impl Proxy {
    pub(super) fn start() -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap();
        let proxy = Self { address, hidden: Arc::default(), methods: Arc::default() };
        let shared = proxy.clone();
        std::thread::spawn(move || {
            for stream in listener.incoming().flatten() {
                let proxy = shared.clone();
                std::thread::spawn(move || proxy.serve(&stream));
            }
        });
        proxy
    }

    fn url(&self) -> String {
        format!("http://{}@{}", LOGIN[0], self.address)
    }

    /// Returns a URL that leads to the same server, but only through the proxy.
    fn hide(&self, url: &str) -> String {
        let (real, closed) = (url.split('/').nth(2).unwrap(), reserve());
        let address = closed.local_addr().unwrap().to_string();
        self.hidden.lock().unwrap().insert(address.clone(), (real.to_owned(), closed));
        url.replace(real, &address)
    }

    fn methods(&self) -> Vec<String> {
        let mut methods = self.methods.lock().unwrap().clone();
        methods.dedup();
        methods
    }

    fn serve(&self, mut client: &TcpStream) -> io::Result<()> {
        let (mut reader, mut head) = (BufReader::new(client), String::new());
        while reader.read_line(&mut head)? > 2 {}
        let [method, target, ..] = head.split(' ').collect::<Vec<_>>()[..] else { return Ok(()) };
        self.methods.lock().unwrap().push(method.to_owned());
        if !head.contains(&format!("uthorization: Basic {}\r\n", LOGIN[1])) {
            client.write_all(status(407).as_bytes())?;
            return io::copy(&mut reader, &mut io::sink()).map(drop);
        }
        let target = target.split('/').nth(2).unwrap_or(target);
        let mut server = &TcpStream::connect(&self.hidden.lock().unwrap()[target].0)?;
        client.set_nodelay(true).and(server.set_nodelay(true))?;
        match method {
            "CONNECT" => client.write_all(b"HTTP/1.0 200 Connection established\r\n\r\n")?,
            _ => server.write_all(head.as_bytes())?,
        }
        std::thread::scope(|scope| {
            scope.spawn(move || {
                io::copy(&mut server, &mut client).and(client.shutdown(Shutdown::Both))
            });
            io::copy(&mut reader, &mut server).and(server.shutdown(Shutdown::Both))
        })
    }
}

fn forwarder(shell: &Shell, url: &str, options: &str) -> Command {
    let mut command =
        shell.forwarder(&format!("--log log --topic t --group g --to {url} {options}"));
    for name in ["http_proxy", "https_proxy", "all_proxy", "no_proxy"] {
        command.env_remove(name).env_remove(name.to_uppercase());
    }
    command
}

#[test]
fn only_plain_http1_is_sent_without_a_tunnel() {
    for (certificate, is_http2, options, method) in [
        (None, false, "", "POST"),
        (None, false, "--config host.toml", "CONNECT"),
        (None, true, "--http2", "CONNECT"),
        (Some("broker"), false, "--ca-file ca.pem", "CONNECT"),
        (Some("broker"), true, "--ca-file ca.pem", "CONNECT"),
    ] {
        let (shell, proxy) = (Shell::with_certificates(), Proxy::start());
        let server =
            Server::start(Options { certificate, is_http2, ..Options::default() }, |_| async {
                200
            });
        shell.fill_numbers(20, 4);
        std::fs::write(shell.path("host.toml"), "headers.host = 'billing.example'").unwrap();
        let options = format!("{options} --proxy {}", proxy.url());
        shell.finish(spawn(&mut forwarder(&shell, &proxy.hide(&server.url), &options)));
        assert_eq!(server.offsets(200), Vec::from_iter(0..20));
        assert_eq!(proxy.methods(), [method], "{options}");
        // This proxy passes on what it has read, so the server sees what was sent outside a tunnel.
        for (request, _) in server.responses() {
            assert_eq!(request.headers.contains_key("proxy-authorization"), method == "POST");
        }
    }
}

#[test]
fn variables_are_followed_only_on_request() {
    over_both_protocols(|is_http2, flag| {
        let (shell, proxy) = (Shell::new(), Proxy::start());
        let server = Server::start(Options { is_http2, ..Options::default() }, |_| async { 200 });
        let hidden = proxy.hide(&server.url);
        let start = |url: &str, options: &str, excluded: &str| {
            let mut command = forwarder(&shell, url, &format!("{flag} {options}"));
            spawn(command.env("HTTP_PROXY", proxy.url()).env("NO_PROXY", excluded))
        };
        shell.fill_numbers(1, 1);
        let without = start(&hidden, "", "");
        wait_until("a hint", || shell.output().contains("try setting proxy to env"));
        drop(without);
        shell.finish(start(&server.url, "--proxy env", "127.0.0.0/8"));
        assert_eq!((server.count(), proxy.methods().len()), (1, 0));
        shell.fill_numbers(1, 1);
        shell.finish(start(&hidden, "--proxy env", ".example"));
        assert_eq!(server.offsets(200), [0, 1]);
    });
}

#[test]
fn a_refused_login_is_an_outage_and_shows_no_password() {
    over_both_protocols(|_, flag| {
        let (shell, proxy, closed) = (Shell::new(), Proxy::start(), reserve());
        shell.fill_numbers(1, 1);
        let url = format!("http://{}", closed.local_addr().unwrap());
        let settings = format!("proxy = 'me:hunter2@{}'\nfailure.attempts_max = 1", proxy.address);
        let forwarder = shell.start(&url, flag, &settings);
        wait_until("a retry", || shell.output().matches("valid credentials").count() > 1);
        drop(forwarder);
        assert_eq!(shell.reasons(), []);
        assert!(!shell.output().contains("hunter2"), "{}", shell.output());
    });
}

#[test]
fn the_token_server_and_the_registry_use_the_same_proxy() {
    let (shell, proxy, endpoint) = (Shell::new(), Proxy::start(), Endpoint::start(|_| status(200)));
    let [tokens, registry] = [r#"{"access_token": "a"}"#, r#"{"schema": "\"int\""}"#]
        .map(|body| proxy.hide(&Endpoint::start(move |_| response(200, "", body)).url));
    shell.fill(1, &[Record::new().with_key("k").with_payload(&[0_u8, 0, 0, 0, 1, 14])]);
    let settings = format!(
        "proxy = '{}'\nschema_registry.url = '{registry}'
         oauth2 = {{ token_url = '{tokens}', client_id = 'a', client_secret = 'b' }}",
        proxy.url()
    );
    shell.forward(&proxy.hide(&endpoint.url), "", &settings);
    let [request] = &endpoint.requests()[..] else { panic!("{:?}", shell.reasons()) };
    assert_eq!((request.header("authorization"), &request.body[..]), ("Bearer a", &b"7"[..]));
}

#[test]
fn a_response_that_echoes_the_login_is_masked() {
    let (shell, proxy) = (Shell::new(), Proxy::start());
    let endpoint = Endpoint::start(|it| response(400, "", it.header("proxy-authorization")));
    shell.fill_numbers(1, 1);
    shell.forward(&proxy.hide(&endpoint.url), &format!("--proxy {}", proxy.url()), "");
    assert!(shell.reasons()[0].1.contains("HTTP 400: Basic ***"), "{:?}", shell.reasons());
}
