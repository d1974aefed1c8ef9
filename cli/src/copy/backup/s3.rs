//! Opens a repository in an S3 store, with the `AWS_` variables checked first. The library panics on some wrong values, and ignores others.

use std::sync::Arc;
use std::time::Duration;
use std::{env, fs};

use base64::Engine;
use base64::engine::general_purpose::STANDARD as BASE64;
use hyper_util::client::proxy::matcher::Matcher;
use object_store::aws::{AmazonS3, AmazonS3Builder, AmazonS3ConfigKey};
use object_store::path::Path;
use object_store::prefix::PrefixStore;
use object_store::{ClientConfigKey, CredentialProvider, Error, RetryConfig};
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;
use tokio::time::timeout;

use crate::copy::backup::credentials::{CheckedCredentials, TokenFile, UnusableToken, WORD_BYTES};
use crate::copy::backup::proxy_pages::CheckingConnector;
use crate::copy::backup::repository::Repository;
use crate::copy::backup::store_error::root_cause;
use crate::terminal::exit_code::ExitCode;
use crate::terminal::failure::{Failure, Outcome};

/// The default time for one request: enough for a part of 64 MiB at 1 Mbit/s.
const TIMEOUT: Duration = Duration::from_secs(600);

/// The default time for connecting. It includes the lookup, which waits five seconds for each name server that is down.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(15);

const LONGEST_TIMEOUT: Duration = Duration::from_secs(100 * 365 * 24 * 3_600);

/// How long the store may take for its first answer.
const FIRST_ANSWER: Duration = Duration::from_secs(30);

/// All variables of one of these sets must be there. The library would otherwise ask the cloud's metadata service, and hang elsewhere.
const CREDENTIALS: [&[&str]; 5] = [
    &["AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY"],
    &["AWS_WEB_IDENTITY_TOKEN_FILE", "AWS_ROLE_ARN"],
    &["AWS_CONTAINER_CREDENTIALS_RELATIVE_URI"],
    &["AWS_CONTAINER_CREDENTIALS_FULL_URI", "AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE"],
    &["AWS_METADATA_ENDPOINT"],
];

/// These go into headers and URLs.
const WORDS: [&str; 6] = [
    "AWS_ACCESS_KEY_ID",
    "AWS_SECRET_ACCESS_KEY",
    "AWS_SESSION_TOKEN",
    "AWS_TOKEN",
    "AWS_REGION",
    "AWS_DEFAULT_REGION",
];

/// The store's address, in the order of precedence.
const ENDPOINTS: [&str; 3] = ["AWS_ENDPOINT_URL_S3", "AWS_ENDPOINT_URL", "AWS_ENDPOINT"];

/// A valid address of a proxy, to which no request is sent.
const UNUSED_PROXY: &str = "http://unused.invalid";

const OTHER_URLS: [&str; 3] =
    ["AWS_ENDPOINT_URL_STS", "AWS_METADATA_ENDPOINT", "AWS_CONTAINER_CREDENTIALS_FULL_URI"];

fn variable(name: &str) -> Option<String> {
    env::var_os(name).map(|it| it.to_string_lossy().into_owned())
}

fn is_set(name: &&str) -> bool {
    variable(name).is_some_and(|it| !it.is_empty())
}

fn setting_of(variable: &str) -> Option<AmazonS3ConfigKey> {
    variable.to_ascii_lowercase().parse().ok().filter(|_| variable.starts_with("AWS_"))
}

/// Leaves out empty variables. The library would take them as set, and choose other credentials than those that were checked.
fn builder_from_variables() -> AmazonS3Builder {
    let mut builder = AmazonS3Builder::new();
    for (name, value) in env::vars_os() {
        let (Some(name), Some(value)) = (name.to_str(), value.to_str()) else { continue };
        if let Some(setting) = setting_of(name).filter(|_| !value.is_empty()) {
            builder = builder.with_config(setting, value);
        }
    }
    builder
}

pub(super) async fn open(name: &str, (bucket, path): (&str, &str)) -> Outcome<Repository> {
    check_bucket(name, bucket)?;
    check_are_text()?;
    check_credentials(name)?;
    check_timeouts()?;
    check_frame_size()?;
    check_encryption()?;
    let given = check_urls(name, bucket)?;
    check_proxies(&given)?;
    // After a virtual host, the library makes a last slash part of every file's name, and listings then miss the files.
    let endpoint = given.trim_end_matches('/');
    let repository = open_at(endpoint, name, (bucket, path)).await?;
    if endpoint != given && is_virtual_host(endpoint, bucket) {
        // An earlier release has stored backups under such names.
        let with_slash = open_at(&given, name, (bucket, path)).await?;
        if with_slash.has_first_backup().await? {
            return Ok(with_slash);
        }
    }
    Ok(repository)
}

