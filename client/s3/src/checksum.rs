//! Computes and verifies `Content-MD5` and S3's checksums.

use base64::Engine;
use base64::engine::general_purpose::STANDARD as BASE64;
use crc_fast::CrcAlgorithm;
use hyper::HeaderMap;
use s3s::crypto::{Checksum as _, Md5, Sha1, Sha256};
use s3s::dto::ChecksumType;
use s3s::{S3Result, s3_error};

use crate::error::require;
use crate::http::header;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Algorithm {
    Crc32,
    Crc32c,
    Crc64Nvme,
    Sha1,
    Sha256,
}

impl Algorithm {
    pub(crate) const ALL: [Algorithm; 5] =
        [Self::Crc32, Self::Crc32c, Self::Crc64Nvme, Self::Sha1, Self::Sha256];

    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Crc32 => "CRC32",
            Self::Crc32c => "CRC32C",
            Self::Crc64Nvme => "CRC64NVME",
            Self::Sha1 => "SHA1",
            Self::Sha256 => "SHA256",
        }
    }

    pub(crate) fn named(name: &str) -> S3Result<Algorithm> {
        let found = Self::ALL.into_iter().find(|it| it.name().eq_ignore_ascii_case(name));
        found.ok_or_else(|| {
            s3_error!(NotImplemented, "The checksum algorithm {name} is not implemented.")
        })
    }

    /// For a CRC: its parameters and its length in bytes.
    pub(crate) fn crc(self) -> Option<(CrcAlgorithm, usize)> {
        match self {
            Self::Crc32 => Some((CrcAlgorithm::Crc32IsoHdlc, 4)),
            Self::Crc32c => Some((CrcAlgorithm::Crc32Iscsi, 4)),
            Self::Crc64Nvme => Some((CrcAlgorithm::Crc64Nvme, 8)),
            Self::Sha1 | Self::Sha256 => None,
        }
    }
}

/// A checksum in base64. That of a composite checksum, the checksum of the parts' checksums, ends in `-` and the number of parts.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Checksum {
    pub(crate) algorithm: Algorithm,
    pub(crate) value: String,
}

impl Checksum {
    /// The one checksum among these headers or trailers.
    pub(crate) fn announced(headers: &HeaderMap) -> S3Result<Option<Checksum>> {
        let named = headers.iter().filter_map(|(name, value)| {
            Some((name.as_str().strip_prefix("x-amz-checksum-")?, value))
        });
        let mut all = named.filter(|(name, _)| !matches!(*name, "algorithm" | "type" | "mode"));
        let Some((name, value)) = all.next() else { return Ok(None) };
        require!(all.next().is_none(), InvalidRequest, "Send only one x-amz-checksum header.");
        Ok(Some(Checksum {
            algorithm: Algorithm::named(name)?,
            value: value.to_str().unwrap_or_default().to_owned(),
        }))
    }

    /// The stored form, `ALGORITHM:VALUE`.
    pub(crate) fn text(&self) -> String {
        format!("{}:{}", self.algorithm.name(), self.value)
    }

    pub(crate) fn parse(text: &str) -> Option<Checksum> {
        let (name, value) = text.split_once(':')?;
        Checksum::stored(Algorithm::named(name).ok()?, value)
    }

    /// A native client can store any text, but a checksum must fit into a header.
    pub(crate) fn stored(algorithm: Algorithm, value: &str) -> Option<Checksum> {
        let fits = value.bytes().all(|it| it.is_ascii_graphic());
        fits.then(|| Checksum { algorithm, value: value.to_owned() })
    }

    pub(crate) fn kind(&self) -> ChecksumType {
        ChecksumType::from_static(if self.value.contains('-') {
            ChecksumType::COMPOSITE
        } else {
            ChecksumType::FULL_OBJECT
        })
    }

    /// The value without a number of parts.
    pub(crate) fn digest(&self) -> &str {
        self.value.split('-').next().unwrap_or_default()
    }

    /// The checksum of an object, from the checksums and lengths of its parts. `None` if a part has another algorithm.
    pub(crate) fn of_parts(
        algorithm: Algorithm,
        is_composite: bool,
        parts: &[(Option<Checksum>, u64)],
    ) -> Option<Checksum> {
        let mut digests = Vec::new();
        for (part, length) in parts {
            let part = part.as_ref().filter(|it| it.algorithm == algorithm)?;
            digests.push((BASE64.decode(&part.value).ok()?, *length));
        }
        let value = if is_composite {
            let mut hasher = Hasher::new(algorithm);
            for (digest, _) in &digests {
                hasher.update(digest);
            }
            format!("{}-{}", hasher.finish(), parts.len())
        } else {
            let (parameters, crc_bytes) = algorithm.crc()?;
            let mut whole = 0;
            for (digest, length) in &digests {
                let crc = digest.iter().fold(0, |crc, byte| crc << 8 | u64::from(*byte));
                whole = crc_fast::checksum_combine(parameters, whole, crc, *length);
            }
            BASE64.encode(&whole.to_be_bytes()[8 - crc_bytes..])
        };
        Some(Checksum { algorithm, value })
    }
}

/// The checksum fields of one of `s3s`'s structs, in the order of [`Algorithm::ALL`].
macro_rules! checksum_fields {
    ($it:expr) => {
        [
            &mut $it.checksum_crc32,
            &mut $it.checksum_crc32c,
            &mut $it.checksum_crc64nvme,
            &mut $it.checksum_sha1,
            &mut $it.checksum_sha256,
        ]
    };
}

