//! Parses `host:port` coordinator addresses into gRPC endpoints, and classifies IP addresses.

use std::net::IpAddr;
use std::time::Duration;

use tonic::transport::Endpoint;

/// The timeout for opening a connection.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

/// The keepalive ping interval and timeout. Pings are needed because a machine that disappears does
/// not close its connections.
const PING_INTERVAL: Duration = Duration::from_secs(5);
const PING_TIMEOUT: Duration = Duration::from_secs(20);

/// Shorter timeouts for callers that can fail over. Another coordinator may already be the leader,
/// and giving up on a slow coordinator costs only a reconnection.
const FAILOVER_CONNECT_TIMEOUT: Duration = Duration::from_secs(1);
const FAILOVER_PING_INTERVAL: Duration = Duration::from_secs(1);
const FAILOVER_PING_TIMEOUT: Duration = Duration::from_secs(3);

/// Returns the endpoint for connecting to `host:port`.
///
/// # Errors
/// Returns an error if the address is invalid. The message describes the problem and gives an
/// example.
pub fn endpoint(address: &str) -> Result<Endpoint, String> {
    let invalid =
        |reason: String| format!("{address}: {reason}; expected host:port, such as 10.0.0.1:4600");
    let (_, port) = address
        .rsplit_once(':')
        .ok_or_else(|| invalid("missing port".to_owned()))?;
    port.parse::<u16>()
        .map_err(|_| invalid(format!("invalid port {port:?}")))?;
    let endpoint = Endpoint::from_shared(format!("http://{address}"))
        .map_err(|error| invalid(error.to_string()))?;
    Ok(endpoint
        .connect_timeout(CONNECT_TIMEOUT)
        .tcp_nodelay(true)
        .http2_keep_alive_interval(PING_INTERVAL)
        .keep_alive_timeout(PING_TIMEOUT)
        .keep_alive_while_idle(true))
}

/// Like [`endpoint`], but with shorter timeouts, for one of several coordinators.
///
/// # Errors
/// Returns an error if the address is invalid.
pub fn failover_endpoint(address: &str) -> Result<Endpoint, String> {
    Ok(endpoint(address)?
        .connect_timeout(FAILOVER_CONNECT_TIMEOUT)
        .http2_keep_alive_interval(FAILOVER_PING_INTERVAL)
        .keep_alive_timeout(FAILOVER_PING_TIMEOUT))
}

/// Whether an address is routable: neither loopback nor link-local, so other machines can reach it
/// by address alone.
#[must_use]
pub fn is_routable(address: IpAddr) -> bool {
    match address {
        IpAddr::V4(address) => !address.is_loopback() && !address.is_link_local(),
        IpAddr::V6(address) => !address.is_loopback() && !address.is_unicast_link_local(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn invalid_address_error_names_the_problem() {
        assert!(
            endpoint("10.0.0.1:4600").is_ok()
                && endpoint("[::1]:4600").is_ok()
                && endpoint("head:1").is_ok()
        );
        assert!(
            endpoint("head")
                .unwrap_err()
                .starts_with("head: missing port; expected host:port")
        );
        assert!(
            endpoint("head:x")
                .unwrap_err()
                .contains("invalid port \"x\"")
        );
        assert!(endpoint("a b:1").is_err());
    }
}
