//! A compact encoding of the network addresses of a job's ranks. Any two ranks may connect, so each
//! rank needs every address. The first rank on an IPv4 host takes 7 bytes, and each further rank
//! takes 3 bytes. An address string would take about 20.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

use prost::bytes::{Buf, BufMut, BytesMut};

use super::error::BadMessage;
use crate::v1;

const TAG_TEXT: u8 = 0;
const TAG_SAME_HOST: u8 = 1;
const TAG_V4: u8 = 4;
const TAG_V6: u8 = 6;

/// Encodes the addresses in rank order. Clones of the message share its bytes. A string longer than
/// 65,535 bytes is not a valid address, and is encoded as an empty one.
#[must_use]
pub fn peers<'a>(addresses: impl IntoIterator<Item = &'a str>) -> v1::Peers {
    let mut packed = BytesMut::new();
    let mut host = None;
    for address in addresses {
        let socket_addr = socket_addr(address);
        match socket_addr.map(|socket_addr| socket_addr.ip()) {
            Some(ip) if host == Some(ip) => packed.put_u8(TAG_SAME_HOST),
            Some(IpAddr::V4(ip)) => {
                packed.put_u8(TAG_V4);
                packed.put_slice(&ip.octets());
            }
            Some(IpAddr::V6(ip)) => {
                packed.put_u8(TAG_V6);
                packed.put_slice(&ip.octets());
            }
            None => {
                let length = u16::try_from(address.len()).unwrap_or_default();
                packed.put_u8(TAG_TEXT);
                packed.put_u16(length);
                packed.put_slice(&address.as_bytes()[..usize::from(length)]);
            }
        }
        if let Some(socket_addr) = socket_addr {
            packed.put_u16(socket_addr.port());
            host = Some(socket_addr.ip());
        }
    }
    let addresses = packed.freeze();
    v1::Peers { addresses }
}

/// Parses an address as an IP address and port, but only if formatting them reproduces the string.
fn socket_addr(address: &str) -> Option<SocketAddr> {
    let parsed: SocketAddr = address.parse().ok()?;
    let is_exact = SocketAddr::new(parsed.ip(), parsed.port()).to_string() == address;
    is_exact.then_some(parsed)
}

/// Decodes the addresses in rank order. This is the inverse of [`peers`].
///
/// # Errors
/// Returns an error if the bytes are truncated or an address has an unknown tag.
pub fn addresses(peers: &v1::Peers) -> Result<Vec<String>, BadMessage> {
    let mut rest = &peers.addresses[..];
    let mut addresses = Vec::new();
    let mut host = None;
    while !rest.is_empty() {
        match decode_address(&mut rest, &mut host) {
            Some(address) => addresses.push(address),
            None => {
                return Err(BadMessage::Invalid {
                    field: "peers",
                    reason: format!("malformed data after {} addresses", addresses.len()),
                });
            }
        }
    }
    Ok(addresses)
}

fn decode_address(rest: &mut &[u8], host: &mut Option<IpAddr>) -> Option<String> {
    match rest.try_get_u8().ok()? {
        TAG_TEXT => {
            let length = usize::from(rest.try_get_u16().ok()?);
            let (text, remaining) = rest.split_at_checked(length)?;
            *rest = remaining;
            return Some(std::str::from_utf8(text).ok()?.to_owned());
        }
        TAG_SAME_HOST => {}
        TAG_V4 => *host = Some(Ipv4Addr::from_bits(rest.try_get_u32().ok()?).into()),
        TAG_V6 => *host = Some(Ipv6Addr::from_bits(rest.try_get_u128().ok()?).into()),
        _ => return None,
    }
    let port = rest.try_get_u16().ok()?;
    host.map(|host| SocketAddr::new(host, port).to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn addresses_round_trip() {
        let original = [
            "10.0.0.1:4600",
            "10.0.0.1:4601",
            "rank-7:99",
            "10.0.0.1:65535",
            "10.0.0.2:0",
            "[2001:db8::7]:4600",
            "[2001:db8::7]:4601",
            // Addresses that the binary form would not reproduce exactly.
            "[fe80::1%3]:4600",
            "[2001:DB8::7]:4600",
            "",
            "ü:1",
        ];
        assert_eq!(addresses(&peers(original)).unwrap(), original);
        assert_eq!(peers([]), v1::Peers::default());
    }

    #[test]
    fn addresses_of_eight_ranks_on_one_host_take_28_bytes() {
        let original: Vec<String> = (4000..4008)
            .map(|port| format!("10.0.0.1:{port}"))
            .collect();
        let packed = peers(original.iter().map(String::as_str));
        assert_eq!(packed.addresses.len(), 7 + 7 * 3);
    }

    #[test]
    fn truncated_or_malformed_addresses_are_rejected() {
        let encoded = peers(["10.0.0.1:4600", "10.0.0.1:4601", "a:1", "[::1]:5"]);
        let valid_lengths = [7, 10, 16, 35];
        for length in 1..encoded.addresses.len() {
            let truncated = v1::Peers {
                addresses: encoded.addresses.slice(..length),
            };
            assert_eq!(
                addresses(&truncated).is_ok(),
                valid_lengths.contains(&length),
                "{length}"
            );
        }
        for bytes in [&[9_u8, 0, 0][..], &[1, 0, 80], &[0, 0, 1, 0xff]] {
            let peers = v1::Peers {
                addresses: bytes.to_vec().into(),
            };
            assert!(addresses(&peers).is_err(), "{bytes:?}");
        }
    }
}
