//! Decides by a request's host name whether its bucket is in that name or in its path.

use std::net::Ipv4Addr;

use hyper::Uri;
use s3s::S3Result;

use crate::Gateway;
use crate::error::require;

/// Parameters of calls to a bucket. With the path `/` they would get the list of buckets, which clients take for an empty bucket.
const BUCKET_PARAMETERS: [&str; 7] =
    ["acl", "delimiter", "location", "marker", "max-keys", "prefix", "versioning"];

fn is_meant_for_bucket(uri: &Uri) -> bool {
    let mut parameters = form_urlencoded::parse(uri.query().unwrap_or_default().as_bytes());
    uri.path() == "/" && parameters.any(|(name, _)| BUCKET_PARAMETERS.contains(&&*name))
}

/// A host name or domain in lower case, without its port and its final dot.
pub(crate) fn plain_name(host: &str) -> String {
    let (name, _port) = host.split_once(':').unwrap_or((host, ""));
    name.trim_end_matches('.').to_ascii_lowercase()
}

/// Whether a plain name cannot contain a bucket: an IP address, or a name of one label. An IPv6 address begins with a bracket.
fn has_no_subdomain(name: &str) -> bool {
    name.parse::<Ipv4Addr>().is_ok() || name.starts_with('[') || !name.contains('.')
}

impl Gateway {
    /// The bucket that a host name addresses. Any other host name means a path-style request.
    pub(crate) fn bucket_in(&self, host: &str) -> Option<String> {
        let name = plain_name(host);
        let rests = self.options.domains.iter().filter_map(|it| name.strip_suffix(it));
        let subdomains = rests.filter(|rest| rest.is_empty() || rest.ends_with('.'));
        // The longest matching domain counts. A domain alone names no bucket.
        let bucket = subdomains.min_by_key(|rest| rest.len())?.strip_suffix('.')?;
        Some(bucket.to_owned())
    }

    /// Refuses a host name that no domain covers, if it may contain a bucket. The first folder of the key would be taken for the bucket.
    ///
    /// Without `only_domains`, the bucket must exist, and either `.s3.` follows it, or the request makes no sense without it. Any other
    /// name may belong to the gateway itself, like `eu.s3.example.com` or `backups.example.com`.
    pub(crate) fn check_is_path_style(&self, host: &str, uri: &Uri) -> S3Result<()> {
        let name = plain_name(host);
        if has_no_subdomain(&name) || self.options.domains.contains(&name) {
            return Ok(());
        }
        let may_name_bucket = self.options.only_domains || is_meant_for_bucket(uri);
        if !may_name_bucket && !name.contains(".s3.") {
            return Ok(());
        }
        let known = self.catalog.known()?;
        let buckets = &known.buckets;
        let split_at = |dot: usize| (&name[..dot], &name[dot + 1..]);
        let (bucket, domain) = match name.find(".s3.") {
            Some(dot) => split_at(dot),
            None => {
                // A bucket's name may have dots too.
                let mut splits = name.match_indices('.').map(|(dot, _)| split_at(dot));
                let existing = splits.rfind(|(bucket, _)| buckets.contains_key(*bucket));
                existing.or(name.split_once('.')).unwrap_or_default()
            }
        };
        require!(
            !self.options.only_domains && !buckets.contains_key(bucket),
            InvalidRequest,
            "The host name may address the bucket {bucket}, but the gateway lacks --domain {domain}. If it is the gateway's own name, give --domain {name}."
        );
        Ok(())
    }
}
