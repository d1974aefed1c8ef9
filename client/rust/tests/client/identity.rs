//! Certificate verification over TLS and QUIC: the client accepts only the expected node of its own cluster.

use std::net::SocketAddr;
use std::sync::Arc;

use crate::scripted::{Node, Shape, speak};
use kvorum_client::{ALPN, Client, Config, ConnectError, Endpoint, Identity, OpenError, Transport};
use kvorum_protocol::CertificateFault;
use kvorum_ring::NodeId;
use quinn::crypto::rustls::QuicServerConfig;
use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, IsCa, KeyPair, date_time_ymd};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::server::WebPkiClientVerifier;
use tokio::net::TcpListener;
use tokio_rustls::TlsAcceptor;

const NODE: NodeId = NodeId(7);

#[derive(Clone, Copy)]
enum Validity {
    Now,
    Past,
    Future,
}

struct Authority(CertifiedIssuer<'static, KeyPair>);

impl Authority {
    fn new() -> Authority {
        let mut params = CertificateParams::default();
        params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
        let key = KeyPair::generate().expect("a key");
        Authority(CertifiedIssuer::self_signed(params, key).expect("a certificate"))
    }

    /// Certificate and key for one name, PEM.
    fn issue(&self, name: &str, validity: Validity) -> (String, String) {
        let key = KeyPair::generate().expect("a key");
        let mut params = CertificateParams::new(vec![name.to_owned()]).expect("a name");
        (params.not_before, params.not_after) = match validity {
            Validity::Now => (date_time_ymd(2020, 1, 1), date_time_ymd(2120, 1, 1)),
            Validity::Past => (date_time_ymd(2019, 1, 1), date_time_ymd(2020, 1, 1)),
            Validity::Future => (date_time_ymd(2119, 1, 1), date_time_ymd(2120, 1, 1)),
        };
        let certificate = params.signed_by(&key, &self.0).expect("a certificate");
        (certificate.pem(), key.serialize_pem())
    }

    fn client(&self) -> Identity {
        self.client_valid(Validity::Now)
    }

    fn client_valid(&self, validity: Validity) -> Identity {
        let (certificate, key) = self.issue("client.kvorum.internal", validity);
        Identity::from_pem(self.0.pem().as_bytes(), certificate.as_bytes(), key.as_bytes())
            .expect("an identity")
    }

    fn server(&self, node: NodeId, validity: Validity) -> rustls::ServerConfig {
        self.server_called(&node.dns_name(), validity)
    }

    fn server_called(&self, name: &str, validity: Validity) -> rustls::ServerConfig {
        let (certificate, key) = self.issue(name, validity);
        self.server_showing(&certificate, &key)
    }

    /// A revocation list of one certificate, PEM.
    fn revoke(&self, serial: &[u8]) -> String {
        let entry = rcgen::RevokedCertParams {
            serial_number: rcgen::SerialNumber::from_slice(serial),
            revocation_time: date_time_ymd(2020, 1, 1),
            reason_code: None,
            invalidity_date: None,
        };
        let list = rcgen::CertificateRevocationListParams {
            this_update: date_time_ymd(2020, 1, 1),
            next_update: date_time_ymd(2120, 1, 1),
            crl_number: 1.into(),
            issuing_distribution_point: None,
            revoked_certs: vec![entry],
            key_identifier_method: rcgen::KeyIdMethod::Sha256,
        };
        list.signed_by(&self.0).expect("a list").pem().expect("PEM")
    }

    fn server_showing(&self, certificate: &str, key: &str) -> rustls::ServerConfig {
        let provider = kvorum_client::crypto_provider();
        let mut roots = rustls::RootCertStore::empty();
        roots
            .add(CertificateDer::from_pem_slice(self.0.pem().as_bytes()).expect("PEM"))
            .expect("a root");
        let verifier =
            WebPkiClientVerifier::builder_with_provider(Arc::new(roots), Arc::clone(&provider))
                .build()
                .expect("a verifier");
        let chain = vec![CertificateDer::from_pem_slice(certificate.as_bytes()).expect("PEM")];
        let key = PrivateKeyDer::from_pem_slice(key.as_bytes()).expect("PEM");
        let mut config = rustls::ServerConfig::builder_with_provider(provider)
            .with_protocol_versions(&[&rustls::version::TLS13])
            .expect("TLS 1.3")
            .with_client_cert_verifier(verifier)
            .with_single_cert(chain, key)
            .expect("a server");
        config.alpn_protocols = vec![ALPN.to_vec()];
        config
    }
}

fn scripted_node(address: SocketAddr) -> (Arc<Node>, Arc<Shape>) {
    (Arc::new(Node::new(NODE, address)), Arc::new(Shape::new("test", vec![(NODE, address)])))
}

async fn serve_tls(authority: &Authority, validity: Validity) -> SocketAddr {
    serve_tls_as(authority.server(NODE, validity)).await
}

async fn serve_tls_as(server: rustls::ServerConfig) -> SocketAddr {
    let acceptor = TlsAcceptor::from(Arc::new(server));
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
    let address = listener.local_addr().expect("its address");
    let (node, shape) = scripted_node(address);
    tokio::spawn(async move {
        loop {
            let (stream, _) = listener.accept().await.expect("accepts");
            // The handshake fails if either side rejects a certificate. Keep serving other clients.
            let Ok(stream) = acceptor.accept(stream).await else { continue };
            let (reader, writer) = tokio::io::split(stream);
            tokio::spawn(speak(Arc::clone(&node), Arc::clone(&shape), reader, writer));
        }
    });
    address
}

async fn serve_quic(authority: &Authority, validity: Validity) -> SocketAddr {
    let crypto =
        QuicServerConfig::try_from(authority.server(NODE, validity)).expect("a QUIC server");
    let config = quinn::ServerConfig::with_crypto(Arc::new(crypto));
    let endpoint = quinn::Endpoint::server(config, "127.0.0.1:0".parse().expect("an address"))
        .expect("a socket");
    let address = endpoint.local_addr().expect("its address");
    let (node, shape) = scripted_node(address);
    tokio::spawn(async move {
        while let Some(incoming) = endpoint.accept().await {
            let Ok(connection) = incoming.await else { continue };
            let Ok((send, receive)) = connection.accept_bi().await else { continue };
            tokio::spawn(speak(Arc::clone(&node), Arc::clone(&shape), receive, send));
        }
    });
    address
}

async fn connect(
    address: SocketAddr,
    node: NodeId,
    transport: Option<Transport>,
    identity: Option<Identity>,
) -> Result<Client, ConnectError> {
    let endpoint = Endpoint { transport, ..Endpoint::of_node(node, address) };
    let mut config = Config::new([endpoint]);
    if let Some(identity) = identity {
        config = config.identity(identity);
    }
    match Client::connect(config).await {
        Ok(client) => Ok(client),
        Err(OpenError::NoNode(causes)) => Err(causes[0].1.clone()),
        Err(other) => panic!("{other}"),
    }
}

async fn read_and_write(client: &Client) {
    let bucket = client.bucket("default").expect("a name");
    bucket.put("k", vec![7; 300_000]).send().await.expect("stored");
    assert_eq!(bucket.get("k").send().await.expect("read").values[0].value, "k");
}

#[tokio::test]
async fn requests_travel_over_tls_and_over_quic() {
    let authority = Authority::new();
    let tls = serve_tls(&authority, Validity::Now).await;
    let quic = serve_quic(&authority, Validity::Now).await;
    for (address, transport) in [(tls, Transport::Tls), (quic, Transport::Quic)] {
        let client = connect(address, NODE, Some(transport), Some(authority.client()))
            .await
            .expect("connected");
        read_and_write(&client).await;
    }
}

#[tokio::test]
async fn a_closed_client_disconnects_at_once_even_if_its_runtime_ends() {
    let authority = Authority::new();
    let crypto = QuicServerConfig::try_from(authority.server(NODE, Validity::Now));
    let config = quinn::ServerConfig::with_crypto(Arc::new(crypto.expect("a QUIC server")));
    let endpoint = quinn::Endpoint::server(config, "127.0.0.1:0".parse().expect("an address"))
        .expect("a socket");
    let address = endpoint.local_addr().expect("its address");
    let identity = authority.client();
    let program = std::thread::spawn(move || {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
        runtime.expect("a runtime").block_on(async {
            let client = connect(address, NODE, Some(Transport::Quic), Some(identity)).await;
            client.expect("connected").close().await;
        });
    });
    let (node, shape) = scripted_node(address);
    let connection = endpoint.accept().await.expect("a client").await.expect("a handshake");
    let (send, receive) = connection.accept_bi().await.expect("a stream");
    tokio::spawn(speak(node, shape, receive, send));
    let end = connection.closed().await;
    assert!(matches!(end, quinn::ConnectionError::ApplicationClosed(_)), "{end}");
    program.join().expect("no panic");
}

#[tokio::test]
async fn where_quic_is_not_served_tls_is_used() {
    let authority = Authority::new();
    let address = serve_tls(&authority, Validity::Now).await;
    let client =
        connect(address, NODE, None, Some(authority.client())).await.expect("connected over TLS");
    read_and_write(&client).await;
}

#[tokio::test]
async fn host_and_port_are_enough_for_a_node_of_our_authority_and_for_nobody_else() {
    let (ours, foreign) = (Authority::new(), Authority::new());
    let open = async |address: SocketAddr| {
        let bare = Config::new([Endpoint::loopback(address.port())]);
        Client::connect(bare.identity(ours.client())).await
    };
    let address = serve_tls(&ours, Validity::Now).await;
    let client = open(address).await.expect("connected");
    read_and_write(&client).await;
    assert_eq!(client.endpoints(), [Endpoint::of_node(NODE, address)]);
    let node = NODE.dns_name();
    for (server, expected) in [
        (foreign.server_called(&node, Validity::Now), CertificateFault::ForeignAuthority),
        (ours.server_called(&node, Validity::Past), CertificateFault::Expired),
        (ours.server_called("client.kvorum.internal", Validity::Now), CertificateFault::WrongName),
    ] {
        let refused = open(serve_tls_as(server).await).await;
        let Err(OpenError::NoNode(causes)) = refused else { panic!("{expected:?}: {refused:?}") };
        assert!(is_nodes(&causes[0].1, expected), "{expected:?}: {causes:?}");
    }
}

#[tokio::test]
async fn a_node_on_the_revocation_list_is_refused_with_and_without_its_id() {
    let ours = Authority::new();
    let (certificate, key) = ours.issue(&NODE.dns_name(), Validity::Now);
    let der = CertificateDer::from_pem_slice(certificate.as_bytes()).expect("PEM");
    let serial = webpki::EndEntityCert::try_from(&der).expect("DER").serial().to_vec();
    let revoked = serve_tls_as(ours.server_showing(&certificate, &key)).await;
    let other = serve_tls(&ours, Validity::Now).await;
    let identity = ours.client().refusing(ours.revoke(&serial).as_bytes()).expect("a list");
    for node in [None, Some(NODE)] {
        let open = |address: SocketAddr| {
            let transport = Some(Transport::Tls);
            let endpoint = Endpoint { node, transport, ..Endpoint::loopback(address.port()) };
            Client::connect(Config::new([endpoint]).identity(identity.clone()))
        };
        open(other).await.expect("connected");
        let refused = open(revoked).await;
        let Err(OpenError::NoNode(causes)) = refused else { panic!("{refused:?}") };
        assert!(is_nodes(&causes[0].1, CertificateFault::Revoked), "{causes:?}");
    }
    assert!(identity.refusing(certificate.as_bytes()).is_err());
    let list = ours.revoke(&serial);
    let second_is_damaged = format!("{list}{}", list.replace("-----", "----"));
    assert!(identity.refusing(second_is_damaged.as_bytes()).is_err());
}

/// The connection errors over TLS and QUIC, for a client with `identity` and a node certified by `authority`.
async fn failures(
    authority: &Authority,
    validity: Validity,
    asked_for: NodeId,
    identity: impl Fn() -> Identity,
) -> [ConnectError; 2] {
    let tls = serve_tls(authority, validity).await;
    let quic = serve_quic(authority, validity).await;
    let over_tls = connect(tls, asked_for, Some(Transport::Tls), Some(identity())).await;
    let over_quic = connect(quic, asked_for, Some(Transport::Quic), Some(identity())).await;
    [over_tls.expect_err("refused over TLS"), over_quic.expect_err("refused over QUIC")]
}

fn is_nodes(error: &ConnectError, expected: CertificateFault) -> bool {
    matches!(error, ConnectError::NodeCertificate { fault, .. } if *fault == expected)
}

fn is_own(error: &ConnectError, expected: CertificateFault) -> bool {
    matches!(error, ConnectError::OwnCertificate { fault } if *fault == expected)
}

#[tokio::test]
async fn a_fault_in_the_nodes_certificate_is_reported() {
    let (ours, foreign) = (Authority::new(), Authority::new());
    let cases = [
        (Validity::Past, NODE, &ours, CertificateFault::Expired),
        (Validity::Future, NODE, &ours, CertificateFault::NotYetValid),
        (Validity::Now, NODE, &foreign, CertificateFault::ForeignAuthority),
        (Validity::Now, NodeId(8), &ours, CertificateFault::WrongName),
    ];
    for (validity, asked_for, theirs, expected) in cases {
        for error in failures(theirs, validity, asked_for, || ours.client()).await {
            assert!(is_nodes(&error, expected), "{expected:?}: {error:?}");
            assert!(error.to_string().contains(expected.remedy()), "{error}");
        }
    }
}

#[tokio::test]
async fn a_fault_in_the_clients_certificate_is_reported() {
    let authority = Authority::new();
    let outdated = |validity| {
        failures(&authority, Validity::Now, NODE, {
            let authority = &authority;
            move || authority.client_valid(validity)
        })
    };
    for error in outdated(Validity::Past).await {
        assert!(is_own(&error, CertificateFault::Expired), "{error:?}");
        assert!(error.to_string().contains("kv cert renew"), "{error}");
    }
    // TLS uses one alert for "expired" and "not yet valid", so the advice mentions clocks.
    for error in outdated(Validity::Future).await {
        assert!(is_own(&error, CertificateFault::Expired), "{error:?}");
        assert!(error.to_string().contains("clock"), "{error}");
    }
    // The client trusts the node's CA, but presents a certificate from another CA.
    let (certificate, key) = Authority::new().issue("client.kvorum.internal", Validity::Now);
    let ca = authority.0.pem();
    let identity = || {
        Identity::from_pem(ca.as_bytes(), certificate.as_bytes(), key.as_bytes()).expect("parts")
    };
    for error in failures(&authority, Validity::Now, NODE, identity).await {
        assert!(is_own(&error, CertificateFault::ForeignAuthority), "{error:?}");
    }
}

#[tokio::test]
async fn without_a_certificate_nothing_is_sent() {
    let address = serve_tls(&Authority::new(), Validity::Now).await;
    let error = connect(address, NODE, Some(Transport::Tls), None).await;
    assert!(matches!(error, Err(ConnectError::IdentityNeeded)), "{error:?}");
}

#[test]
fn certificates_and_keys_are_taken_however_they_were_pasted() {
    let authority = Authority::new();
    let (certificate, key) = authority.issue("client.kvorum.internal", Validity::Now);
    let ca = authority.0.pem();
    for pasted in [
        |pem: &str| pem.replace('\n', "\r\n"),
        |pem: &str| pem.trim_end().replace('\n', r"\n"),
        |pem: &str| format!("\u{feff}\"{}\"", pem.replace('\n', " ")),
    ] {
        let [ca, certificate, key] = [&ca, &certificate, &key].map(|pem| pasted(pem).into_bytes());
        Identity::from_pem(&ca, &certificate, &key).expect("an identity");
    }
}

#[test]
fn a_key_that_cannot_be_used_is_not_repeated() {
    let authority = Authority::new();
    let (certificate, key) = authority.issue("client.kvorum.internal", Validity::Now);
    let secret = key.lines().nth(1).expect("a line of the key");
    let (bytes, ca) = (format!("{:?}", secret.as_bytes()), authority.0.pem());
    let bytes = bytes.trim_matches(['[', ']']);
    let cut = &key[..key.find("-----END").expect("an end")];
    for wrong in
        [cut, &cut.replace('\n', ""), &cut.replace("-----", ""), &cut.replace("KEY-----", "KEY ")]
    {
        let error = Identity::from_pem(ca.as_bytes(), certificate.as_bytes(), wrong.as_bytes());
        let error = error.expect_err("no key");
        for said in [format!("{error}"), format!("{error:?}")] {
            assert!(!said.contains(secret) && !said.contains(bytes), "{said}");
        }
        assert!(error.to_string().contains("BEGIN PRIVATE KEY"), "{error}");
    }
}
