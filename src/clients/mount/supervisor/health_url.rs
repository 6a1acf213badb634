//! Polls the health URL of the command.

use std::time::{Duration, Instant};

use http::Uri;
use http_body_util::BodyExt as _;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};
use tokio_rustls::TlsConnector;

use crate::config::BoxError;
use crate::error::MountError;
use crate::leader::connection::get;

#[derive(Clone)]
pub(crate) struct HealthUrl {
    url: Uri,
    tls: TlsConnector,
}

/// What the URL has said during one run of the command.
#[derive(Clone)]
pub(crate) struct UrlHealth {
    pub(crate) succeeded_at: Option<Instant>,
    /// Why the last request has failed.
    pub(crate) error: Option<String>,
}

impl HealthUrl {
    pub(crate) fn parse(text: &str, tls: TlsConnector) -> Result<Self, MountError> {
        let is_usable = |url: &Uri| {
            matches!(url.scheme_str(), Some("http" | "https"))
                && url
                    .authority()
                    .is_some_and(|authority| !authority.as_str().contains('@'))
        };
        let url = text.parse().ok().filter(is_usable);
        Ok(Self {
            url: url.ok_or_else(|| MountError::HealthUrl(text.to_owned()))?,
            tls,
        })
    }

    /// Polls the URL until the receiver is dropped.
    pub(crate) fn watch(self) -> watch::Receiver<UrlHealth> {
        let error = Some("no response yet".to_owned());
        let (sender, receiver) = watch::channel(UrlHealth {
            succeeded_at: None,
            error,
        });
        tokio::spawn(async move {
            while !sender.is_closed() {
                let result = timeout(REQUEST_TIMEOUT, self.get()).await;
                let late = |_| Err(format!("no response within {REQUEST_TIMEOUT:?}").into());
                let error = result
                    .unwrap_or_else(late)
                    .err()
                    .map(|error| error.to_string());
                sender.send_modify(|health| {
                    if error.is_none() {
                        health.succeeded_at = Some(Instant::now());
                    }
                    health.error = error;
                });
                sleep(INTERVAL).await;
            }
        });
        receiver
    }

    async fn get(&self) -> Result<(), BoxError> {
        let (mut response, _driver) = get(&self.url, &self.tls).await?;
        // Many servers log an error if the client leaves early.
        let drained = async { while let Some(Ok(_)) = response.frame().await {} };
        let _ = timeout(INTERVAL, drained).await;
        match response.status() {
            status if status.as_u16() < 400 => Ok(()),
            status => Err(format!("status {status}").into()),
        }
    }
}

const INTERVAL: Duration = Duration::from_secs(1);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
