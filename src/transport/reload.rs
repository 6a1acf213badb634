//! Reloads certificate files while the node is running.
//!
//! The files are polled every second. New settings apply to new connections, and existing
//! connections whose peer is no longer trusted are closed immediately.

use std::sync::{Arc, Weak};
use std::time::{Duration, SystemTime};

use super::endpoint::EndpointState;
use super::file_watcher::FileWatcher;
use super::pki::CertificateOptions;
use super::tls::Tls;

/// A background task that reloads certificates and warns about expiry.
pub(super) struct CertificateReloader {
    pub(super) options: CertificateOptions,
    pub(super) file_watcher: FileWatcher,
    /// The expiry time of the certificate in use.
    pub(super) expires_at: SystemTime,
    /// The most severe expiry state logged for this certificate.
    pub(super) reported: Expiry,
}

/// How close a certificate is to expiry, in order of severity.
#[derive(Clone, Copy, Debug, Default, Eq, Ord, PartialEq, PartialOrd)]
pub(super) enum Expiry {
    #[default]
    Distant,
    Soon,
    Expired,
}

impl CertificateReloader {
    /// Runs until the endpoint is closed or dropped.
    pub(super) async fn run(mut self, endpoint: Weak<EndpointState>) {
        self.report_expiry(SystemTime::now());
        loop {
            tokio::time::sleep(POLL_INTERVAL).await;
            let Some(endpoint) = endpoint.upgrade() else {
                return;
            };
            if endpoint.socket().is_none() {
                return;
            }
            let polled = tokio::task::spawn_blocking(move || {
                self.reload_if_changed(&endpoint);
                self
            });
            let Ok(polled) = polled.await else { return };
            self = polled;
        }
    }

    /// Keeps the old settings on error. Certificate and key often mismatch briefly while the two
    /// files are being replaced.
    fn reload_if_changed(&mut self, endpoint: &Arc<EndpointState>) {
        if self.file_watcher.have_changed() {
            match Tls::from_files(&self.options, endpoint.node) {
                Ok((tls, expires_at)) => {
                    endpoint.set_tls(tls);
                    self.expires_at = expires_at;
                    self.reported = Expiry::Distant;
                    tracing::info!("reloaded the node certificate");
                }
                Err(error) => tracing::warn!(
                    %error,
                    "cannot reload the node certificate; keeping the previous one"
                ),
            }
        }
        self.report_expiry(SystemTime::now());
    }

    /// Logs once when expiry is near and once when the certificate has expired.
    fn report_expiry(&mut self, now: SystemTime) {
        let expiry = expiry(self.expires_at, now);
        if expiry <= self.reported {
            return;
        }
        self.reported = expiry;
        let file = self.options.certificate.display();
        if expiry == Expiry::Expired {
            tracing::error!(%file, "this node's certificate has expired; peers will reject it");
        } else {
            tracing::warn!(%file, "this node's certificate expires within a week; replace it");
        }
    }
}

fn expiry(expires_at: SystemTime, now: SystemTime) -> Expiry {
    match expires_at.duration_since(now) {
        Err(_) => Expiry::Expired,
        Ok(left) if left < EXPIRY_WARNING => Expiry::Soon,
        Ok(_) => Expiry::Distant,
    }
}

const POLL_INTERVAL: Duration = Duration::from_secs(1);
const EXPIRY_WARNING: Duration = Duration::from_secs(7 * 24 * 60 * 60);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn expiry_is_reported_in_advance() {
        let now = SystemTime::now();
        assert_eq!(expiry(now + 2 * EXPIRY_WARNING, now), Expiry::Distant);
        assert_eq!(expiry(now + EXPIRY_WARNING / 2, now), Expiry::Soon);
        assert_eq!(expiry(now - EXPIRY_WARNING, now), Expiry::Expired);
    }
}
