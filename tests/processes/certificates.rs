//! Renewing and revoking certificates in a running cluster. `documents.rs` tests the procedures in the manual.

use std::fs;
use std::time::{Duration, SystemTime};

use kvorum_node::identity::{AUTHORITY_FILE, ClusterAuthority, PeerName};
use kvorum_node::provision::{AUTHORITY_KEY_FILE, renew_certificate};
use serde_json::Value;

use crate::joining::copy;
use crate::kv;
use crate::metrics::{connect, request};
use crate::site::{NODES, Site};
use crate::until::{repeat_during, until};

/// Renews the certificates of all nodes and the client, and waits until the nodes use them.
fn renew(site: &Site, valid: &str) {
    let renewed = |who: &str| {
        let run = site.cert(&format!("renew --json --dir {who} --ca authority --expires {valid}"));
        run.expect(0).json()["certificates"][0]["expires_at_ms"].as_u64().expect("a date")
    };
    renewed("client");
    let expected = NODES.map(renewed);
    until("every node uses its new certificate", || {
        let status: Value = serde_json::from_slice(&site.kv(&["status", "--json"]).stdout).ok()?;
        let told = |node: usize| &status["nodes"][node]["figures"]["certificate_expires_at_ms"];
        (0..3).all(|node| *told(node) == expected[node]).then_some(())
    });
}

/// A node's metric from `kv diag`.
pub(crate) fn figure(diagnosis: &Value, node: &str, series: &str) -> Option<f64> {
    let text = diagnosis["nodes"][node]["metrics"].as_str()?;
    text.lines().find_map(|line| line.strip_prefix(series)?.trim().parse().ok())
}

/// Checks that every node accepts a new connection over each transport.
fn all_answer(site: &Site) {
    for place in NODES.map(|name| site.endpoint(name)) {
        for scheme in ["tls", "quic"] {
            let endpoint = format!("{scheme}://{place}");
            let read = site.kv(&["get", "renewed", "--endpoint", &endpoint]);
            assert_eq!(read.expect(0).text(), "again and again", "{endpoint}");
        }
    }
}

/// Starts the nodes with certificates that expire sooner than `kv cert renew` allows, and returns a time by which they have expired.
///
/// A node also starts with an expired certificate, so a slow machine does no harm.
fn start_short_lived(site: &mut Site) -> SystemTime {
    let (now, valid) = (SystemTime::now(), Duration::from_secs(6));
    let read = |file| fs::read_to_string(site.directory("authority").join(file)).expect("readable");
    let ca = ClusterAuthority::reopen(&read(AUTHORITY_FILE), &read(AUTHORITY_KEY_FILE), now);
    let ca = ca.expect("an authority");
    for name in NODES {
        let (files, id) = (site.directory(name).join("certificates"), site.id(name));
        renew_certificate(&files, PeerName::Node(id), &ca, valid, now).expect("renewed");
        site.start_node(name);
    }
    NODES.iter().for_each(|name| site.is_logged(name, "ready"));
    // A certificate is still valid during its last second.
    now + valid + Duration::from_secs(1)
}

#[test]
fn certificates_are_renewed_under_load_and_nothing_fails() {
    let mut site = Site::make(3);
    let expiry = start_short_lived(&mut site);
    renew(&site, "30d");
    site.is_healthy();
    site.kv(&["put", "renewed", "again and again"]).expect(0);
    // The load uses both long-lived connections and a new connection per request.
    let bench = || {
        let line =
            "bench run mixed --keys 300 --in-flight 8 --time 3s --warmup 1ms --timeout 30s --json";
        let report = site.kv(&line.split(' ').collect::<Vec<_>>()).expect(0).json();
        for operation in report["workloads"][0]["operations"].as_array().expect("a list") {
            assert!(operation["count"].as_u64() > Some(0), "{operation}");
            assert_eq!(operation["failures"], serde_json::json!({}), "{operation}");
        }
    };
    let mut count = 0;
    let requests = || {
        count += 1;
        site.kv(&["put", "counted", &count.to_string()]).expect(0);
        assert_eq!(site.kv(&["get", "counted"]).expect(0).text(), count.to_string());
    };
    let renewals = || ["60d", "90d"].iter().for_each(|valid| renew(&site, valid));
    repeat_during(bench, || repeat_during(requests, renewals));
    let diagnosis = site.kv(&["diag", "--json"]).expect(0).json();
    for node in NODES {
        let series = |result| format!("kvorum_certificate_renewals_total{{result=\"{result}\"}}");
        assert_eq!(figure(&diagnosis, node, &series("taken")), Some(3.0));
        assert_eq!(figure(&diagnosis, node, &series("refused")), Some(0.0));
    }
    until("the short-lived certificates have expired", || {
        (SystemTime::now() > expiry).then_some(())
    });
    all_answer(&site);
    // A restarted node can connect to the nodes that kept running, and they to it.
    site.stop("n2");
    site.start_node("n2");
    site.is_healthy();
    all_answer(&site);
}

