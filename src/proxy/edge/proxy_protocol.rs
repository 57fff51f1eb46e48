//! Reads the PROXY protocol header (versions 1 and 2) with which a TCP load balancer passes on the
//! client's address.

use ppp::{v1, v2};
use std::io;
use std::net::IpAddr;
use std::time::Duration;
use tokio::io::AsyncReadExt;
use tokio::net::TcpStream;

const V1_PREFIX: &[u8] = b"PROXY ";
const V1_BYTES_MAX: usize = 107;
/// The signature, two type bytes and the length of the rest.
const V2_FIXED_BYTES: usize = 16;
/// Version 2 allows 64 KiB of extensions; load balancers send a few hundred bytes.
const HEADER_BYTES_MAX: usize = 4096;
/// Senders write the header in one piece, so waiting for a second part is rare.
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// The meaning of a connection's first bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ProxyHeader {
    /// They belong to another protocol.
    Absent,
    Incomplete,
    Invalid,
    /// `source` is `None` for the load balancer's own connections, such as health checks.
    Complete {
        length: usize,
        source: Option<IpAddr>,
    },
}

impl ProxyHeader {
    pub fn parse(bytes: &[u8]) -> Self {
        if bytes.starts_with(V1_PREFIX) {
            parse_v1(bytes)
        } else if bytes.starts_with(v2::PROTOCOL_PREFIX) {
            parse_v2(bytes)
        } else if V1_PREFIX.starts_with(bytes) || v2::PROTOCOL_PREFIX.starts_with(bytes) {
            Self::Incomplete
        } else {
            Self::Absent
        }
    }
}

/// Consumes a header, if there is one, and no byte more. The result is never `Incomplete`; the
/// caller sets the deadline.
pub async fn read(stream: &mut TcpStream) -> io::Result<ProxyHeader> {
    let mut buffer = vec![0; HEADER_BYTES_MAX];
    loop {
        let available = stream.peek(&mut buffer).await?;
        match ProxyHeader::parse(&buffer[..available]) {
            ProxyHeader::Incomplete if available == 0 => return Err(io::ErrorKind::UnexpectedEof.into()),
            // The socket stays readable after a peek, so there is no event to wait for.
            ProxyHeader::Incomplete => tokio::time::sleep(POLL_INTERVAL).await,
            header @ ProxyHeader::Complete { length, .. } => {
                stream.read_exact(&mut buffer[..length]).await?;
                return Ok(header);
            }
            header => return Ok(header),
        }
    }
}

fn parse_v1(bytes: &[u8]) -> ProxyHeader {
    let Some(end) = bytes.iter().take(V1_BYTES_MAX).position(|byte| *byte == b'\n') else {
        return if bytes.len() < V1_BYTES_MAX { ProxyHeader::Incomplete } else { ProxyHeader::Invalid };
    };

    let line = &bytes[..=end];
    let source = match v1::Header::try_from(line).map(|header| header.addresses) {
        Ok(v1::Addresses::Tcp4(addresses)) => Some(addresses.source_address.into()),
        Ok(v1::Addresses::Tcp6(addresses)) => Some(addresses.source_address.into()),
        Ok(v1::Addresses::Unknown) => None,
        Err(_) => return ProxyHeader::Invalid,
    };
    ProxyHeader::Complete { length: line.len(), source }
}

fn parse_v2(bytes: &[u8]) -> ProxyHeader {
    let Some(&[.., high, low]) = bytes.first_chunk::<V2_FIXED_BYTES>() else {
        return ProxyHeader::Incomplete;
    };

    let length = V2_FIXED_BYTES + usize::from(u16::from_be_bytes([high, low]));
    if length > HEADER_BYTES_MAX {
        return ProxyHeader::Invalid;
    }
    let Some(whole) = bytes.get(..length) else { return ProxyHeader::Incomplete };
    let Ok(header) = v2::Header::try_from(whole) else { return ProxyHeader::Invalid };

    let source = match (header.command, header.addresses) {
        (v2::Command::Proxy, v2::Addresses::IPv4(addresses)) => Some(addresses.source_address.into()),
        (v2::Command::Proxy, v2::Addresses::IPv6(addresses)) => Some(addresses.source_address.into()),
        _ => None,
    };
    ProxyHeader::Complete { length, source }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_header_is_complete_exactly_at_its_last_byte() {
        let cases: [(&[u8], Option<&str>); 5] = [
            (b"PROXY TCP4 192.0.2.7 192.0.2.1 5000 443\r\n", Some("192.0.2.7")),
            (b"PROXY TCP6 2001:db8::7 2001:db8::1 5000 443\r\n", Some("2001:db8::7")),
            (b"PROXY UNKNOWN\r\n", None),
            (
                b"\r\n\r\n\0\r\nQUIT\n\x21\x11\0\x10\xc0\0\x02\x07\xc0\0\x02\x01\x13\x88\x01\xbb\x04\0\x01\0",
                Some("192.0.2.7"),
            ),
            (b"\r\n\r\n\0\r\nQUIT\n\x20\0\0\0", None),
        ];

        for (header, source) in cases {
            for cut in 0..header.len() {
                assert_eq!(ProxyHeader::parse(&header[..cut]), ProxyHeader::Incomplete);
            }
            let expected =
                ProxyHeader::Complete { length: header.len(), source: source.map(|ip| ip.parse().unwrap()) };
            assert_eq!(ProxyHeader::parse(&[header, b"\x16\x03\xff"].concat()), expected);
        }
    }

    #[test]
    fn other_protocols_pass_and_malformed_headers_do_not() {
        for other in [&b"POST / HTTP/1.1"[..], b"PROPFIND /", b"PRI * HTTP/2.0", b"\x16\x03\x01"] {
            assert_eq!(ProxyHeader::parse(other), ProxyHeader::Absent);
        }
        for malformed in
            [&b"PROXY TCP4 a b 1 2\r\n"[..], b"\r\n\r\n\0\r\nQUIT\n\x21\x11\xff\xff", &b"PROXY ".repeat(20)]
        {
            assert_eq!(ProxyHeader::parse(malformed), ProxyHeader::Invalid);
        }
    }
}
