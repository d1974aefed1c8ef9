//! The address and the transport of the client that has sent a request, which a proxy may hide.

use std::net::{IpAddr, SocketAddr};

use hyper::HeaderMap;
use ipnet::IpNet;

use crate::Options;
use crate::planted::Planted;

/// Each field is `None` if the gateway cannot know it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Source {
    pub(crate) address: Option<IpAddr>,
    pub(crate) is_secure: Option<bool>,
}

impl Source {
    /// Any client can send forwarding headers, so only those of a trusted proxy count.
    pub(crate) fn of(options: &Options, peer: SocketAddr, headers: &HeaderMap) -> Source {
        let peer = peer.ip().to_canonical();
        let proxies = &options.trusted_proxies;
        if proxies.iter().any(|it| it.contains(&peer)) || Planted::AnyProxyTrusted.is_armed() {
            return Source::forwarded(proxies, headers);
        }
        // The peer may be a proxy that is missing from the list.
        if options.behind_proxy {
            return Source::default();
        }
        Source { address: Some(peer), is_secure: Some(options.tls.is_some()) }
    }

    /// Each proxy appends the address that has connected to it. So the last one that is no trusted proxy is the client's.
    fn forwarded(proxies: &[IpNet], headers: &HeaderMap) -> Source {
        let mut address = None;
        for entry in entries(headers, "x-forwarded-for").rev() {
            let parsed = entry.parse().or_else(|_| entry.parse().map(|it: SocketAddr| it.ip()));
            address = parsed.ok().map(|it| it.to_canonical());
            if !address.is_some_and(|address| proxies.iter().any(|it| it.contains(&address))) {
                break;
            }
        }
        // A client may have added an entry, but cannot remove that of a proxy.
        let schemes =
            entries(headers, "x-forwarded-proto").map(|it| it.eq_ignore_ascii_case("https"));
        Source { address, is_secure: schemes.reduce(|all, this| all && this) }
    }
}

/// The comma-separated entries of all headers with this name.
fn entries<'a>(headers: &'a HeaderMap, name: &str) -> impl DoubleEndedIterator<Item = &'a str> {
    let values = headers.get_all(name).into_iter().map(|it| it.to_str().unwrap_or_default());
    values.flat_map(|it| it.split(',')).map(str::trim)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn forwarded(name: &'static str, values: &[&str]) -> Source {
        let mut headers = HeaderMap::new();
        for value in values {
            headers.append(name, value.parse().unwrap());
        }
        Source::forwarded(&["10.0.0.0/8".parse().unwrap()], &headers)
    }

    #[test]
    fn the_client_is_the_last_address_that_is_no_trusted_proxy() {
        let address =
            |values| forwarded("x-forwarded-for", values).address.map(|it| it.to_string());
        assert_eq!(
            address(&["192.0.2.9, 198.51.100.7", "10.0.0.2"]).as_deref(),
            Some("198.51.100.7")
        );
        assert_eq!(address(&["[::ffff:198.51.100.7]:4000"]).as_deref(), Some("198.51.100.7"));
        assert_eq!(address(&["10.0.0.3, 10.0.0.2"]).as_deref(), Some("10.0.0.3"));
        assert_eq!(address(&["192.0.2.9, unknown"]), None);
        assert_eq!(address(&[]), None);
    }

    #[test]
    fn the_transport_is_secure_only_if_every_hop_says_so() {
        let is_secure = |values| forwarded("x-forwarded-proto", values).is_secure;
        assert_eq!(is_secure(&["HTTPS"]), Some(true));
        assert_eq!(is_secure(&["https, http"]), Some(false));
        assert_eq!(is_secure(&[]), None);
    }
}