/// Waits until the node answers, and returns whether it rejects the operator's certificate as revoked.
fn is_refused(site: &Site, who: &str, node: &str) -> bool {
    let (config, endpoint) = (format!("cluster/{who}/config.toml"), site.endpoint(node));
    until("the node answers", || {
        let run = site.kv(&["bucket", "ls", "--endpoint", &endpoint, "--config", &config]);
        let is_revoked = run.code == Some(5) && run.stderr.contains("it is revoked");
        (is_revoked || run.code == Some(0)).then_some(is_revoked)
    })
}

#[test]
fn a_revocation_reaches_a_node_that_was_down_survives_restarts_and_is_never_undone() {
    let mut site = Site::start(3);
    for who in ["alice", "bob", "carol", "dave"] {
        site.cert(&format!("create {who} --ca authority")).expect(0);
    }
    assert!(!is_refused(&site, "alice", "n3"));
    site.stop("n3");
    until("the two nodes that are up confirm it", || {
        let report =
            site.cert("revoke alice --ca authority --require-all --json").expect(10).json();
        let enforces = [0, 1, 2].map(|node| report["nodes"][node]["enforces"] == true);
        (enforces == [true, true, false]).then_some(())
    });
    assert!(is_refused(&site, "alice", "n1") && is_refused(&site, "alice", "n2"));
    site.start_node("n3");
    until("gossip tells the third node", || is_refused(&site, "alice", "n3").then_some(()));
    site.is_healthy();
    // Imitate restoring the CA's directory from a backup made before the first revocation.
    fs::remove_file(site.directory("authority/revoked.pem")).expect("removed");
    site.cert("revoke bob --ca authority --require-all --timeout 60s").expect(0);

    // During a CA rotation, one key may have a certificate from each CA. One command revokes both on all nodes.
    site.cert("create next --ca authority --for authority").expect(0);
    let trusted = |directory: &str| site.directory(directory).join("authority.pem");
    let both = ["authority", "next"].map(|ca| fs::read(trusted(ca)).expect("readable")).concat();
    for directory in ["n1/certificates", "n2/certificates", "n3/certificates", "dave"] {
        fs::write(trusted(directory), &both).expect("written");
    }
    copy(&site.directory("dave"), &site.directory("renewed"));
    site.cert("renew --dir renewed --ca next").expect(0);
    let refusals = || ["dave", "renewed"].map(|who| NODES.map(|node| is_refused(&site, who, node)));
    assert_eq!(refusals(), [[false; 3]; 2]);
    site.cert("revoke dave --ca next --require-all --timeout 60s").expect(0);
    assert_eq!(refusals(), [[true; 3]; 2]);

    NODES.iter().for_each(|name| site.stop(name));
    site.start_node("n3");
    for who in ["alice", "bob", "carol", "dave", "renewed"] {
        assert_eq!(is_refused(&site, who, "n3"), who != "carol", "{who}");
    }
}

#[test]
fn unusable_files_and_a_revoked_certificate_show_in_status_readiness_and_metrics() {
    let mut site = Site::make(3);
    // On loopback the admin port speaks plain HTTP.
    let settings = site.directory("n1/kvorum.toml");
    let text = fs::read_to_string(&settings).expect("readable");
    fs::write(settings, text.replace("admin = \"0.0.0.0", "admin = \"127.0.0.1")).expect("written");
    NODES.iter().for_each(|name| site.start_node(name));
    site.is_healthy();
    let page = |path| request(connect(site.base("n1") + 2), path).expect("an answer");
    let is_unusable =
        |what| page("/metrics").2.contains(&format!("certificate_unusable{{what=\"{what}\"}} 1"));
    let trouble = |kind: &str| {
        until(kind, || {
            let run = site.kv(&["status", "--json"]);
            let status: Value = serde_json::from_slice(&run.stdout).ok()?;
            let troubles = status["nodes"][0]["troubles"].as_array()?;
            let found = troubles.iter().find(|it| it["kind"] == kind)?;
            assert_ne!(run.code, Some(0));
            Some(found["says"].to_string())
        })
    };
    let list = site.directory("n1/certificates/revoked.pem");
    fs::write(&list, "nonsense").expect("written");
    assert!(trouble("certificate_files").contains("revoked.pem"));
    assert!(is_unusable("files") && !is_unusable("in_use"));
    until("the node is ready, and warns", || {
        let (status, _, body) = page("/readyz");
        (status.contains("200") && body.contains("revoked.pem")).then_some(())
    });
    fs::remove_file(&list).expect("removed");
    site.is_healthy();
    assert!(!is_unusable("files"));
    site.cert("revoke n1 --ca authority --require-all --timeout 60s").expect(0);
    assert!(trouble("certificate_refused").contains("is revoked"));
    let (status, _, body) = page("/readyz");
    assert!(status.contains("503") && body.contains("is revoked") && is_unusable("in_use"));
}

#[test]
fn a_certificate_from_a_pipe_is_revoked() {
    let site = Site::start(1);
    let pem = fs::read(site.directory("client").join("client.pem")).unwrap();
    let revoke = ["cert", "revoke", "/dev/stdin", "--ca", "cluster/authority", "--timeout", "60s"];
    kv::run(site.command(&revoke), b"no certificate").expect(2);
    kv::run(site.command(&revoke), &pem).expect(0);
    let run = site.cert("renew --dir client --ca authority");
    assert!(run.code != Some(0) && run.stderr.contains("revoked"), "{run:?}");
}
