//! The gRPC client that sends metrics and spans to an OpenTelemetry collector.

use std::error::Error;
use std::sync::Arc;
use std::time::Duration;

use http::Uri;
use hyper_util::rt::TokioIo;
use opentelemetry_proto::tonic::collector::metrics::v1::{
    ExportMetricsServiceRequest, metrics_service_client::MetricsServiceClient,
};
use opentelemetry_proto::tonic::collector::trace::v1::ExportTraceServiceRequest;
use opentelemetry_proto::tonic::collector::trace::v1::trace_service_client::TraceServiceClient;
use opentelemetry_proto::tonic::common::v1::InstrumentationScope;
use opentelemetry_proto::tonic::metrics::v1::{Metric, ResourceMetrics, ScopeMetrics};
use opentelemetry_proto::tonic::resource::v1::Resource;
use opentelemetry_proto::tonic::trace::v1::{ResourceSpans, ScopeSpans, Span};
use tonic::metadata::MetadataMap;
use tonic::transport::{Channel, Endpoint};
use tonic::{Code, Extensions, Request, Status};
use wallaby_http_client::{Purpose, Socket, dial, secure};
use wallaby_tls::ClientTls;

use super::environment;
use super::values::attribute;
use crate::server::tls::H2;
use crate::telemetry::otlp::OtlpOptions;

const NAME: &str = "wallaby";
const VERSION: &str = env!("CARGO_PKG_VERSION");
/// Applies to connecting, and to each request.
const TIMEOUT: Duration = Duration::from_secs(10);
/// The status codes after which the OTLP specification ("Failures") allows a retry.
const RETRYABLE: [Code; 7] = [
    Code::Cancelled,
    Code::DeadlineExceeded,
    Code::ResourceExhausted,
    Code::Aborted,
    Code::OutOfRange,
    Code::Unavailable,
    Code::DataLoss,
];

/// Why the collector did not accept an export.
#[derive(Debug, thiserror::Error)]
pub(super) enum ExportError {
    #[error("cannot connect: {}", root_cause(.0))]
    Connect(#[from] tonic::transport::Error),
    #[error("gRPC status {:?}: {}", .0.code(), .0.message())]
    Status(#[from] Status),
    #[error("{rejected} items rejected: {message}")]
    Partial { rejected: i64, message: String },
}

impl ExportError {
    /// Whether the same export may succeed later.
    pub(super) fn is_transient(&self) -> bool {
        match self {
            Self::Connect(_) => true,
            // A status with a source comes from a broken connection, not from the collector.
            Self::Status(status) => RETRYABLE.contains(&status.code()) || status.source().is_some(),
            Self::Partial { .. } => false,
        }
    }
}

pub(super) struct Collector {
    options: OtlpOptions,
    headers: MetadataMap,
    resource: Resource,
    scope: InstrumentationScope,
    /// Dropped after a failed request, because the connection may be dead without being closed.
    channel: Option<Channel>,
}

impl Collector {
    pub(super) fn new(options: OtlpOptions, node: &str) -> Self {
        let attributes = environment::resource(&[
            ("service.name", NAME),
            ("service.version", VERSION),
            ("service.instance.id", node),
        ]);
        let attributes = attributes.iter().map(|(key, value)| attribute(key, value));
        Self {
            options,
            headers: MetadataMap::from_headers(environment::headers()),
            resource: Resource {
                attributes: attributes.collect(),
                ..Resource::default()
            },
            scope: InstrumentationScope {
                name: NAME.to_owned(),
                version: VERSION.to_owned(),
                ..InstrumentationScope::default()
            },
            channel: None,
        }
    }

    pub(super) async fn export_spans(&mut self, spans: Vec<Span>) -> Result<(), ExportError> {
        let resource_spans = vec![ResourceSpans {
            resource: Some(self.resource.clone()),
            scope_spans: vec![ScopeSpans {
                scope: Some(self.scope.clone()),
                spans,
                ..ScopeSpans::default()
            }],
            ..ResourceSpans::default()
        }];
        let channel = self.take_channel().await?;
        let mut client = TraceServiceClient::new(channel.clone());
        let request = ExportTraceServiceRequest { resource_spans };
        let response = with_timeout(client.export(self.with_headers(request))).await?;
        self.channel = Some(channel);
        let partial = response.into_inner().partial_success.unwrap_or_default();
        check_complete(partial.rejected_spans, partial.error_message)
    }

    pub(super) async fn export_metrics(&mut self, metrics: Vec<Metric>) -> Result<(), ExportError> {
        let resource_metrics = vec![ResourceMetrics {
            resource: Some(self.resource.clone()),
            scope_metrics: vec![ScopeMetrics {
                scope: Some(self.scope.clone()),
                metrics,
                ..ScopeMetrics::default()
            }],
            ..ResourceMetrics::default()
        }];
        let channel = self.take_channel().await?;
        let mut client = MetricsServiceClient::new(channel.clone());
        let request = ExportMetricsServiceRequest { resource_metrics };
        let response = with_timeout(client.export(self.with_headers(request))).await?;
        self.channel = Some(channel);
        let partial = response.into_inner().partial_success.unwrap_or_default();
        check_complete(partial.rejected_data_points, partial.error_message)
    }

    fn with_headers<T>(&self, message: T) -> Request<T> {
        Request::from_parts(self.headers.clone(), Extensions::default(), message)
    }

    async fn take_channel(&mut self) -> Result<Channel, tonic::transport::Error> {
        if let Some(channel) = self.channel.take() {
            return Ok(channel);
        }
        let options = self.options.clone();
        let scheme = if options.tls.is_some() {
            "https"
        } else {
            "http"
        };
        Endpoint::from_shared(format!("{scheme}://{}", options.endpoint))?
            .user_agent(format!("{NAME}/{VERSION}"))?
            .connect_timeout(TIMEOUT)
            .connect_with_connector(tower::service_fn(move |url| {
                connect(url, options.tls.clone())
            }))
            .await
    }
}

/// Bounds the whole request. `Endpoint::timeout` ends with the response headers, so it would let a
/// collector that stalls before the trailers block the exporter forever.
async fn with_timeout<T>(request: impl Future<Output = Result<T, Status>>) -> Result<T, Status> {
    let result = tokio::time::timeout(TIMEOUT, request).await;
    result.unwrap_or_else(|_| Err(Status::deadline_exceeded("the request timed out")))
}

fn check_complete(rejected: i64, message: String) -> Result<(), ExportError> {
    if rejected == 0 && message.is_empty() {
        return Ok(());
    }
    Err(ExportError::Partial { rejected, message })
}

/// Opens a connection. tonic's own TLS would not reload renewed certificates.
async fn connect(
    url: Uri,
    tls: Option<ClientTls>,
) -> Result<TokioIo<Box<dyn Socket>>, tower::BoxError> {
    let socket = dial(&url, Purpose::Stream, |_| Ok(())).await?.socket;
    let Some(tls) = tls else {
        return Ok(TokioIo::new(socket));
    };
    let mut config = wallaby_runtime::tasks::blocking::blocking(move || tls.config()).await?;
    config.alpn_protocols = vec![H2.to_vec()];
    let host = url.host().unwrap_or_default();
    Ok(TokioIo::new(secure(socket, host, Arc::new(config)).await?))
}

/// tonic's own message is only "transport error".
fn root_cause(error: &dyn Error) -> String {
    error.source().map_or_else(|| error.to_string(), root_cause)
}