/// Adds an optional [`Checksum`] to one of `s3s`'s structs.
macro_rules! with_checksum {
    ($checksum:expr, $output:expr) => {{
        let mut output = $output;
        if let Some($crate::checksum::Checksum { algorithm, value }) = $checksum {
            *$crate::checksum::checksum_fields!(output)[algorithm as usize] = Some(value);
        }
        output
    }};
}
pub(crate) use {checksum_fields, with_checksum};

enum Hasher {
    Crc(Box<crc_fast::Digest>, usize),
    Sha1(Sha1),
    Sha256(Sha256),
}

impl Hasher {
    fn new(algorithm: Algorithm) -> Hasher {
        match algorithm.crc() {
            Some((crc, length)) => Hasher::Crc(crc_fast::Digest::new(crc).into(), length),
            None if algorithm == Algorithm::Sha1 => Hasher::Sha1(Sha1::new()),
            None => Hasher::Sha256(Sha256::new()),
        }
    }

    fn update(&mut self, bytes: &[u8]) {
        match self {
            Hasher::Crc(hasher, _) => hasher.update(bytes),
            Hasher::Sha1(hasher) => hasher.update(bytes),
            Hasher::Sha256(hasher) => hasher.update(bytes),
        }
    }

    fn finish(self) -> String {
        match self {
            Hasher::Crc(hasher, length) => {
                BASE64.encode(&hasher.finalize().to_be_bytes()[8 - length..])
            }
            Hasher::Sha1(hasher) => BASE64.encode(hasher.finalize()),
            Hasher::Sha256(hasher) => BASE64.encode(hasher.finalize()),
        }
    }
}

/// Hashes a body, and compares the results with those that its request has announced.
pub(crate) struct Verifier {
    md5: Md5,
    hasher: Hasher,
    algorithm: Algorithm,
    expected_md5: Option<[u8; 16]>,
    expected: Option<Checksum>,
    has_trailer: bool,
}

pub(crate) fn announced_md5(headers: &HeaderMap) -> S3Result<Option<[u8; 16]>> {
    let Some(text) = headers.get("content-md5") else { return Ok(None) };
    let digest = BASE64.decode(text).ok().and_then(|it| it.try_into().ok());
    require!(digest.is_some(), InvalidDigest, "Content-MD5 is not 16 bytes in base64.");
    Ok(digest)
}

impl Verifier {
    /// `required` is the algorithm of a multipart upload or a copy. If none is named anywhere, it is CRC64NVME, as in S3.
    pub(crate) fn new(headers: &HeaderMap, required: Option<Algorithm>) -> S3Result<Verifier> {
        let expected = Checksum::announced(headers)?;
        let trailer =
            header(headers, "x-amz-trailer").map(|it| it.rsplit('-').next().unwrap_or(it));
        let mut named = Vec::from_iter(required);
        if let Some(expected) = &expected {
            named.push(expected.algorithm);
        }
        let preferred = header(headers, "x-amz-sdk-checksum-algorithm")
            .or(header(headers, "x-amz-checksum-algorithm"));
        if let Some(name) = trailer {
            named.push(Algorithm::named(name)?);
        } else if let Some(name) = preferred
            && named.is_empty()
        {
            named.push(Algorithm::named(name)?);
        }
        named.dedup();
        require!(
            named.len() < 2,
            InvalidRequest,
            "The checksum must be {}, not {}.",
            named[0].name(),
            named[1].name()
        );
        let algorithm = named.pop().unwrap_or(Algorithm::Crc64Nvme);
        let md5 = Md5::new();
        let hasher = Hasher::new(algorithm);
        let expected_md5 = announced_md5(headers)?;
        Ok(Verifier {
            md5,
            hasher,
            algorithm,
            expected_md5,
            expected,
            has_trailer: trailer.is_some(),
        })
    }

    pub(crate) fn update(&mut self, bytes: &[u8]) {
        self.md5.update(bytes);
        self.hasher.update(bytes);
    }

    pub(crate) fn finish(self, trailers: Option<HeaderMap>) -> S3Result<([u8; 16], Checksum)> {
        let md5 = self.md5.finalize();
        let checksum = Checksum { algorithm: self.algorithm, value: self.hasher.finish() };
        let trailers = trailers.unwrap_or_default();
        let (trailer, trailing_md5) = (Checksum::announced(&trailers)?, announced_md5(&trailers)?);
        // The SDK for Java announces a trailer even if it sends the checksum as a header.
        require!(
            trailer.is_some() || !self.has_trailer || self.expected.is_some(),
            IncompleteBody,
            "The announced trailer is missing."
        );
        require!(
            self.expected_md5.iter().chain(&trailing_md5).all(|it| *it == md5),
            BadDigest,
            "The body does not match Content-MD5."
        );
        let matches = self.expected.iter().chain(&trailer).all(|it| *it == checksum);
        let of_no_bytes = || Hasher::new(self.algorithm).finish();
        require!(
            matches || self.expected.is_none_or(|it| it.value != of_no_bytes()),
            BadDigest,
            "The {} checksum is that of an empty body. To presign a URL for an unknown body, name no checksum algorithm.",
            self.algorithm.name()
        );
        require!(
            matches,
            BadDigest,
            "The body does not match its {} checksum.",
            self.algorithm.name()
        );
        Ok((md5, checksum))
    }
}
