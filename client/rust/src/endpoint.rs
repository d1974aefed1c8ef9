//! Node addresses: parsing, and the choice of transport.
//!
//! A node's certificate contains its id, not its address. `ID@HOST:PORT` accepts only that node. `HOST:PORT` accepts a plaintext loopback
//! port, as used by `kv dev`, or any node certified by the client's CA. The topology supplies the ids of the other nodes.

use std::fmt;
use std::net::{IpAddr, SocketAddr};
use std::str::FromStr;

use kvorum_ring::NodeId;

/// The transport protocol of a connection.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Hash)]
pub enum Transport {
    /// A QUIC stream: TLS 1.3 over UDP.
    Quic,
    /// TLS 1.3 over TCP.
    Tls,
    /// Plaintext over TCP. Refused for any address that is not loopback.
    Plain,
}

impl Transport {
    const ALL: [Transport; 3] = [Transport::Quic, Transport::Tls, Transport::Plain];

    fn scheme(self) -> &'static str {
        match self {
            Transport::Quic => "quic",
            Transport::Tls => "tls",
            Transport::Plain => "plain",
        }
    }
}

/// The address of a node: `[quic://|tls://|plain://][ID@]HOST:PORT`.
///
/// Without a scheme, an endpoint with an id is tried over QUIC, then TLS; one without an id is tried in plaintext on loopback, then over
/// TLS if the client has an [`Identity`](crate::Identity).
///
/// Blanks, quotes and slashes around it are ignored, and so is the case of scheme and id.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug, Hash)]
pub struct Endpoint {
    /// The transport to use; `None` leaves the choice to the client.
    pub transport: Option<Transport>,
    /// The node that must answer there; `None` accepts any node.
    pub node: Option<NodeId>,
    /// A DNS name, an IPv4 address, or an IPv6 address without its brackets.
    pub host: String,
    /// The client port.
    pub port: u16,
}

impl Endpoint {
    /// A plaintext port on this machine, as `kv dev` opens them.
    pub fn loopback(port: u16) -> Endpoint {
        Endpoint { transport: None, node: None, host: "127.0.0.1".to_owned(), port }
    }

    /// A placeholder in error messages for an address that cannot be parsed.
    pub(crate) fn unknown() -> Endpoint {
        Endpoint { transport: None, node: None, host: "?".to_owned(), port: 0 }
    }

    /// `node` at `address`, over any transport but plaintext.
    pub fn of_node(node: NodeId, address: SocketAddr) -> Endpoint {
        Endpoint {
            transport: None,
            node: Some(node),
            host: address.ip().to_string(),
            port: address.port(),
        }
    }

    /// Whether it is only `HOST:PORT`.
    pub fn is_bare(&self) -> bool {
        self.transport.is_none() && self.node.is_none()
    }

    /// The transports to try, in order. For a [bare](Endpoint::is_bare) endpoint, a client with an identity also tries TLS afterwards.
    pub fn transports(&self) -> &'static [Transport] {
        match (self.transport, self.node) {
            (Some(Transport::Quic), _) => &[Transport::Quic],
            (Some(Transport::Tls), _) => &[Transport::Tls],
            (Some(Transport::Plain), _) | (None, None) => &[Transport::Plain],
            (None, Some(_)) => &[Transport::Quic, Transport::Tls],
        }
    }

    /// `HOST:PORT`, with brackets around an IPv6 address.
    pub fn address(&self) -> String {
        if self.host.contains(':') {
            format!("[{}]:{}", self.host, self.port)
        } else {
            format!("{}:{}", self.host, self.port)
        }
    }
}

impl fmt::Display for Endpoint {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        if let Some(transport) = self.transport {
            write!(formatter, "{}://", transport.scheme())?;
        }
        if let Some(node) = self.node {
            write!(formatter, "{node}@")?;
        }
        formatter.write_str(&self.address())
    }
}

/// Why a text is not an [`Endpoint`].
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum EndpointError {
    /// The scheme is unknown.
    #[error("the scheme must be quic://, tls:// or plain://, or none, as in 10.0.0.1:7401")]
    Scheme,
    /// The text before `@` is not a node id.
    #[error("the text before '@' must be a node id of 32 hex digits: ID@HOST:PORT")]
    Node,
    /// There is no port, or it is not from 1 to 65535.
    #[error("an endpoint ends in ':' and a port from 1 to 65535, as in 10.0.0.1:7401")]
    Port,
    /// The host is empty or contains invalid characters.
    #[error(
        "the host must be a DNS name, an IPv4 address, or an IPv6 address in brackets, as in [::1]:7401"
    )]
    Host,
    /// QUIC and TLS check the node's certificate against its id, so they need one.
    #[error("over quic:// and tls:// the endpoint must name the node: ID@HOST:PORT")]
    NodeNeeded,
}

impl FromStr for Endpoint {
    type Err = EndpointError;

