//! Parses the `traceparent` and `tracestate` headers (W3C Trace Context, section 3).

use http::HeaderMap;

/// The client's span, which becomes the parent of the request's span.
#[derive(Clone, Debug, Eq, PartialEq)]
pub(super) struct Parent {
    pub(super) trace: u128,
    pub(super) span: u64,
    /// Whether the client records this trace.
    pub(super) is_sampled: bool,
    /// Vendor-specific data, passed on unchanged.
    pub(super) state: String,
}

impl Parent {
    /// Returns `None` if the header is missing, repeated or malformed.
    pub(super) fn of(headers: &HeaderMap) -> Option<Self> {
        let mut named = headers.get_all("traceparent").into_iter();
        let (Some(parent), None) = (named.next(), named.next()) else {
            return None;
        };
        let (trace, span, is_sampled) = parse(parent.to_str().ok()?)?;
        let states = headers.get_all("tracestate").into_iter();
        let states: Vec<&str> = states.filter_map(|state| state.to_str().ok()).collect();
        let state = Some(states.join(",")).filter(|state| state.len() <= STATE_BYTES_MAX);
        Some(Self {
            trace,
            span,
            is_sampled,
            state: state.unwrap_or_default(),
        })
    }
}

/// Parses `00-<trace id>-<span id>-<flags>`. Later versions may append fields.
fn parse(text: &str) -> Option<(u128, u64, bool)> {
    let mut fields = text.split('-');
    let version = hex(fields.next()?, 2)?;
    let trace = hex(fields.next()?, 32).filter(|id| *id != 0)?;
    let span = hex(fields.next()?, 16).filter(|id| *id != 0)?;
    let flags = hex(fields.next()?, 2)?;
    let is_known = match version {
        0 => fields.next().is_none(),
        255 => false,
        _ => true,
    };
    is_known.then_some((trace, u64::try_from(span).ok()?, flags & SAMPLED != 0))
}

fn hex(text: &str, digits: usize) -> Option<u128> {
    let is_digit = |byte: u8| matches!(byte, b'0'..=b'9' | b'a'..=b'f');
    let is_well_formed = text.len() == digits && text.bytes().all(is_digit);
    u128::from_str_radix(text, 16)
        .ok()
        .filter(|_| is_well_formed)
}

const SAMPLED: u128 = 1;
/// A longer `tracestate` is dropped, because truncating it could split an entry.
const STATE_BYTES_MAX: usize = 512;

#[cfg(test)]
mod tests {
    use super::*;

    const TRACE: &str = "0af7651916cd43dd8448eb211c80319c";

    fn parent(headers: &[(&'static str, &str)]) -> Option<Parent> {
        let mut map = HeaderMap::new();
        for (name, value) in headers {
            map.append(*name, value.parse().unwrap());
        }
        Parent::of(&map)
    }

    #[test]
    fn malformed_traceparent_is_ignored() {
        let sampled = format!("00-{TRACE}-b7ad6b7169203331-01");
        let expected = Parent {
            trace: 0x0af7_6519_16cd_43dd_8448_eb21_1c80_319c,
            span: 0xb7ad_6b71_6920_3331,
            is_sampled: true,
            state: "a=1,b=2".to_owned(),
        };
        let state = [("tracestate", "a=1"), ("tracestate", "b=2")];
        let whole = [&[("traceparent", sampled.as_str())], &state[..]].concat();
        assert_eq!(parent(&whole), Some(expected));
        let is_sampled =
            |text: &str| parent(&[("traceparent", text)]).map(|context| context.is_sampled);
        assert_eq!(is_sampled(&sampled.replace("-01", "-02")), Some(false));
        assert_eq!(is_sampled(&sampled.replace("00-", "cc-")), Some(true));
        let later = sampled.replace("00-", "cc-") + "-what-comes";
        assert_eq!(is_sampled(&later), Some(true));
        let zero = "0".repeat(32);
        for odd in [
            "",
            "00",
            &sampled.to_uppercase(),
            &sampled.replace("00-", "ff-"),
            &sampled.replace(TRACE, &zero),
            &sampled.replace("b7ad6b7169203331", &zero[..16]),
            &sampled.replace("b7ad", "+7ad"),
            &sampled[..54],
            &format!("{sampled}-"),
        ] {
            assert_eq!(is_sampled(odd), None, "{odd}");
        }
        let twice = [("traceparent", sampled.as_str()); 2];
        assert_eq!(parent(&twice), None);
    }
}
