//! Reloads certificate files while the node is running.
//!
//! The files are polled every second. New settings apply to new connections, and existing
//! connections whose peer is no longer trusted are closed immediately.

use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};
use std::time::Duration;

use super::endpoint::EndpointState;
use super::file_watcher::FileWatcher;
use super::pki::CertificateOptions;
use super::tls::Tls;

/// A background task that reloads certificates.
pub(super) struct CertificateReloader {
    pub(super) options: CertificateOptions,
    pub(super) file_watcher: FileWatcher,
}

impl CertificateReloader {
    /// Runs until the endpoint is closed or dropped.
    pub(super) async fn run(mut self, endpoint: Weak<EndpointState>) {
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
            let loaded = Tls::from_files(&self.options, endpoint.node);
            endpoint
                .has_reload_failed
                .store(loaded.is_err(), Ordering::Relaxed);
            match loaded {
                Ok(tls) => {
                    endpoint.set_tls(tls);
                    tracing::info!("reloaded the node certificate");
                }
                Err(error) => tracing::warn!(
                    %error,
                    "cannot reload the node certificate; keeping the previous one"
                ),
            }
        }
    }
}

const POLL_INTERVAL: Duration = Duration::from_secs(1);
