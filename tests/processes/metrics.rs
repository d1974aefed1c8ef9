//! The admin port: it serves valid Prometheus text, the metrics reflect the requests made, and access beyond loopback needs a certificate.

use std::collections::BTreeMap;
use std::fs;
use std::io::{self, Read, Write};
use std::net::TcpStream;
use std::path::Path;
use std::sync::Arc;

use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName};

use crate::dev::{Dev, directory};
use crate::site::Site;
use crate::until::{HANGS, until};

/// Metric values, keyed by name and labels exactly as they appear in the text.
pub(crate) type Series = BTreeMap<String, f64>;

/// The declaration of a metric family.
struct Family<'a> {
    name: &'a str,
    kind: &'a str,
}

impl Family<'_> {
    /// Whether a sample with this name belongs to the family.
    fn has(&self, name: &str) -> bool {
        let suffix = name.strip_prefix(self.name);
        match self.kind {
            "histogram" => matches!(suffix, Some("_bucket" | "_sum" | "_count")),
            _ => suffix == Some(""),
        }
    }
}

/// Parses the Prometheus exposition format strictly, and panics on anything that a scraper might reject.
fn parse(text: &str) -> Series {
    assert!(text.ends_with('\n'), "the last line ends, too");
    let (mut series, mut family, mut help) = (Series::new(), None, None);
    let mut families = Vec::new();
    for line in text.lines() {
        let mut words = line.splitn(4, ' ');
        match (words.next(), words.next(), words.next(), words.next()) {
            (Some("#"), Some("HELP"), Some(name), Some(_)) => help = Some(name),
            (Some("#"), Some("TYPE"), Some(name), Some(kind)) => {
                assert_eq!(help, Some(name), "help stands before the type");
                assert!(["counter", "gauge", "histogram"].contains(&kind), "{line}");
                assert!(kind != "counter" || name.ends_with("_total"), "{line}");
                assert!(!families.contains(&name), "{name} is announced once");
                families.push(name);
                family = Some(Family { name, kind });
            }
            _ => {
                let (named, value) = line.rsplit_once(' ').unwrap_or_else(|| panic!("{line}"));
                let name = checked_name(named);
                assert!(family.as_ref().is_some_and(|family| family.has(name)), "{line}");
                let value: f64 = value.parse().unwrap_or_else(|_| panic!("{line}"));
                assert!(value.is_finite() && value >= 0.0, "{line}");
                assert!(series.insert(named.to_owned(), value).is_none(), "twice: {line}");
            }
        }
    }
    check_histograms(&series);
    series
}

/// Checks the syntax of a series' labels, and returns its name.
fn checked_name(named: &str) -> &str {
    let is_word = |word: &str| {
        let is_sign = |sign: char| sign.is_ascii_alphanumeric() || sign == '_';
        !word.is_empty()
            && word.chars().all(is_sign)
            && !word.starts_with(|c: char| c.is_ascii_digit())
    };
    let (name, labels) = match named.split_once('{') {
        None => (named, None),
        Some((name, rest)) => (name, Some(rest.strip_suffix('}').expect("an end"))),
    };
    assert!(is_word(name), "{named}");
    // Kvorum's label values contain no commas or quotes.
    for label in labels.into_iter().flat_map(|labels| labels.split(',')) {
        let (label, value) = label.split_once('=').unwrap_or_else(|| panic!("{named}"));
        let value = value.strip_prefix('"').and_then(|value| value.strip_suffix('"'));
        assert!(is_word(label) && value.is_some_and(|value| !value.contains('"')), "{named}");
    }
    name
}

/// Checks that each histogram's buckets are cumulative, and that the last one equals its count.
fn check_histograms(series: &Series) {
    let mut last: BTreeMap<String, Vec<(f64, f64)>> = BTreeMap::new();
    for (named, value) in series {
        let Some((name, labels)) = named.split_once("_bucket{") else { continue };
        let (rest, bound) = labels.split_once("le=\"").expect("a bound");
        let bound = bound.trim_end_matches("\"}").replace("+Inf", "inf").parse().expect("a bound");
        let labels = rest.trim_end_matches(',');
        let count = if labels.is_empty() { String::new() } else { format!("{{{labels}}}") };
        last.entry(format!("{name}_count{count}")).or_default().push((bound, *value));
    }
    assert!(!last.is_empty(), "there are histograms");
    for (count, mut buckets) in last {
        buckets.sort_by(|left, right| left.0.total_cmp(&right.0));
        assert!(buckets.is_sorted_by(|left, right| left.1 <= right.1), "{count}");
        assert_eq!(buckets.last(), Some(&(f64::INFINITY, series[&count])), "{count}");
    }
}

