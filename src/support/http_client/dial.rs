//! Opens connections for asynchronous clients.

use std::io;
use std::sync::Arc;

use base64::prelude::{BASE64_STANDARD, Engine as _};
use http::header::{HOST, PROXY_AUTHORIZATION};
use http::{HeaderMap, HeaderValue, Request, Uri};
use hyper::client::conn::http1;
use hyper_util::rt::TokioIo;
use rustls::ClientConfig;
use rustls::pki_types::ServerName;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio::task::JoinSet;
use tokio_rustls::TlsConnector;
use ureq::{Proxy, ProxyProtocol};
use wallaby_tls::ClientTls;

use crate::proxy;

/// A TCP stream, with or without TLS.
pub trait Socket: AsyncRead + AsyncWrite + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin> Socket for T {}

/// What a connection will carry.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Purpose {
    /// Ordinary requests of HTTP/1.1, which a proxy can forward unless they are encrypted.
    Requests,
    /// Anything else, which needs a tunnel through a proxy.
    Stream,
}

/// An open connection.
pub struct Dialed {
    /// The stream. For an https:// URL, the caller must [`secure`] it.
    pub socket: Box<dyn Socket>,
    /// If a proxy forwards the requests, the headers for it. Each request then has its whole URL.
    pub proxy_headers: Option<HeaderMap>,
}

/// Connects to the host of `url`, through the environment's proxy if there is one. `configure` sets
/// the options of the TCP socket.
///
/// # Errors
///
/// The proxy's variable is invalid, the connection fails, or the proxy rejects the tunnel.
pub async fn dial(
    url: &Uri,
    purpose: Purpose,
    configure: impl FnOnce(&TcpStream) -> io::Result<()>,
) -> io::Result<Dialed> {
    let uses_tls = url.scheme_str() == Some("https");
    let host = url.host().unwrap_or_default();
    let port = url.port_u16().unwrap_or(if uses_tls { 443 } else { 80 });
    let proxy = proxy::for_url(url)?;
    let peer = proxy.as_ref().map(|proxy| (proxy.host(), proxy.port()));
    let (peer, peer_port) = peer.unwrap_or((host, port));
    let peer = peer.trim_matches(['[', ']']);
    let stream = TcpStream::connect((peer, peer_port)).await?;
    stream.set_nodelay(true)?;
    configure(&stream)?;
    let mut socket: Box<dyn Socket> = Box::new(stream);
    let mut proxy_headers = None;
    if let Some(proxy) = &proxy {
        if proxy.protocol() == ProxyProtocol::Https {
            let config = tokio::task::spawn_blocking(|| ClientTls::default().config()).await?;
            socket = secure(socket, peer, config.map_err(io::Error::other)?.into()).await?;
        }
        if uses_tls || purpose == Purpose::Stream {
            socket = tunnel(socket, &format!("{host}:{port}"), headers_for(proxy)).await?;
        } else {
            proxy_headers = Some(headers_for(proxy));
        }
    }
    Ok(Dialed {
        socket,
        proxy_headers,
    })
}

/// Performs a TLS handshake with the server `name`.
///
/// # Errors
///
/// The name is invalid, or the handshake fails.
pub async fn secure(
    socket: Box<dyn Socket>,
    name: &str,
    config: Arc<ClientConfig>,
) -> io::Result<Box<dyn Socket>> {
    let name = ServerName::try_from(name.trim_matches(['[', ']']).to_owned());
    let connecting = TlsConnector::from(config).connect(name.map_err(io::Error::other)?, socket);
    Ok(Box::new(connecting.await?))
}

async fn tunnel(
    proxy: Box<dyn Socket>,
    target: &str,
    headers: HeaderMap,
) -> io::Result<Box<dyn Socket>> {
    let request = Request::connect(target).header(HOST, target);
    let mut request = request.body(String::new()).map_err(io::Error::other)?;
    request.headers_mut().extend(headers);
    let handshake = http1::handshake(TokioIo::new(proxy)).await;
    let (mut sender, connection) = handshake.map_err(io::Error::other)?;
    let mut driver = JoinSet::new();
    driver.spawn(connection.with_upgrades());
    let response = sender.send_request(request).await;
    let response = response.map_err(io::Error::other)?;
    let status = response.status();
    if !status.is_success() {
        let cause = format!("the proxy rejects a tunnel to {target} ({status}); see no_proxy");
        return Err(io::Error::other(cause));
    }
    let upgraded = hyper::upgrade::on(response).await;
    Ok(Box::new(TokioIo::new(upgraded.map_err(io::Error::other)?)))
}

fn headers_for(proxy: &Proxy) -> HeaderMap {
    let authorization = proxy.username().map(|name| {
        let plain = format!("{name}:{}", proxy.password().unwrap_or_default());
        let value = HeaderValue::try_from(format!("Basic {}", BASE64_STANDARD.encode(plain)));
        (PROXY_AUTHORIZATION, value.expect("Base64 is ASCII"))
    });
    HeaderMap::from_iter(authorization)
}
