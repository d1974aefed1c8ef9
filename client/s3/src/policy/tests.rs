//! Random policies agree with a naive evaluator of their JSON, and everything outside the subset is refused by name.

use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};
use serde_json::{Value, json};

use super::{Request, is_like, only_denials, parse};
use crate::source::Source;

const ACTIONS: [&str; 5] =
    ["GetObject", "GetObjectVersion", "PutObject", "DeleteObject", "ListBucket"];

fn some<'a>(rng: &mut StdRng, choices: &[&'a str]) -> Vec<&'a str> {
    (0..rng.random_range(1..=2)).map(|_| *choices.choose(rng).unwrap()).collect()
}

fn random_statement(rng: &mut StdRng, effect: &str) -> Value {
    let principals = some(rng, &["*", "arn:aws:iam:::user/a", "arn:aws:iam:::user/b"]);
    let actions = some(
        rng,
        &["*", "s3:*", "s3:Get*", "S3:getobject", "s3:?utObject", "s3:DeleteObject", "s3:List*"],
    );
    let objects = some(rng, &["*", "a/*", "a/?", "*b", "a/b"]);
    let mut resources = Vec::from_iter(objects.iter().map(|it| format!("arn:aws:s3:::site/{it}")));
    if actions.contains(&"s3:List*") || rng.random() {
        resources.push("arn:aws:s3:::site".to_owned());
    }
    let mut conditions = json!({});
    for _ in 0..rng.random_range(0..=2) {
        let operators = [
            "StringEquals",
            "StringNotEquals",
            "StringLike",
            "StringNotLike",
            "Null",
            "IpAddress",
            "NotIpAddress",
            "Bool",
        ];
        let operator = *operators.choose(rng).unwrap();
        let text_key = *["s3:prefix", "s3:x-amz-server-side-encryption"].choose(rng).unwrap();
        conditions[operator] = match operator {
            "Null" => json!({ text_key: rng.random::<bool>() }),
            "Bool" => json!({ "aws:SecureTransport": rng.random::<bool>().to_string() }),
            "IpAddress" | "NotIpAddress" => {
                json!({ "aws:SourceIp": some(rng, &["10.0.0.0/8", "10.1.2.3", "::1"]) })
            }
            _ => json!({ text_key: some(rng, &["", "a/*", "a/b", "AES256"]) }),
        };
    }
    json!({ "Effect": effect, "Principal": { "AWS": principals }, "Action": actions, "Resource": resources, "Condition": conditions })
}

fn random_request(rng: &mut StdRng) -> Request<'static> {
    let action = *ACTIONS.choose(rng).unwrap();
    let key = *["a/b", "a/bb", "b", "a/"].choose(rng).unwrap();
    let address = *[None, Some("10.1.2.3"), Some("10.9.9.9"), Some("192.0.2.1"), Some("::1")]
        .choose(rng)
        .unwrap();
    Request {
        access_key: *[None, Some("a"), Some("c")].choose(rng).unwrap(),
        action,
        object: (action != "ListBucket").then_some(key),
        prefix: (action == "ListBucket").then_some(key),
        encryption: *[None, Some("AES256")].choose(rng).unwrap(),
        source: Source {
            address: address.map(|it| it.parse().unwrap()),
            is_secure: *[None, Some(true), Some(false)].choose(rng).unwrap(),
        },
    }
}

fn naive_like(text: &[char], pattern: &[char]) -> bool {
    match (pattern.first(), text.first()) {
        (None, found) => found.is_none(),
        (Some('*'), _) => (0..=text.len()).any(|taken| naive_like(&text[taken..], &pattern[1..])),
        (Some(wanted), Some(found)) => {
            (*wanted == '?' || wanted == found) && naive_like(&text[1..], &pattern[1..])
        }
        (Some(_), None) => false,
    }
}

fn any_like(text: &str, patterns: &Value, fold: fn(&str) -> String) -> bool {
    let chars = |text: &str| Vec::from_iter(fold(text).chars());
    patterns
        .as_array()
        .unwrap()
        .iter()
        .any(|it| naive_like(&chars(text), &chars(it.as_str().unwrap())))
}

/// `None` if the request hides what the condition needs.
fn naive_condition(
    operator: &str,
    key: &str,
    value: &Value,
    request: &Request<'_>,
) -> Option<bool> {
    let text = if key == "s3:prefix" { request.prefix } else { request.encryption };
    let lists = |text: &str| value.as_array().unwrap().contains(&json!(text));
    let passes = match operator.replace("Not", "").as_str() {
        "Null" => *value == text.is_none(),
        "Bool" => value.as_str().unwrap().parse() == Ok(request.source.is_secure?),
        "IpAddress" => {
            let address = request.source.address?.to_string();
            lists(&address) || address.starts_with("10.") && lists("10.0.0.0/8")
        }
        "StringEquals" => text.is_some_and(lists),
        _ => text.is_some_and(|text| any_like(text, value, str::to_owned)),
    };
    Some(passes != operator.contains("Not"))
}

fn naive_allows(statements: &[Value], request: &Request<'_>) -> bool {
    let applies = |statement: &&Value| {
        let principal = format!("arn:aws:iam:::user/{}", request.access_key.unwrap_or("nobody"));
        let resource = format!(
            "arn:aws:s3:::site{}",
            request.object.map_or(String::new(), |key| format!("/{key}"))
        );
        let mut conditions = statement["Condition"].as_object().unwrap().iter();
        any_like(&principal, &statement["Principal"]["AWS"], str::to_owned)
            && any_like(&format!("s3:{}", request.action), &statement["Action"], str::to_lowercase)
            && any_like(&resource, &statement["Resource"], str::to_owned)
            && conditions.all(|(operator, keys)| {
                let (key, value) = keys.as_object().unwrap().iter().next().unwrap();
                naive_condition(operator, key, value, request)
                    .unwrap_or(statement["Effect"] == "Deny")
            })
    };
    let effects = Vec::from_iter(statements.iter().filter(applies).map(|it| it["Effect"].clone()));
    effects.contains(&json!("Allow")) && !effects.contains(&json!("Deny"))
}

