//! The exporter's interface in a build without the feature `otlp`. No tracer can exist there.

use std::sync::Arc;
use std::time::Duration;

use http::{Request, StatusCode};

use crate::server::body::Body;
use crate::server::options::HttpOptions;
use crate::server::state::Server;

pub(crate) struct Exporter;

#[derive(Debug)]
pub(crate) enum RequestTracer {}

#[derive(Debug)]
pub(crate) enum TracedRequest {}

impl Exporter {
    pub(crate) fn start(_: &Arc<Server>) -> Self {
        Self
    }

    pub(crate) async fn finish(self) {}
}

impl RequestTracer {
    pub(crate) fn of(_: &HttpOptions) -> Option<Self> {
        None
    }

    pub(crate) fn begin(&self, _: &Request<Body>) -> Option<Arc<TracedRequest>> {
        match *self {}
    }

    pub(crate) fn finish(&self, _: &TracedRequest, _: StatusCode, _: Duration) {
        match *self {}
    }
}

impl TracedRequest {
    pub(crate) fn wrote(&self, _: wallaby_transport::GroupId, _: &[u64]) {
        match *self {}
    }

    pub(crate) fn failed(&self, _: &'static str) {
        match *self {}
    }
}
