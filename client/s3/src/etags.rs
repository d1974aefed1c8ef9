//! The ETags that a request's condition names.

use kvorum_protocol::message::GetValue;
use s3s::dto::ETag;

use crate::object;

/// The value of `If-Match` or `If-None-Match`. `s3s` has a type for it, but reads a list as one ETag.
#[derive(PartialEq)]
pub(crate) enum ETags {
    Any,
    Listed(Vec<ETag>),
}

impl ETags {
    /// The entries of a list need no quotes, because the SDK for Java writes none.
    pub(crate) fn parse(header: &str) -> Option<ETags> {
        // Some clients quote the star like an ETag.
        if header == "*" || header == "\"*\"" {
            return Some(ETags::Any);
        }
        let entries = header.split(',').map(str::trim).filter(|entry| !entry.is_empty());
        // `s3s` takes all between the first and the last quote for one ETag, which would match nothing. So would a star in a list.
        let can_match = |etag: &ETag| !etag.value().contains('"') && etag.value() != "*";
        let etag = |text: &str| text.parse().ok().filter(can_match);
        match entries.map(etag).collect::<Option<Vec<ETag>>>() {
            Some(listed) if !listed.is_empty() => Some(ETags::Listed(listed)),
            // Another server's ETag may contain a comma.
            _ => Some(ETags::Listed(vec![etag(header)?])),
        }
    }

    pub(crate) fn contains(&self, value: &GetValue) -> bool {
        let ETags::Listed(listed) = self else { return true };
        let etag = object::etag(value);
        listed.iter().any(|it| it.value() == etag.value())
    }
}
