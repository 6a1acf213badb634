//! A webhook receiver that records what it accepts, and can be made to fail. It is asynchronous, so
//! it also works under simulation.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use http_body_util::{BodyExt as _, Full};
use hyper::body::Incoming;
use hyper::http::request::Parts;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper::{Request, Response, StatusCode};
use hyper_util::rt::TokioIo;
use rustls::ServerConfig;
use serde_json::Value;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpListener;
use tokio::runtime::{Builder, Runtime};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio_rustls::TlsAcceptor;

use crate::ports;

/// How the receiver treats requests.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Mode {
    /// Records each request, and responds with 200.
    Up,
    /// Does the same after a delay, unless the sender has closed the connection by then.
    Slow(Duration),
    /// Responds with 413 to a body of more than this many bytes, and is otherwise up.
    Limited(usize),
    /// Responds with 500.
    Failing,
    /// Does not listen.
    Down,
}

/// A receiver on a loopback port.
pub struct Receiver {
    port: u16,
    mode: watch::Sender<Mode>,
    state: Arc<State>,
    _runtime: Runtime,
}

struct State {
    mode: watch::Receiver<Mode>,
    accepted: Mutex<Vec<(Parts, Value)>>,
}

impl Receiver {
    /// Starts a receiver, with or without TLS.
    ///
    /// # Panics
    ///
    /// If the runtime cannot be started.
    #[must_use]
    pub fn start(mode: Mode, tls: Option<Arc<ServerConfig>>) -> Self {
        let port = ports::reserve(1)[0];
        let (mode, watched) = watch::channel(mode);
        let state = Arc::new(State {
            mode: watched,
            accepted: Mutex::default(),
        });
        let runtime = Builder::new_multi_thread()
            .worker_threads(1)
            .enable_all()
            .build();
        let runtime = runtime.expect("failed to start the runtime");
        runtime.spawn(run(port, tls, Arc::clone(&state)));
        Self {
            port,
            mode,
            state,
            _runtime: runtime,
        }
    }

    /// The address, as `host:port`.
    #[must_use]
    pub fn address(&self) -> String {
        format!("127.0.0.1:{}", self.port)
    }

    /// Changes the mode. It applies to requests that arrive later.
    pub fn set(&self, mode: Mode) {
        self.mode.send_replace(mode);
    }

    /// The heads and bodies of the accepted requests.
    ///
    /// # Panics
    ///
    /// If the receiver has panicked.
    #[must_use]
    pub fn requests(&self) -> Vec<(Parts, Value)> {
        self.state.accepted.lock().expect(POISONED).clone()
    }

    /// The accepted messages, without duplicates.
    ///
    /// # Panics
    ///
    /// If a new message is out of order, or a duplicate has other events than the original.
    #[must_use]
    pub fn messages(&self) -> Vec<Value> {
        let accepted = self.state.accepted.lock().expect(POISONED);
        let payloads = accepted.iter().map(|(_, body)| body["payload"].as_array());
        let mut messages = BTreeMap::<u64, &Value>::new();
        for message in payloads.flat_map(|payload| payload.expect("no payload")) {
            let index = message["index"].as_u64().expect("no index");
            let last = messages.keys().next_back().copied();
            match messages.insert(index, message) {
                Some(original) => assert_eq!(original["events"], message["events"], "at {index}"),
                None => assert!(Some(index) > last, "index {index} arrived after {last:?}"),
            }
        }
        messages.into_values().cloned().collect()
    }

    /// The events of [`Self::messages`].
    #[must_use]
    pub fn events(&self) -> Vec<Value> {
        let events = |mut message: Value| message["events"].as_array_mut().map(std::mem::take);
        self.messages()
            .into_iter()
            .filter_map(events)
            .flatten()
            .collect()
    }

    /// The new rowids of [`Self::events`].
    #[must_use]
    pub fn rowids(&self) -> Vec<u64> {
        let events = self.events().into_iter();
        events
            .filter_map(|event| event["new_row_id"].as_u64())
            .collect()
    }

    /// Checks that the last event is for `rowid`, as a condition to wait for.
    ///
    /// # Errors
    ///
    /// Describes the last event otherwise.
    pub fn has_reached(&self, rowid: u64) -> Result<(), String> {
        match self.rowids().last() {
            Some(&last) if last == rowid => Ok(()),
            last => Err(format!("the last rowid is {last:?}")),
        }
    }
}

async fn run(port: u16, tls: Option<Arc<ServerConfig>>, state: Arc<State>) {
    let mut mode = state.mode.clone();
    while mode.wait_for(|mode| *mode != Mode::Down).await.is_ok() {
        tokio::select! {
            () = listen(port, tls.clone(), &state) => {}
            _ = mode.wait_for(|mode| *mode == Mode::Down) => {}
        }
    }
}

/// Serves connections. Dropping the future closes them and the port.
async fn listen(port: u16, tls: Option<Arc<ServerConfig>>, state: &Arc<State>) {
    // A process that another test is starting can briefly hold the socket that probed the port.
    let listener = loop {
        match TcpListener::bind(("127.0.0.1", port)).await {
            Ok(listener) => break listener,
            Err(error) => eprintln!("cannot bind the receiver's port: {error}"),
        }
        tokio::time::sleep(Duration::from_millis(100)).await;
    };
    let mut connections = JoinSet::new();
    while let Ok((stream, _)) = listener.accept().await {
        let (tls, state) = (tls.clone(), Arc::clone(state));
        connections.spawn(async move {
            stream.set_nodelay(true).ok()?;
            match tls {
                Some(tls) => serve(TlsAcceptor::from(tls).accept(stream).await.ok()?, state).await,
                None => serve(stream, state).await,
            }
        });
    }
}

async fn serve(stream: impl AsyncRead + AsyncWrite + Unpin, state: Arc<State>) -> Option<()> {
    let service = service_fn(move |request| respond(request, Arc::clone(&state)));
    let connection = http1::Builder::new().serve_connection(TokioIo::new(stream), service);
    connection.await.ok()
}

async fn respond(
    request: Request<Incoming>,
    state: Arc<State>,
) -> hyper::Result<Response<Full<Bytes>>> {
    let (head, body) = request.into_parts();
    let body = body.collect().await?.to_bytes();
    let mut response = Response::new(Full::from("done"));
    let mode = *state.mode.borrow();
    if let Mode::Slow(delay) = mode {
        tokio::time::sleep(delay).await;
    }
    if matches!(mode, Mode::Failing | Mode::Down) {
        *response.status_mut() = StatusCode::INTERNAL_SERVER_ERROR;
    } else if matches!(mode, Mode::Limited(bytes_max) if body.len() > bytes_max) {
        *response.status_mut() = StatusCode::PAYLOAD_TOO_LARGE;
    } else {
        // Invalid JSON is recorded as null, which fails the test in `messages`.
        let body = serde_json::from_slice(&body).unwrap_or_default();
        state.accepted.lock().expect(POISONED).push((head, body));
    }
    Ok(response)
}

const POISONED: &str = "the receiver has panicked";
