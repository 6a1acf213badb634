//! OpenTelemetry's standard environment variables. As its specification requires, an empty variable
//! counts as unset, and a malformed one is reported and ignored as a whole.

use std::collections::BTreeMap;
use std::env;

use http::{HeaderMap, HeaderName, HeaderValue};
use percent_encoding::percent_decode_str;

const ATTRIBUTES: &str = "OTEL_RESOURCE_ATTRIBUTES";
const HEADERS: &str = "OTEL_EXPORTER_OTLP_HEADERS";
const SERVICE_NAME: &str = "OTEL_SERVICE_NAME";
/// The last one is read together with the flags.
const SUPPORTED: [&str; 4] = [ATTRIBUTES, HEADERS, SERVICE_NAME, "OTEL_SDK_DISABLED"];

/// The attributes of the resource. Each source overrides the ones before it.
pub(super) fn resource(defaults: &[(&str, &str)]) -> BTreeMap<String, String> {
    let defaults = defaults
        .iter()
        .map(|&(key, value)| (key.into(), value.into()));
    let attributes = pairs(ATTRIBUTES, |key, value| Some((key, value)));
    let name = env::var(SERVICE_NAME).ok().filter(|name| !name.is_empty());
    let name = name.map(|name| ("service.name".to_owned(), name));
    defaults.chain(attributes).chain(name).collect()
}

/// The headers of every export, such as the API key of a hosted collector.
pub(super) fn headers() -> HeaderMap {
    HeaderMap::from_iter(pairs(HEADERS, |name, value| {
        let name = HeaderName::try_from(name).ok()?;
        Some((name, HeaderValue::try_from(value).ok()?))
    }))
}

pub(super) fn warn_of_unsupported() {
    for (name, value) in env::vars_os() {
        let name = name.to_string_lossy();
        if name.starts_with("OTEL_") && !value.is_empty() && !SUPPORTED.contains(&&*name) {
            tracing::warn!("{name} is not supported and is ignored; see `wallaby help monitoring`");
        }
    }
}

/// Parses a variable of the form `key=value,key=value`.
fn pairs<T>(name: &str, convert: impl Fn(String, String) -> Option<T>) -> Vec<T> {
    let list = env::var(name).unwrap_or_default();
    let pairs = list
        .split(',')
        .map(str::trim)
        .filter(|pair| !pair.is_empty());
    let pairs = pairs.map(|pair| {
        let (key, value) = pair.split_once('=').filter(|(key, _)| !key.is_empty())?;
        convert(decode(key)?, decode(value)?)
    });
    pairs.collect::<Option<_>>().unwrap_or_else(|| {
        // The value may be a secret.
        tracing::warn!("{name} is malformed and is ignored; use percent-encoded KEY=VALUE,...");
        Vec::new()
    })
}

fn decode(text: &str) -> Option<String> {
    let is_escape = |rest: &str| rest.bytes().take(2).filter(u8::is_ascii_hexdigit).count() == 2;
    let is_valid = text.split('%').skip(1).all(is_escape);
    let decoded = percent_decode_str(text.trim()).decode_utf8().ok()?;
    is_valid.then(|| decoded.into_owned())
}
