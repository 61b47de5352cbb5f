//! The endpoint: counts requests and checks their order.

use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use http_body_util::{BodyExt, Empty};
use hyper::body::{Bytes, Incoming};
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper::{Request, Response};
use hyper_util::rt::TokioIo;
use tokio::runtime::Runtime;

use crate::{KEYS, Result};

pub(crate) struct Endpoint {
    pub(crate) url: String,
    counts: Arc<Counts>,
}

struct Counts {
    finished_by_key: Vec<AtomicU64>,
    finished: AtomicU64,
    out_of_order: AtomicU64,
}

impl Endpoint {
    pub(crate) fn start(runtime: &Runtime, delay: Duration) -> Result<Self> {
        let socket = tokio::net::TcpSocket::new_v4()?;
        socket.bind("127.0.0.1:0".parse()?)?;
        let url = format!("http://{}/", socket.local_addr()?);
        let listener = runtime.block_on(async { socket.listen(1_024) })?;
        let finished_by_key = (0..KEYS).map(|_| AtomicU64::new(0)).collect();
        let counts =
            Arc::new(Counts { finished_by_key, finished: 0.into(), out_of_order: 0.into() });
        let shared = Arc::clone(&counts);
        runtime.spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                let counts = Arc::clone(&shared);
                let service = service_fn(move |it| respond(it, delay, Arc::clone(&counts)));
                _ = stream.set_nodelay(true);
                tokio::spawn(http1::Builder::new().serve_connection(TokioIo::new(stream), service));
            }
        });
        Ok(Self { url, counts })
    }

    pub(crate) fn finished(&self) -> u64 {
        self.counts.finished.load(Relaxed)
    }

    pub(crate) fn out_of_order(&self) -> u64 {
        self.counts.out_of_order.load(Relaxed)
    }
}

/// An address that is bound but not listening.
pub(crate) struct Refusing {
    pub(crate) url: String,
    _socket: tokio::net::TcpSocket,
}

impl Refusing {
    pub(crate) fn bind() -> Result<Self> {
        let socket = tokio::net::TcpSocket::new_v4()?;
        socket.bind("127.0.0.1:0".parse()?)?;
        Ok(Self { url: format!("http://{}/", socket.local_addr()?), _socket: socket })
    }
}

async fn respond(
    request: Request<Incoming>,
    delay: Duration,
    counts: Arc<Counts>,
) -> Result<Response<Empty<Bytes>>> {
    let body = request.into_body().collect().await?.to_bytes();
    let first = serde_json::Deserializer::from_slice(&body).into_iter().next();
    let (key, index): (usize, u64) = first.ok_or("the body is empty")??;
    if counts.finished_by_key[key].load(Relaxed) < index {
        counts.out_of_order.fetch_add(1, Relaxed);
    }
    if !delay.is_zero() {
        tokio::time::sleep(delay).await;
    }
    counts.finished_by_key[key].fetch_add(1, Relaxed);
    counts.finished.fetch_add(1, Relaxed);
    Ok(Response::new(Empty::new()))
}