/// Sends an HTTP GET, and returns the status line, the headers and the body.
pub(crate) fn request(
    mut stream: impl Read + Write,
    path: &str,
) -> io::Result<(String, String, String)> {
    stream.write_all(format!("GET {path} HTTP/1.1\r\nhost: node\r\n\r\n").as_bytes())?;
    let mut text = String::new();
    stream.read_to_string(&mut text)?;
    let (head, body) = text.split_once("\r\n\r\n").ok_or(io::ErrorKind::UnexpectedEof)?;
    let (status, head) = head.split_once("\r\n").ok_or(io::ErrorKind::UnexpectedEof)?;
    Ok((status.to_owned(), head.to_owned(), body.to_owned()))
}

pub(crate) fn connect(port: u16) -> TcpStream {
    let stream = TcpStream::connect(("127.0.0.1", port)).expect("a listener");
    stream.set_read_timeout(Some(HANGS)).expect("a timeout");
    stream
}

/// Each metric summed over the nodes with these admin ports.
pub(crate) fn figures(ports: &[u16]) -> Series {
    let mut all = Series::new();
    for port in ports {
        let (status, head, body) = request(connect(*port), "/metrics").expect("an answer");
        assert_eq!(status, "HTTP/1.1 200 OK");
        assert!(head.contains("content-type: text/plain; version=0.0.4"), "{head}");
        assert!(head.contains(&format!("content-length: {}", body.len())), "{head}");
        for (named, value) in parse(&body) {
            *all.entry(named).or_default() += value;
        }
    }
    all
}

#[test]
fn metrics_can_be_scraped_and_reflect_the_requests() {
    let home = directory();
    let dev = Dev::start(home.path(), 3);
    let ports = dev.admin_ports();
    let before = figures(&ports);
    for key in ["a", "b", "c"] {
        dev.kv(&["put", key, "value"]).expect(0);
    }
    dev.kv(&["get", "a"]).expect(0);
    dev.kv(&["get", "never written"]).expect(1);
    dev.kv(&["delete", "a"]).expect(0);
    let nowhere = dev.kv(&["put", "a", "value", "--bucket", "nowhere"]);
    assert_ne!(nowhere.code, Some(0));
    let after = until("the third owners have the keys, too, and all have indexed them", || {
        Some(figures(&ports)).filter(|after| after["kvorum_store_keys"] >= 9.0)
    });
    let moved = |named: &str| after.get(named).unwrap_or(&0.0) - before.get(named).unwrap_or(&0.0);
    for (named, by) in [
        ("kvorum_requests_total{operation=\"put\",result=\"ok\"}", 3.0),
        ("kvorum_requests_total{operation=\"get\",result=\"ok\"}", 2.0),
        ("kvorum_requests_total{operation=\"delete\",result=\"ok\"}", 1.0),
        ("kvorum_request_seconds_count{operation=\"get\"}", 2.0),
        ("kvorum_quorums_total{kind=\"write\",outcome=\"met\"}", 4.0),
        ("kvorum_writes_applied_total", 4.0),
        ("kvorum_requests_refused_total", 1.0),
    ] {
        assert!(moved(named) >= by, "{named}: {} and not {by}", moved(named));
    }
    for named in ["kvorum_store_records_total", "kvorum_store_appended_bytes_total"] {
        assert!(moved(named) >= 8.0, "{named}: {}", moved(named));
    }
    let counts = after.keys().filter(|named| named.starts_with("kvorum_request_seconds_count"));
    for named in counts {
        let operation = named.trim_start_matches("kvorum_request_seconds_count{");
        let of_operation = format!("kvorum_requests_total{{{}", operation.trim_end_matches('}'));
        let all = after.iter().filter(|(other, _)| other.starts_with(&of_operation));
        assert_eq!(all.map(|(_, value)| value).sum::<f64>(), after[named], "{named}");
    }
    assert!(moved("process_cpu_seconds_total") >= 0.0);

    let (status, _, body) = request(connect(ports[0]), "/healthz").expect("an answer");
    assert_eq!((status.as_str(), body.as_str()), ("HTTP/1.1 200 OK", "ok\n"));
    let (status, _, _) = request(connect(ports[0]), "/").expect("an answer");
    assert_eq!(status, "HTTP/1.1 404 Not Found");
    let readiness = || request(connect(ports[0]), "/readyz").expect("an answer");
    let (status, _, reason) = readiness();
    assert_eq!((status.as_str(), reason.starts_with("ready: ")), ("HTTP/1.1 200 OK", true));
    dev.kill_node(1);
    dev.kill_node(2);
    until("a node that is alone is not ready", || {
        let (status, _, reason) = readiness();
        (status.contains("503") && reason.starts_with("below quorum")).then_some(())
    });
    dev.stop();
}

