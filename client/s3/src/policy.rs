//! Bucket policies: the subset of Amazon's policy language that the gateway accepts, and its evaluation. No I/O happens here.
//!
//! A statement applies to a request if one of its principals, one of its actions and one of its resources match, and all its conditions
//! hold. A condition on something that the gateway cannot know counts against the request: a Deny then applies, and an Allow does not.

pub(crate) mod actions;
mod parse;
#[cfg(test)]
mod tests;

use std::net::IpAddr;

use ipnet::IpNet;

pub use self::parse::network;
pub(crate) use self::parse::{only_denials, parse};
use crate::planted::Planted;
use crate::source::Source;

/// Networks with a shorter prefix count as the public, as at Amazon.
const PUBLIC_BELOW_V4: u8 = 8;
const PUBLIC_BELOW_V6: u8 = 32;

#[derive(Debug, Default)]
pub(crate) struct Policy {
    pub(crate) statements: Vec<Statement>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Effect {
    Allow,
    Deny,
}

#[derive(Debug)]
pub(crate) struct Statement {
    /// Its position from 1, and its `Sid` if it has one.
    pub(crate) name: String,
    pub(crate) effect: Effect,
    /// Whether it has the principal `*`, which includes unsigned requests.
    pub(crate) names_everyone: bool,
    pub(crate) access_keys: Vec<String>,
    /// Patterns in lower case.
    actions: Vec<String>,
    /// Whether the bucket itself is among its resources.
    names_bucket: bool,
    /// Patterns for the keys of objects.
    objects: Vec<String>,
    conditions: Vec<Condition>,
}

#[derive(Debug)]
struct Condition {
    test: Test,
    is_negated: bool,
}

/// What a condition asks. A test with a list passes if any entry does.
#[derive(Debug)]
enum Test {
    Equals(TextKey, Vec<String>),
    Like(TextKey, Vec<String>),
    IsAbsent(TextKey, bool),
    SourceIp(Vec<IpNet>),
    SecureTransport(bool),
}

/// A condition key whose value is a text, which a request may lack.
#[derive(Clone, Copy, Debug)]
enum TextKey {
    Prefix,
    Encryption,
}

/// What a policy sees of a request.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Request<'a> {
    /// `None` if it is not signed.
    pub(crate) access_key: Option<&'a str>,
    /// Without `s3:`.
    pub(crate) action: &'a str,
    /// The object's key; `None` for an action on the bucket.
    pub(crate) object: Option<&'a str>,
    /// Only a listing has one.
    pub(crate) prefix: Option<&'a str>,
    /// The header `x-amz-server-side-encryption`.
    pub(crate) encryption: Option<&'a str>,
    pub(crate) source: Source,
}

/// Whether a statement applies to a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Fit {
    Applies,
    OtherPrincipal,
    OtherAction,
    OtherResource,
    ConditionFails,
    /// All else matches, but a condition needs the client's address or transport, which a proxy hides.
    SourceUnknown,
}

impl Policy {
    /// The first statement that denies the request.
    pub(crate) fn denial(&self, request: &Request<'_>) -> Option<&Statement> {
        let denies = |it: &&Statement| matches!(it.fit(request), Fit::Applies | Fit::SourceUnknown);
        self.with_effect(Effect::Deny).find(denies)
    }

    /// The statements that allow the request, unless another one denies it.
    pub(crate) fn permissions(&self, request: &Request<'_>) -> impl Iterator<Item = &Statement> {
        self.with_effect(Effect::Allow).filter(|it| it.fit(request) == Fit::Applies)
    }

    pub(crate) fn with_effect(&self, effect: Effect) -> impl Iterator<Item = &Statement> {
        self.statements.iter().filter(move |it| it.effect == effect)
    }
}