fn allows(statements: &[Value], request: &Request<'_>) -> bool {
    let policy =
        parse(json!({ "Statement": statements }).to_string().as_bytes(), Some("site")).unwrap();
    policy.denial(request).is_none() && policy.permissions(request).next().is_some()
}

#[test]
fn random_policies_agree_with_a_naive_evaluator_and_a_deny_never_allows_more() {
    let (mut rng, mut allowed) = (StdRng::seed_from_u64(53), 0);
    for _ in 0..3_000 {
        let effects = ["Allow", "Allow", "Deny"].into_iter().take(rng.random_range(1..=3));
        let mut statements =
            Vec::from_iter(effects.map(|effect| random_statement(&mut rng, effect)));
        let request = random_request(&mut rng);
        let is_allowed = allows(&statements, &request);
        assert_eq!(
            is_allowed,
            naive_allows(&statements, &request),
            "{request:?} under {}",
            json!(statements)
        );
        allowed += usize::from(is_allowed);
        statements.push(random_statement(&mut rng, "Deny"));
        assert!(is_allowed || !allows(&statements, &request));
    }
    assert!((300..2_700).contains(&allowed), "{allowed}");
}

#[test]
fn patterns_match_as_they_would_by_recursion() {
    let mut rng = StdRng::seed_from_u64(54);
    for _ in 0..20_000 {
        let mut draw = |letters: &[char]| {
            Vec::from_iter((0..rng.random_range(0..7)).map(|_| *letters.choose(&mut rng).unwrap()))
        };
        let (text, pattern) = (draw(&['a', 'é', '*']), draw(&['a', 'é', '*', '?']));
        assert_eq!(
            is_like(&String::from_iter(&text), &String::from_iter(&pattern)),
            naive_like(&text, &pattern),
            "{text:?} {pattern:?}"
        );
    }
}

#[test]
fn an_element_outside_the_subset_refuses_the_policy_by_name() {
    let valid = r#"{"Statement":[{"Effect":"Deny","Principal":"*","Action":"s3:DeleteObject","Resource":"arn:aws:s3:::site/*"}]}"#;
    assert!(parse(valid.as_bytes(), Some("site")).is_ok());
    for (old, new, named) in [
        (r#""Effect":"Deny""#, r#""Effect":"Deny","Effect":"Allow""#, "Effect appears twice"),
        (r#""Effect":"Deny""#, r#""Effect":"deny""#, "Effect"),
        (r#"{"Statement""#, r#"{"Version":"2030-01-01","Statement""#, "Version"),
        ("Principal", "NotPrincipal", "NotPrincipal"),
        ("Action", "NotAction", "NotAction"),
        (r#""*""#, r#"{"Service":"s3.amazonaws.com"}"#, "Service"),
        (r#""*""#, r#"{"AWS":"arn:aws:iam::1:root"}"#, "arn:aws:iam::1:root"),
        ("DeleteObject", "DeleteObjects", "s3:DeleteObjects is not implemented"),
        ("DeleteObject", "PutBucketPolicy", "read,write,admin"),
        ("site/*", "site", "does not apply to any Resource"),
        ("site/*", "other/*", "other/*"),
        ("site/*", "site/${aws:username}", "variable"),
        ("}]", r#","Condition":{"StringLikeIfExists":{"s3:prefix":"a"}}}]"#, "StringLikeIfExists"),
        ("}]", r#","Condition":{"StringLike":{"aws:Referer":"a"}}}]"#, "aws:Referer"),
        ("}]", r#","Condition":{"IpAddress":{"aws:SourceIp":"10.0.0.0/33"}}}]"#, "10.0.0.0/33"),
        ("}]", r#","Condition":{"Bool":{"aws:SecureTransport":"no"}}}]"#, "true or false"),
        ("}]", r#","Condition":{"Bool":{}}}]"#, "Bool"),
        ("}]", r#","Condition":{"IpAddress":{"aws:SourceIp":"100.64.3.0/2"}}}]"#, "64.0.0.0/2"),
        ("}]", r#","Condition":{"IpAddress":{"aws:SourceIp":"::ffff:10.0.0.1"}}}]"#, "IPv4"),
        ("}]", r#","Sid":{"Effect":"Deny"}}]"#, "Sid"),
    ] {
        let error = parse(valid.replacen(old, new, 1).as_bytes(), Some("site")).unwrap_err();
        assert!(error.contains(named), "{new}: {error}");
    }
}

#[test]
fn the_denials_of_two_policies_are_kept_once() {
    let mut rng = StdRng::seed_from_u64(55);
    let [allow, first, second] =
        ["Allow", "Deny", "Deny"].map(|effect| random_statement(&mut rng, effect));
    let text = |statements: &[&Value]| json!({ "Statement": statements }).to_string().into_bytes();
    let joined = only_denials([&text(&[&allow, &first]), &text(&[&first, &second])]);
    assert_eq!(
        serde_json::from_slice::<Value>(&joined).unwrap()["Statement"],
        json!([first, second])
    );
    assert!(only_denials([&text(&[&allow]), &[]]).is_empty());
}