/// A TLS client configuration with the CA from the directory `authority`, and optionally the certificate from `identity`.
fn tls(authority: &Path, identity: Option<&Path>) -> Arc<rustls::ClientConfig> {
    let read = |directory: &Path, name| std::fs::read(directory.join(name)).expect("readable");
    let mut roots = rustls::RootCertStore::empty();
    let root = CertificateDer::from_pem_slice(&read(authority, "authority.pem")).expect("PEM");
    roots.add(root).expect("an authority");
    let provider = kvorum_client::crypto_provider();
    let tls = rustls::ClientConfig::builder_with_provider(provider)
        .with_protocol_versions(&[&rustls::version::TLS13])
        .expect("TLS 1.3")
        .with_root_certificates(roots);
    Arc::new(match identity {
        None => tls.with_no_client_auth(),
        Some(directory) => {
            let chain = CertificateDer::from_pem_slice(&read(directory, "client.pem"));
            let key = PrivateKeyDer::from_pem_slice(&read(directory, "client.key")).expect("PEM");
            tls.with_client_auth_cert(vec![chain.expect("PEM")], key).expect("a certificate")
        }
    })
}

#[test]
fn beyond_loopback_metrics_need_a_certificate_of_the_cluster() {
    let (site, foreign) = (Site::start(1), Site::make(1));
    let (admin, name) = (site.base("n1") + 2, format!("{}.node.kvorum.internal", site.id("n1")));
    let ask_as = |name: &str, tls: Arc<rustls::ClientConfig>, path: &str| {
        let name = ServerName::try_from(name.to_owned()).expect("a DNS name");
        let client = rustls::ClientConnection::new(tls, name).expect("a configuration");
        request(rustls::StreamOwned::new(client, connect(admin)), path)
    };
    let ask = |tls, path: &str| ask_as(&name, tls, path);
    let (ours, other) = (site.directory("client"), foreign.directory("client"));

    // A scraper uses a metrics-only certificate, and the same server name for all nodes.
    let scraper = site.directory("prometheus");
    site.cert("create prometheus --for metrics --ca authority").expect(0);
    let scraped = ask_as("metrics.kvorum.internal", tls(&scraper, Some(&scraper)), "/metrics");
    assert_eq!(scraped.expect("an answer").0, "HTTP/1.1 200 OK");
    fs::copy(ours.join("config.toml"), scraper.join("config.toml")).expect("copied");
    let status = ["status", "--timeout", "3s", "--config", "cluster/prometheus/config.toml"];
    assert_ne!(site.kv(&status).code, Some(0), "it opens nothing else");

    let (status, _, body) = ask(tls(&ours, Some(&ours)), "/metrics").expect("an answer");
    assert_eq!(status, "HTTP/1.1 200 OK");
    assert_eq!(parse(&body)["kvorum_starts_total"], 1.0);
    let (_, _, body) = ask(tls(&ours, Some(&ours)), "/healthz").expect("an answer");
    assert_eq!(body, "ok\n");

    for path in ["/metrics", "/healthz"] {
        let told = [ask(tls(&ours, None), path), ask(tls(&ours, Some(&other)), path)];
        assert!(told.iter().all(Result::is_err), "without a certificate: {told:?}");
        assert!(request(connect(admin), path).is_err(), "in the clear");
    }
}