impl Statement {
    pub(crate) fn fit(&self, request: &Request<'_>) -> Fit {
        let names_key = |key: &str| self.access_keys.iter().any(|it| it == key);
        if !self.names_everyone && !request.access_key.is_some_and(names_key) {
            return Fit::OtherPrincipal;
        }
        if !self.actions.iter().any(|pattern| names_action(pattern, request.action)) {
            return Fit::OtherAction;
        }
        let names_resource = match request.object {
            Some(key) => self.objects.iter().any(|pattern| is_like(key, pattern)),
            None => self.names_bucket,
        };
        if !names_resource {
            return Fit::OtherResource;
        }
        let mut fit = Fit::Applies;
        for condition in &self.conditions {
            match condition.test.passes(request) {
                Some(passes) if passes != condition.is_negated => {}
                Some(_) => return Fit::ConditionFails,
                None if Planted::UnknownSourcePasses.is_armed() => return Fit::ConditionFails,
                None => fit = Fit::SourceUnknown,
            }
        }
        fit
    }

    /// A condition key that none of its actions has. Such a condition would hold always or never, whatever its author has meant.
    pub(crate) fn inapplicable_key(&self) -> Option<&'static str> {
        let names = |action| self.actions.iter().any(|pattern| names_action(pattern, action));
        let lists = actions::ACTIONS.iter().any(|it| it.need.prefix().is_some() && names(it.name));
        self.conditions.iter().find_map(|condition| match condition.test {
            Test::Equals(key, _) | Test::Like(key, _) | Test::IsAbsent(key, _) => match key {
                TextKey::Prefix if !(lists && self.names_bucket) => Some("s3:prefix"),
                TextKey::Encryption if !names("PutObject") => {
                    Some("s3:x-amz-server-side-encryption")
                }
                _ => None,
            },
            Test::SourceIp(_) | Test::SecureTransport(_) => None,
        })
    }

    /// Whether it allows something to everyone, without limiting that to some networks.
    pub(crate) fn is_public(&self) -> bool {
        let is_narrow = |network: &IpNet| match network {
            IpNet::V4(network) => network.prefix_len() >= PUBLIC_BELOW_V4,
            IpNet::V6(network) => network.prefix_len() >= PUBLIC_BELOW_V6,
        };
        let limits_networks = |condition: &Condition| match &condition.test {
            Test::SourceIp(networks) => !condition.is_negated && networks.iter().all(is_narrow),
            _ => false,
        };
        self.effect == Effect::Allow
            && self.names_everyone
            && !self.conditions.iter().any(limits_networks)
    }
}

impl Test {
    /// `None` if the gateway cannot know.
    fn passes(&self, request: &Request<'_>) -> Option<bool> {
        let text = |key: &TextKey| match key {
            TextKey::Prefix => request.prefix,
            TextKey::Encryption => request.encryption,
        };
        let is_in =
            |address: IpAddr, networks: &[IpNet]| networks.iter().any(|it| it.contains(&address));
        Some(match self {
            Test::Equals(key, values) => {
                text(key).is_some_and(|text| values.iter().any(|it| it == text))
            }
            Test::Like(key, patterns) => {
                text(key).is_some_and(|text| patterns.iter().any(|it| is_like(text, it)))
            }
            // A listing without a prefix has the empty one.
            Test::IsAbsent(key, wanted) => text(key).is_none_or(str::is_empty) == *wanted,
            Test::SourceIp(networks) => is_in(request.source.address?, networks),
            Test::SecureTransport(wanted) => request.source.is_secure? == *wanted,
        })
    }
}

/// Actions are compared without regard to case.
fn names_action(pattern: &str, action: &str) -> bool {
    is_like(&action.to_ascii_lowercase(), pattern)
}

/// Whether a text matches a pattern in which `*` is any number of characters, and `?` is one.
fn is_like(text: &str, pattern: &str) -> bool {
    let (mut text, mut pattern) = (text.chars(), pattern.chars());
    // The pattern after its last `*` so far, and the text that this `*` has not taken. Earlier ones never need to take more.
    let mut retry = None;
    loop {
        let wanted = pattern.next();
        if wanted == Some('*') {
            retry = Some((pattern.clone(), text.clone()));
            continue;
        }
        match (wanted, text.next()) {
            (None, None) => return true,
            (Some(wanted), Some(found)) if wanted == '?' || wanted == found => continue,
            _ => {}
        }
        let Some((after_star, untaken)) = &mut retry else { return false };
        if untaken.next().is_none() {
            return false;
        }
        (pattern, text) = (after_star.clone(), untaken.clone());
    }
}
