//! A cluster as its clients see it: several nodes, any of which answers for all.
//!
//! A call goes to the node that answered last. If that one is gone, or knows no leader, the others
//! are asked, for as long as an election may take. What was sent and not answered is sent again
//! only if that cannot do it twice.

use std::cell::RefCell;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::thread;
use std::time::{Duration, Instant};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use indicatif::ProgressBar;
use serde_json::Value;
use ureq::http::{Method, Response, StatusCode};
use ureq::{Agent, Body};

use crate::call::{self, Call, Content};
use crate::line::{Attempt, CONNECT_PATIENCE, Line};
use crate::{ClientError, address, tls};

/// How a cluster is reached: the same flags with every command.
#[derive(Clone, Debug, clap::Args)]
pub struct ClusterFlags {
    /// Nodes of the cluster, asked in this order until one answers: HOST:PORT, or a URL.
    #[arg(
        long,
        alias = "to",
        env = "WALLABY_HOST",
        hide_env_values = true,
        value_name = "LIST",
        value_delimiter = ',',
        default_value = "localhost:4001"
    )]
    pub host: Vec<String>,
    /// Who asks, where the cluster has users.
    #[arg(
        long,
        env = "WALLABY_USER",
        hide_env_values = true,
        value_name = "NAME:PASSWORD"
    )]
    pub user: Option<String>,
    /// File with the authorities, in PEM, that vouch for nodes behind https:// (default: those that
    /// the web trusts).
    #[arg(long, value_name = "FILE")]
    pub ca_cert: Option<PathBuf>,
}

/// A cluster, and which of its nodes answers.
pub struct Cluster {
    line: Line,
    /// Their URLs, without a slash at the end. The first is asked first.
    nodes: RefCell<Vec<String>>,
}

/// What a node answered.
pub(crate) struct Answer<T> {
    /// The URL of the node.
    pub(crate) node: String,
    /// What was read of it.
    pub(crate) content: T,
}

impl Cluster {
    /// The cluster behind these flags. Nobody is asked yet.
    ///
    /// # Errors
    /// An address or a file of certificates that cannot be used.
    pub fn new(flags: &ClusterFlags) -> Result<Self, ClientError> {
        let config = Agent::config_builder()
            .http_status_as_error(false)
            .timeout_connect(Some(CONNECT_PATIENCE))
            .tls_config(tls::config(flags.ca_cert.as_deref())?)
            .build();
        let mut nodes = Vec::new();
        let mut user = flags.user.clone();
        for host in &flags.host {
            let (url, named) = address::node(host)?;
            nodes.push(url);
            user = user.or(named);
        }
        let authorization = user.map(|user| format!("Basic {}", STANDARD.encode(user)));
        Ok(Self {
            line: Line::new(config, authorization),
            nodes: RefCell::new(nodes),
        })
    }

    /// What ends the call that is under way, once it is set.
    pub(crate) fn stop(&self) -> &Arc<AtomicBool> {
        self.line.stop()
    }

    /// The URL of the node that is asked first.
    #[must_use]
    pub fn node(&self) -> String {
        self.nodes.borrow()[0].clone()
    }

    /// Remembers the other members, to ask them when this node is gone. Whoever may not know them
    /// goes on without.
    ///
    /// # Errors
    /// There is nobody to go on with.
    pub(crate) fn learn_members(&self) -> Result<(), ClientError> {
        let members = match self.json("/nodes?ver=2&nonvoters&timeout=1s") {
            Err(ClientError::Refused(_)) => return Ok(()),
            members => members?,
        };
        // Who speaks through TLS shows his password to nobody without.
        let is_secret = self.node().starts_with("https:");
        let mut nodes = self.nodes.borrow_mut();
        let known = members["nodes"].as_array().into_iter().flatten();
        for url in known.filter_map(|member| member["api_addr"].as_str()) {
            let url = url.trim_end_matches('/');
            let is_known = nodes.iter().any(|node| node == url);
            if !is_known && (!is_secret || url.starts_with("https:")) {
                nodes.push(url.to_owned());
            }
        }
        Ok(())
    }

    /// Reads something that is JSON.
    ///
    /// # Errors
    /// As all calls; see [`ClientError`].
    pub fn json(&self, path: &str) -> Result<Value, ClientError> {
        let call = Call::new(Method::GET, path, Content::Nothing)?;
        parsed(self.ask(&call, call::text)?).map(|answer| answer.content)
    }

    /// Has a node do something about the cluster.
    ///
    /// # Errors
    /// As all calls.
    pub(crate) fn order(
        &self,
        method: Method,
        path: &str,
        what: &Value,
    ) -> Result<(), ClientError> {
        let call = Call::new(method, path, Content::Json(what.to_string().into()))?;
        self.ask(&call, call::text).map(drop)
    }

