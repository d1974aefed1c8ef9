//! A three-machine deployment on one host: certificates, node directories, TLS and no plaintext port.

use crate::dev::directory;
use crate::kv;
use crate::site::{NODES, Site};
use crate::until::until;

#[test]
fn three_nodes_made_by_cluster_init_serve_clients_with_certificates_alone() {
    let mut site = Site::init(3, &[]);
    NODES.iter().for_each(|name| site.start_node(name));
    site.is_healthy();
    site.kv(&["put", "greeting", "hello"]).expect(0);
    assert_eq!(site.kv(&["get", "greeting"]).expect(0).text(), "hello");

    // Every `kv` has closed its connections. Otherwise a node would keep a QUIC connection for half a minute.
    until("only the one who asks is there", || {
        let diagnosis = site.kv(&["diag"]).expect(0).text();
        let clients =
            diagnosis.lines().filter_map(|line| line.trim().strip_prefix("kvorum_clients "));
        let clients: Vec<&str> = clients.collect();
        assert_eq!(clients.len(), 3, "{diagnosis}");
        clients.iter().all(|count| *count == "1").then_some(())
    });

    // A client without credentials is refused, both in plaintext and over TLS.
    let anonymous = directory();
    for scheme in ["plain://", ""] {
        let mut command = kv::command(anonymous.path());
        let endpoint = format!("{scheme}127.0.0.1:{}", site.base("n1") + 1);
        command.args(["get", "greeting", "--timeout", "2s", "--endpoint", &endpoint]);
        let run = kv::run(command, b"");
        assert!(run.code != Some(0) && run.stdout.is_empty(), "{run:?}");
    }
}

#[test]
#[cfg(unix)]
fn private_keys_are_readable_by_their_owner_alone() {
    use std::os::unix::fs::PermissionsExt;
    let site = Site::make(1);
    let mut keys = 0;
    let mut folders = vec![site.directory("")];
    while let Some(folder) = folders.pop() {
        for entry in std::fs::read_dir(folder).expect("readable").flatten() {
            if entry.path().is_dir() {
                folders.push(entry.path());
                continue;
            }
            let text = std::fs::read_to_string(entry.path()).unwrap_or_default();
            if text.contains("PRIVATE KEY") {
                keys += 1;
                let mode = entry.metadata().expect("metadata").permissions().mode() & 0o777;
                assert_eq!(mode, 0o600, "{}", entry.path().display());
            }
        }
    }
    assert!(keys >= 3, "a key for the authority, the node and the client, found {keys}");
}