#[test]
fn a_node_that_has_lost_its_whole_directory_is_not_ready_without_its_fragments() {
    let mut site = Site::start(3);
    fs::write(site.home().join("large"), vec![7; 2_000_000]).expect("written");
    site.patiently(&["put", "large", "--file", "large"]);
    site.is_healthy();
    site.kv(&["tasks", "pause", "reconstruction"]).expect(0);
    site.kill("n1");
    for name in ["log", "index", "facts", "STARTS"] {
        let path = site.directory("n1").join(name);
        fs::remove_dir_all(&path).or_else(|_| fs::remove_file(&path)).expect("removed");
    }
    site.start_node("n1");
    site.is_logged("n1", "rebuild finished");
    let reason = || readiness(&site, "n1");
    until("n1 waits for its fragments", || {
        let reason = reason();
        assert!(!reason.starts_with("ready"), "reconstruction is paused");
        reason.starts_with("checking fragments").then_some(())
    });
    site.patiently(&["tasks", "resume"]);
    until("n1 is ready", || reason().starts_with("ready").then_some(()));
}

#[test]
fn a_node_that_has_lost_only_its_segments_is_not_ready_before_the_hints_are_delivered() {
    let mut site = Site::start(3);
    site.patiently(&["put", "cart", "milk", "-w", "3"]);
    site.kv(&["hints", "pause"]).expect(0);
    site.stop("n1");
    for entry in fs::read_dir(site.directory("n1").join("log")).expect("a log") {
        let path = entry.expect("an entry").path();
        if path.extension().is_some_and(|ending| ending == "main") {
            fs::remove_file(path).expect("removed");
        }
    }
    site.start_node("n1");
    site.is_logged("n1", "rebuild finished");
    assert!(site.directory("n1").join("NEW_DISK").exists());
    assert!(!readiness(&site, "n1").starts_with("ready"));
    site.patiently(&["hints", "resume"]);
    until("n1 is ready", || readiness(&site, "n1").starts_with("ready").then_some(()));
}

/// The line with which a node answers `/readyz`.
pub(crate) fn readiness(site: &Site, node: &str) -> String {
    get_over_tls(site, node, "/readyz")
}

/// The metrics of a node whose admin port requires a certificate.
pub(crate) fn metrics_of(site: &Site, node: &str) -> Series {
    parse(&get_over_tls(site, node, "/metrics"))
}

fn get_over_tls(site: &Site, node: &str, path: &str) -> String {
    let ours = site.directory("client");
    let name = ServerName::try_from("metrics.kvorum.internal").expect("a DNS name");
    let client = rustls::ClientConnection::new(tls(&ours, Some(&ours)), name).expect("TLS");
    let stream = rustls::StreamOwned::new(client, connect(site.base(node) + 2));
    request(stream, path).expect("an answer").2
}

#[test]
fn an_owner_that_is_being_rebuilt_is_no_voter_for_readiness() {
    let mut site = crate::consensus::site(3);
    site.is_healthy();
    site.stop("n3");
    site.stop("n2");
    for name in ["log", "index"] {
        fs::remove_dir_all(site.directory("n2").join(name)).expect("removed");
    }
    site.start_node("n2");
    let sees_n2 = || site.kv(&["status", "--json"]).text().contains("refilling");
    until("n2 is being rebuilt", || sees_n2().then_some(()));
    site.patiently(&["put", "sloppy", "works"]);
    until("n1 is below quorum", || {
        readiness(&site, "n1").starts_with("below quorum").then_some(())
    });

    site.start_node("n3");
    until("n2 is ready", || readiness(&site, "n2").starts_with("ready").then_some(()));
    assert!(!site.directory("n2").join("NEW_DISK").exists());
    site.stop("n3");
    until("n3 is down", || (site.kv(&["status"]).code == Some(10)).then_some(()));
    until("n1 is ready", || readiness(&site, "n1").starts_with("ready").then_some(()));
}
