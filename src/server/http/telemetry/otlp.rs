//! Exports traces and metrics to an OpenTelemetry collector, with OTLP over gRPC.
//!
//! A background task does the export, so requests never wait for the collector. Without the cargo
//! feature `otlp`, configuring a collector is an error.

#[cfg(not(feature = "otlp"))]
mod disabled;
#[cfg(feature = "otlp")]
mod export;
mod options;

#[cfg(not(feature = "otlp"))]
pub(crate) use disabled::{Exporter, RequestTracer, TracedRequest};
#[cfg(feature = "otlp")]
pub(crate) use export::{Exporter, RequestTracer, TracedRequest};
pub use options::OtlpOptions;
