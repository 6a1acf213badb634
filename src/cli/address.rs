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
    #[error("{0} has several colons; write an IPv6 address in brackets, as in [::1]:4002")]
    Unbracketed(String),
}

/// Checks that `addr` has the form `host:port`. An IPv6 address must be in brackets.
pub(crate) fn check_host_port(addr: &str) -> Result<(), AddressError> {
    if addr.contains("://") {
        return Err(AddressError::HasScheme(addr.to_owned()));
    }
    if !addr.starts_with('[') && addr.matches(':').count() > 1 {
        return Err(AddressError::Unbracketed(addr.to_owned()));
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

/// Returns `addr` with each of `ports` if it is a host without a port, and otherwise unchanged.
pub(crate) fn with_default_ports(addr: &str, ports: &[u16]) -> Result<Vec<String>, AddressError> {
    // A lone number is more likely a port than a host.
    let is_name = !addr.contains([':', '/']) && addr.parse::<u64>().is_err();
    let addrs = if is_name || addr.ends_with(']') {
        ports.iter().map(|port| format!("{addr}:{port}")).collect()
    } else {
        vec![addr.to_owned()]
    };
    addrs.iter().try_for_each(|addr| check_host_port(addr))?;
    Ok(addrs)
}

/// Whether an address starts with `http://` or `https://`.
pub(crate) fn has_scheme(addr: &str) -> bool {
    addr.starts_with("http://") || addr.starts_with("https://")
}
