//! The clients that need another answer than all others get.

use hyper::HeaderMap;

use crate::http::header;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum UserAgent {
    /// The AWS SDK for JavaScript, in Node.js.
    AwsJs,
    MinioJs,
    /// Terraform or OpenTofu.
    Terraform,
    /// It sends the name of its HTTP library, Drakma.
    Zs3,
    Other,
}

impl UserAgent {
    pub(crate) fn of(headers: &HeaderMap) -> UserAgent {
        let text = header(headers, "user-agent").unwrap_or_default();
        if text.starts_with("aws-sdk-js/") || text.starts_with("aws-sdk-nodejs/") {
            UserAgent::AwsJs
        } else if text.contains("minio-js/") {
            UserAgent::MinioJs
        } else if text.contains("OpenTofu/") || text.contains("Terraform/") {
            UserAgent::Terraform
        } else if text.starts_with("Drakma/") {
            UserAgent::Zs3
        } else {
            UserAgent::Other
        }
    }
}