/// The library takes only text. Without one of their variables, it would choose other credentials than those that were checked.
fn check_are_text() -> Outcome<()> {
    for (name, value) in env::vars_os() {
        let name = name.to_string_lossy();
        if setting_of(&name).is_some() && value.to_str().is_none() {
            return Err(Failure::usage(format!("{name} is not UTF-8"))
                .advise("If it names a file, rename that file or link to it."));
        }
    }
    Ok(())
}

/// The library ignores a key unless its kind of encryption is set too, and would store the backup without that key.
fn check_encryption() -> Outcome<()> {
    let kind = variable("AWS_SERVER_SIDE_ENCRYPTION").unwrap_or_default();
    // The library's own message names a value that it refuses.
    if !["", "AES256", "aws:kms", "aws:kms:dsse", "sse-c"].contains(&&*kind) {
        return Err(Failure::usage(format!("AWS_SERVER_SIDE_ENCRYPTION cannot be {kind:?}"))
            .advise("Use AES256, aws:kms, aws:kms:dsse or sse-c."));
    }
    let kinds = [("AWS_SSE_KMS_KEY_ID", "aws:kms"), ("AWS_SSE_CUSTOMER_KEY_BASE64", "sse-c")];
    for (key, needed) in kinds {
        if is_set(&key) && !kind.starts_with(needed) {
            let message =
                format!("{key} has no effect without AWS_SERVER_SIDE_ENCRYPTION={needed}");
            return Err(Failure::usage(message).advise("Set that, or unset the key."));
        }
    }
    let name = "AWS_SSE_CUSTOMER_KEY_BASE64";
    if variable(name).is_some_and(|key| BASE64.decode(key).is_err()) {
        return Err(Failure::usage(format!("{name} is not Base64"))
            .advise("Keep the padding with =, and remove any line end."));
    }
    Ok(())
}

/// What to do about a store whose issuer is unknown. The library ignores an `SSL_CERT_FILE` that it cannot use.
pub(super) fn authority_advice() -> String {
    let Some(file) = env::var_os("SSL_CERT_FILE").filter(|it| !it.is_empty()) else {
        return "Name the store's certificate authority in SSL_CERT_FILE. AWS_CA_BUNDLE is not read.".into();
    };
    let fault = match fs::read(&file) {
        Ok(text) => fault_of_authorities(&text).to_owned(),
        Err(error) => format!("cannot be read: {error}"),
    };
    format!("SSL_CERT_FILE names {}, which {fault}.", file.display())
}

/// Why a file of certificate authorities has not made the store trusted.
fn fault_of_authorities(text: &[u8]) -> &'static str {
    let read = CertificateDer::pem_slice_iter(text).flatten().count();
    let present = String::from_utf8_lossy(text).matches("CERTIFICATE-----").count() / 2;
    if read < present {
        "has a certificate that is not read. Each must begin with the line -----BEGIN CERTIFICATE-----, without a byte order mark"
    } else if read > 0 {
        "lacks the store's certificate authority"
    } else {
        "has no certificate in PEM"
    }
}

/// The library adds a timeout to the current time, and panics if the sum overflows. It reports other wrong values itself.
fn check_timeouts() -> Outcome<()> {
    for name in env::vars_os().filter_map(|(name, _)| name.into_string().ok()) {
        if name.starts_with("AWS_")
            && is_time(&name)
            && variable(&name).is_some_and(|it| is_endless(&it))
        {
            return Err(Failure::usage(format!("{name} is longer than 100 years"))
                .advise("Write a time such as 600s."));
        }
    }
    Ok(())
}

/// The library panics on a size that HTTP/2 does not allow.
fn check_frame_size() -> Outcome<()> {
    let name = "AWS_HTTP2_MAX_FRAME_SIZE";
    let is_allowed =
        |size: &str| size.parse().is_ok_and(|it: u32| (1 << 14..1 << 24).contains(&it));
    if variable(name).is_some_and(|it| !it.is_empty() && !is_allowed(&it)) {
        return Err(Failure::usage(format!("{name} must be a number from 16384 to 16777215")));
    }
    Ok(())
}

/// The parser itself panics if the terms add up to just over its limit, so the sum is checked after each term.
fn is_endless(time: &str) -> bool {
    let is_too_long = |text| humantime::parse_duration(text).is_ok_and(|it| it > LONGEST_TIMEOUT);
    let starts = time.match_indices(char::is_numeric).map(|(index, _)| index);
    let mut ends =
        starts.filter(|end| !time[..*end].ends_with(|it: char| it.is_numeric() || it == '.'));
    ends.any(|end| is_too_long(&time[..end])) || is_too_long(time)
}

