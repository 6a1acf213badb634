//! Validates the network addresses in flags.

/// The reason an address is not a valid `host:port`. Each variant carries the address.
#[derive(Debug, thiserror::Error)]
pub(crate) enum AddressError {
    #[error("{0} should not include a protocol (http:// or https://)")]
    HasScheme(String),
    #[error("{0} has no port between 1 and 65535")]
    InvalidPort(String),
    #[error("{0} is not of the form host:port")]
    Malformed(String),
}

/// Checks that `addr` has the form `host:port`. An IPv6 address must be in brackets.
pub(crate) fn check_host_port(addr: &str) -> Result<(), AddressError> {
    if addr.contains("://") {
        return Err(AddressError::HasScheme(addr.to_owned()));
    }
    let (host, port) = addr
        .rsplit_once(':')
        .ok_or_else(|| AddressError::Malformed(addr.to_owned()))?;
    if !port.parse::<u16>().is_ok_and(|port| port != 0) {
        return Err(AddressError::InvalidPort(addr.to_owned()));
    }
    let bracketed = host.starts_with('[') && host.ends_with(']');
    let is_invalid = |c: char| c.is_whitespace() || c.is_control() || c == '/';
    if host.is_empty() || host.contains(is_invalid) || (host.contains(':') && !bracketed) {
        return Err(AddressError::Malformed(addr.to_owned()));
    }
    Ok(())
}

/// Whether an address starts with `http://` or `https://`.
pub(crate) fn has_scheme(addr: &str) -> bool {
    addr.starts_with("http://") || addr.starts_with("https://")
}
