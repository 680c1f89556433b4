//! Addresses in configurations and settings.

use std::net::IpAddr;

use verdict_protocol::Endpoint;

/// Returns the host in `host:port`: a name, an IPv4 address, or an IPv6 address, which has brackets in the text.
pub fn parse_address(text: &str) -> Result<&str, String> {
    parse_host(text).ok_or_else(|| format!("{text:?} is not a valid address: write host:port, such as 127.0.0.1:7401"))
}

/// Returns the host in `http://host:port` or `https://host:port`, for gRPC, or in `http+json://host:port/path`.
pub fn parse_endpoint(text: &str) -> Result<&str, String> {
    Endpoint::parse(text).authority().and_then(parse_host).ok_or_else(|| {
        format!(
            "{text:?} is not a valid endpoint: write http://host:port, such as http://127.0.0.1:7501, \
             http+json://host:port/path for a participant without gRPC, stream if the participant opens a stream itself, \
             postgres or mariadb for a database, or xa, web, signal or timer"
        )
    })
}

fn parse_host(text: &str) -> Option<&str> {
    let (host, _) = text.rsplit_once(':').filter(|(_, port)| port.parse::<u16>().is_ok())?;
    if let Some(host) = host.strip_prefix('[') {
        return host.strip_suffix(']').filter(|host| host.parse::<IpAddr>().is_ok_and(|ip| ip.is_ipv6()));
    }
    let is_name = !host.is_empty() && host.bytes().all(|b| b.is_ascii_alphanumeric() || b"-._".contains(&b));
    is_name.then_some(host)
}

pub fn is_loopback(host: &str) -> bool {
    host == "localhost" || host.parse::<IpAddr>().is_ok_and(|ip| ip.is_loopback())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn addresses() {
        for text in ["127.0.0.1:7401", "127.8.0.1:1", "localhost:7401", "[::1]:7401"] {
            assert_eq!(parse_address(text).map(is_loopback), Ok(true), "{text}");
        }
        for text in ["0.0.0.0:7401", "[::]:7401", "10.0.0.1:7401", "node-1.example.org:7401"] {
            assert_eq!(parse_address(text).map(is_loopback), Ok(false), "{text}");
        }
        for text in
            ["", "7401", ":7401", "host", "host:", "host:70000", "::1:7401", "[::1:7401", "a b:1", "[1.2.3.4]:1"]
        {
            assert!(parse_address(text).is_err(), "{text}");
        }
        for text in ["127.0.0.1:1", "ftp://127.0.0.1:1", "http://", "http://host/path:1"] {
            assert!(parse_endpoint(text).is_err(), "{text}");
        }
        assert_eq!(parse_endpoint("http://127.0.0.1:7501/"), Ok("127.0.0.1"));
    }
}
