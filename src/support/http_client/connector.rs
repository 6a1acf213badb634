//! Connects ureq with the TLS settings that the asynchronous clients use too.
//!
//! ureq's own TLS accepts a list of CAs but no verifier, so it cannot trust a node's self-signed
//! certificate.

use std::io::{self, Read as _, Write as _};
use std::sync::{Arc, OnceLock};

use rustls::pki_types::ServerName;
use rustls::{ClientConfig, ClientConnection, StreamOwned};
use ureq::Agent;
use ureq::config::Config;
use ureq::http::Uri;
use ureq::unversioned::resolver::{DefaultResolver, ResolvedSocketAddrs, Resolver};
use ureq::unversioned::transport::{
    Buffers, ConnectProxyConnector, ConnectionDetails, Connector, Either, LazyBuffers, NextTimeout,
    TcpConnector, Transport, TransportAdapter,
};

use wallaby_tls::{ClientTls, ClientTlsError};

/// The server has responded to a TLS handshake with something else.
#[derive(Debug, thiserror::Error)]
#[error("the server does not use TLS; use an http:// URL")]
pub struct NotTls;

/// The certificates that a client trusts. Clones share them.
#[derive(Clone, Debug)]
pub(crate) struct Tls {
    settings: ClientTls,
    config: Arc<OnceLock<Arc<ClientConfig>>>,
}

impl Tls {
    pub(crate) fn new(settings: ClientTls) -> Result<Self, ClientTlsError> {
        let tls = Self {
            settings,
            config: Arc::default(),
        };
        // The system's trust store is slow to read, so it waits for the first https:// URL.
        if tls.settings.ca_file.is_some() || tls.settings.identity.is_some() {
            tls.config()?;
        }
        Ok(tls)
    }

    /// A new pool of connections.
    pub(crate) fn agent(&self, config: Config) -> Agent {
        let connector = ConnectProxyConnector::default()
            .chain(TcpConnector::default())
            .chain(self.clone());
        Agent::with_parts(config, connector, HostResolver)
    }

    fn config(&self) -> Result<Arc<ClientConfig>, ClientTlsError> {
        if let Some(config) = self.config.get() {
            return Ok(Arc::clone(config));
        }
        let config = Arc::new(self.settings.config()?);
        Ok(Arc::clone(self.config.get_or_init(|| config)))
    }
}

impl<In: Transport> Connector<In> for Tls {
    type Out = Either<In, Box<dyn Transport>>;

    fn connect(
        &self,
        details: &ConnectionDetails<'_>,
        chained: Option<In>,
    ) -> Result<Option<Self::Out>, ureq::Error> {
        let transport = match chained {
            Some(transport) if details.needs_tls() && !transport.is_tls() => transport,
            other => return Ok(other.map(Either::A)),
        };
        let host = details.uri.host().unwrap_or_default();
        let name = ServerName::try_from(host.trim_matches(['[', ']']).to_owned());
        let name = name.map_err(|_| ureq::Error::Tls("invalid host name"))?;
        let mut connection = ClientConnection::new(self.config().map_err(io::Error::other)?, name)?;
        let mut socket = TransportAdapter::new(transport, Arc::clone(&details.current_time));
        socket.set_timeout(details.timeout);
        connection
            .complete_io(&mut socket)
            .map_err(handshake_error)?;
        let config = details.config;
        Ok(Some(Either::B(Box::new(TlsTransport {
            buffers: LazyBuffers::new(config.input_buffer_size(), config.output_buffer_size()),
            stream: StreamOwned::new(connection, socket),
        }))))
    }
}

/// Marks a peer that responds without TLS. Only the handshake may, because a request follows it.
fn handshake_error(error: io::Error) -> ureq::Error {
    match error.get_ref().and_then(|inner| inner.downcast_ref()) {
        Some(rustls::Error::InvalidMessage(rustls::InvalidMessage::InvalidContentType)) => {
            ureq::Error::Other(Box::new(NotTls))
        }
        _ => error.into(),
    }
}

/// ureq's resolver, whose failure would look like that of a request that has been sent.
#[derive(Debug)]
struct HostResolver;

impl Resolver for HostResolver {
    fn resolve(
        &self,
        uri: &Uri,
        config: &Config,
        timeout: NextTimeout,
    ) -> Result<ResolvedSocketAddrs, ureq::Error> {
        // As in curl, such a name needs no DNS (RFC 6761 section 6.3).
        let is_local = uri.host().is_some_and(|host| host.ends_with(".localhost"));
        let local = uri.port().filter(|_| is_local);
        let local = local.and_then(|port| format!("http://localhost:{port}").parse().ok());
        let uri = local.as_ref().unwrap_or(uri);
        match DefaultResolver::default().resolve(uri, config, timeout) {
            Err(ureq::Error::Io(_)) => Err(ureq::Error::HostNotFound),
            resolved => resolved,
        }
    }
}

struct TlsTransport<T: Transport> {
    buffers: LazyBuffers,
    stream: StreamOwned<ClientConnection, TransportAdapter<T>>,
}

impl<T: Transport> Transport for TlsTransport<T> {
    fn buffers(&mut self) -> &mut dyn Buffers {
        &mut self.buffers
    }

    fn transmit_output(&mut self, amount: usize, timeout: NextTimeout) -> Result<(), ureq::Error> {
        self.stream.sock.set_timeout(timeout);
        Ok(self.stream.write_all(&self.buffers.output()[..amount])?)
    }

    fn await_input(&mut self, timeout: NextTimeout) -> Result<bool, ureq::Error> {
        self.stream.sock.set_timeout(timeout);
        let amount = self.stream.read(self.buffers.input_append_buf())?;
        self.buffers.input_appended(amount);
        Ok(amount > 0)
    }

    fn is_open(&mut self) -> bool {
        self.stream.sock.get_mut().is_open()
    }

    fn is_tls(&self) -> bool {
        true
    }
}

impl<T: Transport> std::fmt::Debug for TlsTransport<T> {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.stream.sock.get_ref().fmt(formatter)
    }
}