fn is_plain_http(endpoint: &str) -> bool {
    endpoint.to_ascii_lowercase().starts_with("http://")
}

fn is_virtual_host(endpoint: &str, bucket: &str) -> bool {
    endpoint.contains(&format!("://{bucket}."))
}

async fn open_at(endpoint: &str, name: &str, (bucket, path): (&str, &str)) -> Outcome<Repository> {
    // This fails only if a provider is installed already.
    let _ = Arc::unwrap_or_clone(kvorum_client::crypto_provider()).install_default();
    let forbids_http = variable("AWS_ALLOW_HTTP").is_some_and(|it| {
        !["1", "true", "on", "yes", "y"].contains(&&*it.trim().to_ascii_lowercase())
    });
    if forbids_http && is_plain_http(endpoint) {
        return Err(Failure::usage(
            "the store's address has no TLS, and AWS_ALLOW_HTTP is not true",
        )
        .advise("Give an address that begins with https://, or unset that variable."));
    }
    // Plain HTTP is used only if the endpoint's URL says so, and never after a redirect from HTTPS.
    // Some stores lack DeleteObjects, which would not save a request here.
    let mut builder = builder_from_variables()
        .with_bucket_name(bucket)
        .with_allow_http(is_plain_http(endpoint))
        .with_http_connector(CheckingConnector)
        .with_disable_bulk_delete(true);
    if ENDPOINTS.iter().any(|it| variable(it).is_some()) {
        // Of two variables for this setting, the library would take the later one in the environment.
        builder =
            builder.with_endpoint(endpoint).with_config(AmazonS3ConfigKey::S3Endpoint, endpoint);
        // With AWS_VIRTUAL_HOSTED_STYLE_REQUEST, the library assumes that the endpoint names the bucket, and leaves it out of the path.
        if !is_virtual_host(endpoint, bucket) {
            builder = builder.with_virtual_hosted_style_request(false);
        }
    }
    for (variable, setting, default) in [
        ("AWS_TIMEOUT", ClientConfigKey::Timeout, TIMEOUT),
        ("AWS_CONNECT_TIMEOUT", ClientConfigKey::ConnectTimeout, CONNECT_TIMEOUT),
    ] {
        if !is_set(&variable) {
            let seconds = format!("{}s", default.as_secs());
            builder = builder.with_config(AmazonS3ConfigKey::Client(setting), seconds);
        }
    }
    // The library cannot be set up on a machine without root certificates, which plain HTTP does not need.
    if is_plain_http(endpoint) && builder.clone().build().is_err() {
        builder = builder
            .with_config(AmazonS3ConfigKey::Client(ClientConfigKey::NoSystemCertificates), "true");
    }
    let unusable = |error| unusable(name, &error);
    let path = Path::parse(path).map_err(|error| unusable(error.into()))?;
    let repository_in = |store: AmazonS3| {
        Repository::new(Arc::new(PrefixStore::new(store, path.clone())), name, None)
    };
    // A container's or an instance's service is local. A proxy would see its secrets, or answer with the role of its own machine.
    let asks_sts = chosen_credentials().is_some_and(|it| it.contains(&"AWS_ROLE_ARN"));
    let for_credentials = if asks_sts { builder.clone() } else { without_proxy(builder.clone()) };
    let credentials =
        Arc::new(CheckedCredentials::new(for_credentials, token_file()).map_err(unusable)?);
    let builder = builder.with_credentials(credentials.clone());
    let store = builder.clone().build().map_err(unusable)?;
    check_services(&repository_in(store), &credentials, endpoint).await?;
    // The repository repeats requests itself. The library would send the same signature again, which stores refuse after 15 minutes.
    let no_retries = RetryConfig { max_retries: 0, ..RetryConfig::default() };
    let store = builder.with_retry(no_retries).build().map_err(unusable)?;
    Ok(repository_in(store).renewing(credentials))
}

fn unusable(name: &str, error: &Error) -> Failure {
    let cause = root_cause(error);
    let advice = cause.contains("No CA certificates").then(authority_advice);
    Failure::usage(format!("cannot open {name}: {cause}"))
        .advise_all(advice)
        .advise_all(quoted_variables(&cause))
}