    /// Runs statements, in rqlite's JSON, as one request. It is done once, however often it has to
    /// be sent; one with a VACUUM, for which nodes cannot promise that, is sent once.
    ///
    /// # Errors
    /// As all calls; a statement that fails says so in its result.
    pub(crate) fn request(&self, query: &str, statements: &Value) -> Result<Value, ClientError> {
        let body = statements.to_string();
        let has_vacuum = body.to_ascii_lowercase().contains("vacuum");
        let path = format!("/db/request?{query}");
        let call = Call::new(Method::POST, &path, Content::Json(body.into()))?;
        let call = if has_vacuum { call } else { call.once() };
        parsed(self.ask(&call, call::text)?).map(|answer| answer.content)
    }

    /// Sends a file to be loaded, once.
    ///
    /// # Errors
    /// As all calls.
    pub(crate) fn send(
        &self,
        path: &str,
        file: &Path,
        bar: &ProgressBar,
    ) -> Result<Answer<Value>, ClientError> {
        let content = Content::File(file.to_owned(), bar.clone());
        let call = Call::new(Method::POST, path, content)?.once();
        parsed(self.ask(&call, call::text)?)
    }

    /// Receives something that may be large. It begins anew at another node if one is lost
    /// meanwhile, so `read` may be called several times.
    ///
    /// # Errors
    /// As all calls.
    pub(crate) fn receive<T, R>(&self, path: &str, read: R) -> Result<Answer<T>, ClientError>
    where
        T: Send + 'static,
        R: Fn(Response<Body>) -> Result<T, ureq::Error> + Clone + Send + 'static,
    {
        self.ask(&Call::new(Method::GET, path, Content::Nothing)?, read)
    }

    fn ask<T, R>(&self, call: &Call, read: R) -> Result<Answer<T>, ClientError>
    where
        T: Send + 'static,
        R: Fn(Response<Body>) -> Result<T, ureq::Error> + Clone + Send + 'static,
    {
        let begun = Instant::now();
        // Why it may have been done although nobody has said so.
        let mut doubt = None;
        loop {
            let (mut failures, mut refused, mut is_lost) = (Vec::new(), None, false);
            let count = self.nodes.borrow().len();
            for _ in 0..count {
                let node = self.node();
                let attempt = self.line.attempt(&node, call, read.clone());
                if !matches!(attempt, Ok(Attempt::Answered(_))) {
                    // Also after Ctrl-C: the user has waited for this node in vain.
                    self.nodes.borrow_mut().rotate_left(1);
                }
                let why = match attempt? {
                    Attempt::Answered(content) => return Ok(Answer { node, content }),
                    Attempt::Refused(status, said) => {
                        let refusal = refusal(&node, status, &said);
                        if status != StatusCode::SERVICE_UNAVAILABLE {
                            return Err(refusal);
                        }
                        // Nothing was done. An election may be going on.
                        refused = Some(refusal);
                        said
                    }
                    Attempt::Unsent(why) => why,
                    Attempt::Lost(why) => {
                        is_lost = true;
                        if call.may_change() {
                            let (url, why) = (node.clone(), why.clone());
                            doubt = doubt.or(Some(ClientError::Unknown { url, why }));
                        }
                        if !call.is_repeatable() {
                            break;
                        }
                        why
                    }
                };
                failures.push(format!("{node}: {why}"));
            }
            let is_hopeless = refused.is_none() && !is_lost;
            let is_once = is_lost && !call.is_repeatable();
            if is_hopeless || is_once || begun.elapsed() > ELECTION_PATIENCE {
                let nobody = || ClientError::Unreachable(failures);
                return Err(doubt.or(refused).unwrap_or_else(nobody));
            }
            thread::sleep(PAUSE);
        }
    }
}

/// The JSON of an answer.
fn parsed(answer: Answer<String>) -> Result<Answer<Value>, ClientError> {
    let node = answer.node;
    match serde_json::from_str(&answer.content) {
        Ok(content) => Ok(Answer { node, content }),
        Err(_) => Err(ClientError::Refused(format!(
            "{node} does not answer as Wallaby does"
        ))),
    }
}

fn refusal(node: &str, status: StatusCode, said: &str) -> ClientError {
    ClientError::Refused(match said {
        _ if status == StatusCode::UNAUTHORIZED => format!(
            "{node} serves its users only, and those who may do this; say who you are: -user \
             NAME:PASSWORD, WALLABY_USER, or -host http://USER:PASSWORD@HOST:PORT"
        ),
        // The error page of a proxy.
        _ if said.starts_with('<') && status == StatusCode::PAYLOAD_TOO_LARGE => format!(
            "the proxy at {node} responded with {status}; raise its limit (client_max_body_size \
             in nginx), or connect to a node directly"
        ),
        _ if said.starts_with('<') => format!(
            "the proxy at {node} responded with {status}; check that the node behind it is running"
        ),
        "" => format!("{node} answers {status}"),
        said => said.to_owned(),
    })
}

/// Longer than an election takes.
const ELECTION_PATIENCE: Duration = Duration::from_secs(10);
const PAUSE: Duration = Duration::from_millis(200);
