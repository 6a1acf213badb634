//! Chooses the proxy for a URL, from the variables that curl reads.
//!
//! | Variable | Applies to |
//! |---|---|
//! | `http_proxy`, in lower case only | `http://` |
//! | `https_proxy`, `HTTPS_PROXY` | `https://` |
//! | `all_proxy`, `ALL_PROXY` | a scheme without a proxy of its own |
//! | `no_proxy`, `NO_PROXY` | the hosts, domains and networks to reach directly, or `*` |

use std::io;

use http::Uri;
use hyper_util::client::proxy::matcher::Matcher;
use ureq::{Proxy, ProxyProtocol};

/// This variable names no usable proxy. Its value may have a password.
#[derive(Debug, thiserror::Error)]
#[error("{0} must be an http:// or https:// URL; correct it, or list the host in no_proxy")]
struct InvalidProxy(&'static str);

/// The proxy that the environment names for `url`, if any.
pub(crate) fn for_url(url: &Uri) -> io::Result<Option<Proxy>> {
    choose(url, |name| std::env::var(name).ok()).map_err(io::Error::other)
}

/// The host and the port of the proxy for `url`, for error messages.
#[must_use]
pub fn proxy_of(url: &str) -> Option<String> {
    let proxy = for_url(&url.parse().ok()?).ok()??;
    Some(format!("{}:{}", proxy.host(), proxy.port()))
}

fn choose(
    url: &Uri,
    variable: impl Fn(&str) -> Option<String>,
) -> Result<Option<Proxy>, InvalidProxy> {
    let first = |names: &[&'static str]| {
        let value = |name| variable(name).filter(|value| !value.is_empty());
        names.iter().find_map(|name| Some((*name, value(name)?)))
    };
    let names: &[_] = match url.scheme_str() {
        Some("https") => &["https_proxy", "HTTPS_PROXY", "all_proxy", "ALL_PROXY"],
        _ => &["http_proxy", "all_proxy", "ALL_PROXY"],
    };
    let Some((name, value)) = first(names) else {
        return Ok(None);
    };
    let (_, direct) = first(&["no_proxy", "NO_PROXY"]).unwrap_or_default();
    let matcher = Matcher::builder().all("proxy");
    let matcher = matcher.no(format!("{LOCAL},{direct}")).build_lossy();
    if direct.trim() == "*" || matcher.intercept(url).is_none() {
        return Ok(None);
    }
    let is_http =
        |proxy: &Proxy| matches!(proxy.protocol(), ProxyProtocol::Http | ProxyProtocol::Https);
    let proxy = Proxy::new(&value).ok().filter(is_http);
    proxy.map(Some).ok_or(InvalidProxy(name))
}

/// These mean another machine to a proxy: loopback, and the services that give a cloud's machine
/// its credentials.
const LOCAL: &str = "localhost,127.0.0.0/8,::1,0.0.0.0,169.254.0.0/16,metadata.google.internal";

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn variables_have_the_meaning_that_curl_gives_them() {
        for (variables, url, expected) in [
            ("HTTPS_PROXY=a:1", "https://db.example", Some("a")),
            ("HTTPS_PROXY=a:1", "http://db.example", None),
            ("HTTP_PROXY=a:1", "http://db.example", None),
            ("HTTPS_PROXY=a https_proxy=b", "https://x", Some("b")),
            ("ALL_PROXY=a http_proxy=b", "http://x", Some("b")),
            ("ALL_PROXY=a http_proxy=", "http://x", Some("a")),
            ("ALL_PROXY=a", "http://localhost:4001", None),
            ("ALL_PROXY=a", "http://shop.localhost", None),
            ("ALL_PROXY=a", "https://127.0.0.2", None),
            ("ALL_PROXY=a", "http://[::1]:4001", None),
            ("ALL_PROXY=a NO_PROXY=example", "http://db.example", None),
            ("ALL_PROXY=a NO_PROXY=ample", "http://db.example", Some("a")),
            ("ALL_PROXY=a no_proxy=10.0.0.0/8", "http://10.1.2.3", None),
            ("ALL_PROXY=socks5://a no_proxy=*", "http://10.1.2.3", None),
            ("ALL_PROXY=socks5://a", "http://x", Some("ALL_PROXY")),
        ] {
            let variable = |name: &str| {
                let mut pairs = variables.split(' ').filter_map(|it| it.split_once('='));
                pairs.find(|it| it.0 == name).map(|it| it.1.to_owned())
            };
            let chosen = match choose(&url.parse().unwrap(), variable) {
                Ok(proxy) => proxy.map(|proxy| proxy.host().to_owned()),
                Err(InvalidProxy(name)) => Some(name.to_owned()),
            };
            assert_eq!(chosen.as_deref(), expected, "{variables} {url}");
        }
    }
}