/// Advice on the variables whose value an error quotes. The library does not know their names.
fn quoted_variables(cause: &str) -> Vec<String> {
    let mut advice = Vec::new();
    for (name, value) in env::vars_os() {
        let (name, value) = (name.to_string_lossy(), value.to_string_lossy());
        if setting_of(&name).is_none() || !cause.contains(&format!("\"{value}\"")) {
            continue;
        }
        advice.push(match is_time(&name) {
            true => format!("Give {name} a time such as 600s."),
            false => format!("Correct {name}, or unset it."),
        });
    }
    advice
}

fn is_time(variable: &str) -> bool {
    variable.ends_with("_TIMEOUT") || variable.ends_with("_INTERVAL")
}

/// A proxy that no request uses replaces those of the environment.
fn without_proxy(builder: AmazonS3Builder) -> AmazonS3Builder {
    builder.with_proxy_url(UNUSED_PROXY).with_proxy_excludes("*")
}

/// Lets a mistyped address of the store or of the credentials' source fail within seconds. A service that answers with an error of its
/// own is waited for.
async fn check_services(
    repository: &Repository,
    credentials: &CheckedCredentials,
    endpoint: &str,
) -> Outcome<()> {
    let silent = |service: &str| {
        Failure::unavailable(format!("cannot open {}: {service} does not answer", repository.name))
    };
    let fetched = timeout(FIRST_ANSWER, credentials.get_credential()).await;
    let answer = fetched
        .map_err(|_| silent("the source of the credentials").advise(credentials_advice()))?;
    repository.check_first_answer(answer)?;
    let answer = timeout(FIRST_ANSWER, repository.check_answers()).await;
    answer.unwrap_or_else(|_| Err(silent(endpoint))).map_err(|it| advise_on_route(it, endpoint))
}

/// The library's errors mention neither a proxy nor a redirect that it has followed.
fn advise_on_route(failure: Failure, endpoint: &str) -> Failure {
    let is_intercepted = |store| Matcher::from_env().intercept(&store).is_some();
    let uses_proxy =
        is_set(&"AWS_PROXY_URL") || endpoint.parse::<hyper::Uri>().is_ok_and(is_intercepted);
    if failure.code() == ExitCode::Unavailable && uses_proxy {
        failure.advise("The request has gone to the proxy in AWS_PROXY_URL, HTTPS_PROXY, HTTP_PROXY or ALL_PROXY. Check that proxy too.")
    } else if failure.message().contains("AccessDenied") {
        failure.advise("Check the key's rights. If AWS_ENDPOINT_URL redirects to another host or port, give the final address.")
    } else {
        failure
    }
}

/// The variables from which the library takes the credentials.
fn chosen_credentials() -> Option<&'static [&'static str]> {
    CREDENTIALS.into_iter().find(|set| set.iter().all(is_set))
}

pub(super) fn credentials_advice() -> String {
    let variables = chosen_credentials().unwrap_or_default();
    let advice = format!("Check {}.", variables.join(" and "));
    if variables.contains(&"AWS_ROLE_ARN") {
        return format!("{advice} AWS_ENDPOINT_URL_STS must be an HTTPS address, if it is set.");
    }
    advice
}

/// The library would ignore a proxy whose address it cannot read, and connect to the store directly.
fn check_proxies(endpoint: &str) -> Outcome<()> {
    let Ok(store) = endpoint.parse::<hyper::Uri>() else { return Ok(()) };
    let is_used = |proxy: &str, excluded: &str| {
        Matcher::builder().all(proxy).no(excluded).build_lossy().intercept(&store).is_some()
    };
    let mistyped = |name: &str| {
        // The value may contain a password.
        Failure::usage(format!("{name} is not the address of a proxy"))
            .advise("Write it like http://proxy.example.com:3128, without a line end, and percent-encode a password. Or unset it.")
    };
    if let Some(proxy) = variable("AWS_PROXY_URL").filter(|it| !it.is_empty()) {
        return if is_used(&proxy, "") { Ok(()) } else { Err(mistyped("AWS_PROXY_URL")) };
    }
    let names = match is_plain_http(endpoint) {
        true => ["HTTP_PROXY", "http_proxy", "ALL_PROXY", "all_proxy"],
        false => ["HTTPS_PROXY", "https_proxy", "ALL_PROXY", "all_proxy"],
    };
    let is_excluded = !is_used(UNUSED_PROXY, &hosts_without_proxy());
    // The library ignores an address that it cannot parse, and replaces a wrong port by the default one.
    let proxy = Matcher::from_env().intercept(&store);
    let is_valid = proxy.is_some_and(|it| reqwest::Url::parse(&it.uri().to_string()).is_ok());
    let is_mistyped = names.iter().any(is_set) && !is_excluded && !is_valid;
    // An empty variable hides its twin in lower case.
    match names.into_iter().find(|name| variable(name).is_some()) {
        Some(name) if is_mistyped => Err(mistyped(name)),
        _ => Ok(()),
    }
}

