//! The blocking HTTP client.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use http::{Request, Response};
use parking_lot::Mutex;
use ureq::{Agent, AsSendBody, Body, Proxy};
use wallaby_tls::{ClientTls, ClientTlsError};

use crate::connector::Tls;
use crate::proxy;

/// How a [`Client`] sends its requests. By default it waits without a limit.
#[derive(Clone, Copy, Debug, Default)]
pub struct Options {
    /// The limit on opening a connection.
    pub connect_timeout: Option<Duration>,
    /// The limit on each wait for more of a response.
    pub read_timeout: Option<Duration>,
    /// The limit on each wait for sending more of a request.
    pub write_timeout: Option<Duration>,
    /// The limit on a whole request with its response.
    pub total_timeout: Option<Duration>,
    /// Whether redirects are followed.
    pub follows_redirects: bool,
    /// Whether the environment's proxies are ignored.
    pub is_direct: bool,
}

/// A pool of connections. Clones share it. An error status is a response like any other.
#[derive(Clone, Debug)]
pub struct Client {
    options: Options,
    tls: Tls,
    /// An agent of ureq has only one proxy.
    agents: Arc<Mutex<HashMap<Option<Proxy>, Agent>>>,
}

impl Client {
    /// Creates a client, and reads the files that `tls` names.
    ///
    /// # Errors
    ///
    /// One of the files is unusable.
    pub fn new(tls: ClientTls, options: Options) -> Result<Self, ClientTlsError> {
        Ok(Self {
            options,
            tls: Tls::new(tls)?,
            agents: Arc::default(),
        })
    }

    /// The options of this client.
    #[must_use]
    pub const fn options(&self) -> Options {
        self.options
    }

    /// A new pool that trusts the same servers.
    #[must_use]
    pub fn with_options(&self, options: Options) -> Self {
        Self {
            options,
            tls: self.tls.clone(),
            agents: Arc::default(),
        }
    }

    /// Sends a request, and blocks until the head of its response has arrived.
    ///
    /// # Errors
    ///
    /// The proxy's variable is invalid, or the connection has failed.
    pub fn run(&self, request: Request<impl AsSendBody>) -> Result<Response<Body>, ureq::Error> {
        let proxy = if self.options.is_direct {
            None
        } else {
            let chosen = proxy::for_url(request.uri());
            chosen.map_err(|error| ureq::Error::ConnectProxyFailed(error.to_string()))?
        };
        let mut agents = self.agents.lock();
        let agent = agents.entry(proxy);
        let agent = agent.or_insert_with_key(|proxy| self.agent(proxy.clone()));
        let agent = agent.clone();
        drop(agents);
        agent.run(request)
    }

    /// Closes all connections, which also unblocks the threads that wait on them.
    pub fn close_all(&self) {
        let agents = std::mem::take(&mut *self.agents.lock());
        agents.into_values().for_each(Agent::shutdown);
    }

    fn agent(&self, proxy: Option<Proxy>) -> Agent {
        let options = self.options;
        let config = Agent::config_builder()
            .proxy(proxy)
            .http_status_as_error(false)
            .max_redirects(if options.follows_redirects { 10 } else { 0 })
            .timeout_connect(options.connect_timeout)
            .timeout_per_read(options.read_timeout)
            .timeout_per_write(options.write_timeout)
            .timeout_global(options.total_timeout);
        self.tls.agent(config.build())
    }
}