    fn from_str(text: &str) -> Result<Endpoint, EndpointError> {
        let text = text.trim_matches(is_around);
        let (transport, rest) = match text.split_once("://") {
            None => (None, text),
            Some((scheme, rest)) => {
                let named = |transport: &Transport| transport.scheme().eq_ignore_ascii_case(scheme);
                let transport = Transport::ALL.into_iter().find(named);
                (Some(transport.ok_or(EndpointError::Scheme)?), rest)
            }
        };
        let (node, rest) = match rest.split_once('@') {
            None => (None, rest),
            Some((id, rest)) => {
                let id = id.to_ascii_lowercase().parse().map_err(|_| EndpointError::Node)?;
                (Some(id), rest)
            }
        };
        let (host, port) = rest.rsplit_once(':').ok_or(EndpointError::Port)?;
        let port = port.parse().ok().filter(|port| *port != 0).ok_or(EndpointError::Port)?;
        let host = host_name(host)?;
        if matches!(transport, Some(Transport::Quic | Transport::Tls)) && node.is_none() {
            return Err(EndpointError::NodeNeeded);
        }
        Ok(Endpoint { transport, node, host, port })
    }
}

/// Characters that editors, shells and browsers leave around an endpoint, such as a byte order mark.
fn is_around(character: char) -> bool {
    character.is_whitespace() || matches!(character, '"' | '\'' | '`' | '/' | '\u{feff}')
}

fn host_name(text: &str) -> Result<String, EndpointError> {
    if let Some(inside) = text.strip_prefix('[') {
        let address = inside.strip_suffix(']').ok_or(EndpointError::Host)?;
        return match address.parse() {
            Ok(IpAddr::V6(address)) => Ok(address.to_string()),
            _ => Err(EndpointError::Host),
        };
    }
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'_' | b'.');
    if !text.is_empty() && text.len() <= 253 && text.bytes().all(is_allowed) {
        Ok(text.to_owned())
    } else {
        Err(EndpointError::Host)
    }
}

#[cfg(test)]
mod tests {
    use super::{Endpoint, EndpointError, Transport};
    use crate::fuzz::{Target, reads_back_as_text};

    const ID: &str = "00ab00000000000000000000000000ff";

    #[test]
    fn an_endpoint_reads_back_as_it_was_written() {
        let texts = [
            "127.0.0.1:7401".to_owned(),
            "plain://localhost:1".to_owned(),
            format!("{ID}@node-1.example.org:65535"),
            format!("quic://{ID}@[::1]:7401"),
            format!("tls://{ID}@10.0.0.1:7401"),
        ];
        for text in texts {
            let endpoint: Endpoint = text.parse().expect("a good endpoint");
            assert_eq!(endpoint.to_string(), text);
        }
    }

    #[test]
    fn an_endpoint_is_taken_as_it_is_pasted() {
        for (text, expected) in [
            (" 10.0.0.1:7401\r\n".to_owned(), "10.0.0.1:7401".to_owned()),
            ("\u{feff}'[0:0::1]:7401' ".to_owned(), "[::1]:7401".to_owned()),
            ("\"PLAIN://localhost:7401/\"".to_owned(), "plain://localhost:7401".to_owned()),
            (format!("Quic://{}@h:1/", ID.to_uppercase()), format!("quic://{ID}@h:1")),
        ] {
            let endpoint: Endpoint =
                text.parse().unwrap_or_else(|error| panic!("{text:?}: {error}"));
            assert_eq!(endpoint.to_string(), expected);
        }
    }

    #[test]
    fn each_invalid_endpoint_has_a_specific_error() {
        let error = |text: &str| text.parse::<Endpoint>().expect_err("a bad endpoint");
        assert_eq!(error("http://h:1"), EndpointError::Scheme);
        assert_eq!(error("n1@h:1"), EndpointError::Node);
        for text in ["", "h", "h:", "h:0", "h:70000", "h:x", "[::1]", "h:1/path"] {
            assert_eq!(error(text), EndpointError::Port, "{text}");
        }
        for text in [":1", "a b:1", "[::1:1", "[127.0.0.1]:1", "::1:1"] {
            assert_eq!(error(text), EndpointError::Host, "{text}");
        }
        assert_eq!(error("quic://h:1"), EndpointError::NodeNeeded);
    }

    #[test]
    fn without_a_node_id_only_plaintext_is_tried() {
        assert_eq!(Endpoint::loopback(7401).transports(), [Transport::Plain]);
        let named: Endpoint = format!("{ID}@h:1").parse().expect("a good endpoint");
        assert_eq!(named.transports(), [Transport::Quic, Transport::Tls]);
    }

    #[test]
    fn fuzz_endpoints() {
        let samples = [
            "10.0.0.1:7401".to_owned(),
            format!("quic://{ID}@[2001:db8::1]:7401"),
            " 'plain://n1.example:1/' ".to_owned(),
        ];
        Target::new(samples).run_on_text(|text| {
            let endpoint: Endpoint = reads_back_as_text(text)?;
            assert!(endpoint.port > 0 && !endpoint.host.is_empty());
            assert!(endpoint.node.is_some() || endpoint.transports() == [Transport::Plain]);
            Some(())
        });
    }
}