fn hosts_without_proxy() -> String {
    variable("NO_PROXY").or(variable("no_proxy")).unwrap_or_default()
}

/// The library pastes the bucket into each URL, where a `?` or `#` would cut off the file's path. Ceph writes `TENANT:BUCKET`.
fn check_bucket(name: &str, bucket: &str) -> Outcome<()> {
    let is_allowed = |it: &char| it.is_ascii_alphanumeric() || "._-:".contains(*it);
    let Some(wrong) = bucket.chars().find(|it| !is_allowed(it)) else { return Ok(()) };
    Err(Failure::usage(format!("cannot open {name}: a bucket's name cannot contain {wrong:?}"))
        .advise(
            "Write s3://BUCKET/PATH. Give the store's settings in AWS_REGION and AWS_ENDPOINT_URL.",
        ))
}

/// The file with the token for the chosen credential service, if that needs one.
fn token_file() -> Option<TokenFile> {
    match chosen_credentials()? {
        [file @ "AWS_WEB_IDENTITY_TOKEN_FILE", _] => variable(file).map(TokenFile::WebIdentity),
        [_, file @ "AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE"] => {
            variable(file).map(TokenFile::Container)
        }
        _ => None,
    }
}

fn check_credentials(name: &str) -> Outcome<()> {
    for word in WORDS {
        if variable(word).is_some_and(|it| !it.bytes().all(|byte| byte.is_ascii_graphic())) {
            return Err(Failure::usage(format!(
                "{word} contains a line end, a space or another character that it cannot have"
            ))
            .advise(
                "If it comes from a file, check that the file's lines do not end with CR LF.",
            ));
        }
    }
    for name in ["AWS_ROLE_ARN", "AWS_ROLE_SESSION_NAME"] {
        if variable(name).is_some_and(|it| it.len() > WORD_BYTES) {
            return Err(Failure::usage(format!("{name} is longer than {WORD_BYTES} bytes")));
        }
    }
    for header in ["AWS_DEFAULT_CONTENT_TYPE", "AWS_SSE_KMS_KEY_ID"] {
        if variable(header).is_some_and(|it| it.contains(char::is_control) || !it.is_ascii()) {
            return Err(Failure::usage(format!(
                "{header} contains a line end, or a character that is not ASCII"
            )));
        }
    }
    if let Some(file) = token_file() {
        file.check().map_err(|fault| {
            let advice = match fault {
                UnusableToken::LineEnd(_) => "Remove it.",
                UnusableToken::TooLong(_) => "Check AWS_WEB_IDENTITY_TOKEN_FILE.",
            };
            Failure::usage(fault.to_string()).advise(advice)
        })?;
    }
    if chosen_credentials().is_some() {
        return Ok(());
    }
    let set = CREDENTIALS.into_iter().find(|set| is_set(&set[0])).unwrap_or(CREDENTIALS[0]);
    Err(Failure::usage(format!("there are no credentials for {name}"))
        .advise(format!("Set {}.", set.join(" and "))))
}

/// Returns the store's endpoint.
fn check_urls(name: &str, bucket: &str) -> Outcome<String> {
    let is_url = |url: &str| {
        url.parse::<hyper::Uri>().is_ok_and(|it| matches!(it.scheme_str(), Some("http" | "https")))
            && reqwest::Url::parse(url).is_ok()
    };
    let endpoint = ENDPOINTS.into_iter().find(|it| variable(it).is_some());
    for url in endpoint.into_iter().chain(OTHER_URLS) {
        if let Some(wrong) = variable(url).filter(|it| !is_url(it)) {
            return Err(Failure::usage(format!(
                "cannot open {name}: {url} is {wrong:?}, which is not an HTTP URL"
            ))
            .advise("Write it like https://s3.example.com:9000."));
        }
    }
    let region =
        variable("AWS_REGION").or(variable("AWS_DEFAULT_REGION")).unwrap_or("us-east-1".into());
    let endpoint =
        endpoint.and_then(variable).unwrap_or(format!("https://s3.{region}.amazonaws.com"));
    if endpoint.contains(['?', '#']) {
        return Err(Failure::usage(format!(
            "cannot open {name}: the store's address cannot contain ? or #"
        ))
        .advise("Write AWS_ENDPOINT_URL like https://s3.example.com:9000."));
    }
    match is_url(&format!("{endpoint}/{bucket}")) {
        true => Ok(endpoint),
        false => Err(Failure::usage(format!(
            "cannot open {name}: {endpoint}/{bucket} is not an HTTP URL"
        ))),
    }
}
