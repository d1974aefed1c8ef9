//! The admin port: metrics and health checks over HTTP.
//!
//! `/metrics` serves all metrics (`docs/reference/metrics.md`), `/healthz` shows that the driver responds, and `/readyz` whether clients
//! should be sent here (`docs/operate/status.md`). On loopback it is plain HTTP, because it exposes nothing else. On other addresses it
//! requires mutual TLS.
//!
//! The port serves a few connections at a time, each with one request and a deadline, so it cannot starve clients. Unauthenticated
//! connections count as pending [`Handshakes`], and do not block authenticated ones.

use std::convert::Infallible;
use std::future::{Future, ready};
use std::io;
use std::net::SocketAddr;
use std::rc::Rc;

use hyper::body::Incoming;
use hyper::header::{ALLOW, CONTENT_TYPE, HeaderValue};
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper::{Method, Request, Response, StatusCode};
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpListener;
use tokio::sync::{Semaphore, mpsc, oneshot};
use tokio::task::spawn_local;
use tokio::time::{sleep, timeout};
use tokio_rustls::TlsAcceptor;

use crate::readiness::{NodeCondition, Quorums, Unready};
use crate::runtime::cluster::Snapshot;
use crate::runtime::handicap;
use crate::runtime::limits;
use crate::runtime::metrics;
use crate::runtime::net::handshakes::{HandshakeSlot, Handshakes};
use crate::runtime::net::transport;
use crate::runtime::tls::Current;
use crate::runtime::tls::rejections::{PortKind, Rejections, Who};

/// A request to the driver for a snapshot.
pub(crate) type Question = oneshot::Sender<Snapshot>;

/// How connections are secured.
#[derive(Clone)]
pub(crate) enum AdminSecurity {
    /// On loopback.
    Plaintext,
    /// Everywhere else.
    Tls(Current),
}

impl AdminSecurity {
    /// Plaintext on a loopback address, and TLS on any other.
    pub(crate) fn of(address: SocketAddr, current: &Current) -> AdminSecurity {
        if address.ip().is_loopback() {
            return AdminSecurity::Plaintext;
        }
        AdminSecurity::Tls(current.clone())
    }
}

/// The accept loop of the admin port.
pub(crate) async fn accept_admin(
    listener: TcpListener,
    security: AdminSecurity,
    driver: mpsc::Sender<Question>,
    rejections: Rc<Rejections>,
) {
    let port = Rc::new(Port::new(security, driver, rejections));
    loop {
        match listener.accept().await {
            Ok((stream, address)) => {
                let address = transport::unmapped(address);
                let (port, slot) = (port.clone(), port.handshakes.enter(address.ip()));
                let handshakes = port.handshakes.clone();
                spawn_local(async move { port.serve(stream, address, slot).await });
                handshakes.pace().await;
            }
            Err(error) => {
                tracing::warn!(%error, "cannot accept on the admin port");
                sleep(limits::ADMIN_PAUSE).await;
            }
        }
    }
}

/// The open port. A connection takes one of the `places` only after its handshake.
struct Port {
    security: AdminSecurity,
    driver: mpsc::Sender<Question>,
    rejections: Rc<Rejections>,
    handshakes: Rc<Handshakes>,
    places: Semaphore,
}

impl Port {
    fn new(
        security: AdminSecurity,
        driver: mpsc::Sender<Question>,
        rejections: Rc<Rejections>,
    ) -> Port {
        let places = Semaphore::new(limits::ADMIN_CONNECTIONS);
        Port { security, driver, rejections, handshakes: Handshakes::new(), places }
    }

    async fn serve(
        &self,
        stream: impl AsyncRead + AsyncWrite + Unpin,
        address: SocketAddr,
        slot: HandshakeSlot,
    ) {
        match &self.security {
            AdminSecurity::Plaintext => self.answer(slot, ready(Ok(stream))).await,
            AdminSecurity::Tls(current) => {
                let acceptor = TlsAcceptor::from(current.borrow().admin.clone());
                let handshake = async {
                    let stream = acceptor.accept(stream).await.inspect_err(|error| {
                        self.rejections.in_io(PortKind::Admin, Who::Unknown(address), error);
                    })?;
                    let shown = stream.get_ref().1.peer_certificates().unwrap_or_default();
                    if current.borrow().revokes(shown) {
                        return Err(io::ErrorKind::PermissionDenied.into());
                    }
                    Ok(stream)
                };
                self.answer(slot, handshake).await;
            }
        }
    }

    /// Answers once the handshake is complete and a permit is free.
    async fn answer<S: AsyncRead + AsyncWrite + Unpin>(
        &self,
        mut slot: HandshakeSlot,
        handshake: impl Future<Output = io::Result<S>>,
    ) {
        let let_in = async {
            let stream = handshake.await?;
            io::Result::Ok((stream, self.places.acquire().await))
        };
        let Ok(Ok((stream, Ok(_place)))) = slot.until(let_in).await else { return };
        drop(slot);
        // After a timeout or a disconnect there is nobody to report the error to.
        let _ = timeout(limits::ADMIN_WITHIN, answer(stream, self.driver.clone())).await;
    }
}

/// Reads one request and answers it.
async fn answer(
    stream: impl AsyncRead + AsyncWrite + Unpin,
    driver: mpsc::Sender<Question>,
) -> hyper::Result<()> {
    let service = service_fn(|request: Request<Incoming>| {
        let driver = driver.clone();
        async move { Ok::<_, Infallible>(respond(request.method(), request.uri().path(), driver).await) }
    });
    let mut builder = http1::Builder::new();
    // A script may close its half of the connection as soon as it has sent the request.
    builder.half_close(true).keep_alive(false).max_buf_size(limits::ADMIN_HEAD_BYTES);
    builder.auto_date_header(false).serve_connection(TokioIo::new(stream), service).await
}

/// The page that a request asks for.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Page {
    Metrics,
    Health,
    Readiness,
}

async fn respond(method: &Method, path: &str, driver: mpsc::Sender<Question>) -> Response<String> {
    let page = match path {
        "/metrics" => Page::Metrics,
        "/healthz" => Page::Health,
        "/readyz" => Page::Readiness,
        _ => return text(StatusCode::NOT_FOUND, "available paths: /metrics, /healthz, /readyz\n"),
    };
    if method != Method::GET && method != Method::HEAD {
        let mut refusal = text(StatusCode::METHOD_NOT_ALLOWED, "only GET and HEAD are supported\n");
        refusal.headers_mut().insert(ALLOW, HeaderValue::from_static("GET, HEAD"));
        return refusal;
    }
    let (question, told) = oneshot::channel();
    // If the driver has ended, the question is dropped, and `told` fails.
    let _ = driver.send(question).await;
    let Ok(snapshot) = told.await else {
        return text(StatusCode::SERVICE_UNAVAILABLE, "the node is stopping\n");
    };
    match page {
        Page::Metrics => {
            response(StatusCode::OK, metrics::CONTENT_TYPE, metrics::expose(&snapshot))
        }
        Page::Health => text(StatusCode::OK, "ok\n"),
        Page::Readiness => match readiness(&snapshot) {
            Ok(reason) => text(StatusCode::OK, &reason),
            Err(reason) => text(StatusCode::SERVICE_UNAVAILABLE, &reason),
        },
    }
}

fn text(status: StatusCode, body: &str) -> Response<String> {
    response(status, "text/plain; charset=utf-8", body.to_owned())
}

fn response(status: StatusCode, content_type: &'static str, body: String) -> Response<String> {
    let mut response = Response::new(body);
    *response.status_mut() = status;
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static(content_type));
    response
}

/// Whether clients should be sent to this node, with a one-line reason.
///
/// Unusable certificate files are only mentioned, because one bad file that is copied to all nodes must cause no outage.
fn readiness(snapshot: &Snapshot) -> Result<String, String> {
    let errors = snapshot.node.certificate_errors.clone().unwrap_or_default();
    let condition = NodeCondition {
        is_stopping: snapshot.is_stopping,
        has_valid_certificate: errors.in_use.is_none(),
        is_serving: snapshot.is_serving,
        is_stalled_behind: snapshot.is_stalled_behind,
        has_hung_disk: snapshot.hung_ms.is_some(),
        has_lost_catalog: snapshot.has_lost_catalog,
        is_rebuilding: snapshot.node.refilling,
        quorums: snapshot.quorums,
        has_fragments: snapshot.large().has_fragments,
        has_passed_startup: snapshot.large().is_ready,
        awaits_vote: snapshot.awaits_vote,
    };
    let Quorums { reached, partitions } = snapshot.quorums;
    let Err(unready) = condition.decide(handicap::planted()) else {
        let files =
            errors.files.map(|error| format!("; certificate files cannot be used: {error}"));
        let files = files.unwrap_or_default();
        return Ok(format!(
            "ready: it reaches a quorum for {reached} of {partitions} partitions{files}\n"
        ));
    };
    let reason = match unready {
        Unready::Stopping => "stopping: it takes no new requests".to_owned(),
        Unready::CertificateRefused => {
            format!("certificate refused: it {}", errors.in_use.unwrap_or_default())
        }
        Unready::Starting => {
            "starting: it waits for other members to confirm its layout".to_owned()
        }
        Unready::Stalled => {
            "stalled: it cannot save the catalog, because the disk of its directory or log is full or stalled"
                .to_owned()
        }
        Unready::DiskHung => "disk hung: the disk of its log completes no writes".to_owned(),
        Unready::CatalogLost => {
            "catalog lost: no member has supplied the buckets of its records".to_owned()
        }
        Unready::Rebuilding => {
            "refilling: it is rebuilding lost records from other replicas".to_owned()
        }
        Unready::BelowQuorum => {
            format!(
                "below quorum: it reaches a quorum for only {reached} of {partitions} partitions"
            )
        }
        Unready::AwaitingFullSync if snapshot.has_lost_member => {
            "new disk: it waits until all nodes have delivered their hints and run anti-entropy; if this persists, replace or remove the lost nodes"
                .to_owned()
        }
        Unready::AwaitingFullSync => {
            "new disk: it waits until all nodes have delivered their hints and run anti-entropy"
                .to_owned()
        }
        Unready::AwaitingVote => {
            "new disk: it has no vote until a majority has listed its store".to_owned()
        }
        Unready::CheckingFragments => {
            "checking fragments: its large values are not known to have their full redundancy"
                .to_owned()
        }
    };
    Err(reason + "\n")
}

#[cfg(test)]
mod tests {
    use std::net::SocketAddr;
    use std::rc::Rc;
    use std::sync::Arc;
    use std::time::{Duration, SystemTime};

    use kvorum_ring::NodeId;
    use rustls::pki_types::ServerName;
    use tempfile::TempDir;
    use tokio::io::{AsyncReadExt, AsyncWriteExt, duplex};
    use tokio::sync::mpsc;
    use tokio::task::{LocalSet, spawn_local};
    use tokio::time::Instant;
    use tokio_rustls::TlsConnector;

    use super::{AdminSecurity, Port, Question, answer, readiness};
    use crate::fuzz::Target;
    use crate::identity::{
        AUTHORITY_FILE, CERTIFICATE_FILE, ClusterAuthority, Credentials, KEY_FILE, dial,
    };
    use crate::readiness::Quorums;
    use crate::runtime::cluster::Snapshot;
    use crate::runtime::limits;
    use crate::runtime::tls::Current;
    use crate::runtime::tls::renewal::{Home, Renewal};

    const NODE: NodeId = NodeId(1);

    /// Sends a raw request, and returns the response and how the connection ended. `answers` says whether the mock driver replies.
    async fn exchange(request: &[u8], answers: bool) -> (String, hyper::Result<()>) {
        let (mut client, server) = duplex(1 << 20);
        let (driver, mut questions) = mpsc::channel::<Question>(1);
        client.write_all(request).await.expect("there is room");
        client.shutdown().await.expect("it is open");
        let drive = async {
            while let Some(question) = questions.recv().await {
                if answers {
                    assert!(question.send(Snapshot::sample()).is_ok());
                }
            }
        };
        let (ended, ()) = tokio::join!(answer(server, driver), drive);
        let mut text = String::new();
        client.read_to_string(&mut text).await.expect("text");
        (text, ended)
    }

    /// The response to a well-formed request.
    async fn ask(request: &[u8], answers: bool) -> String {
        let (text, ended) = exchange(request, answers).await;
        ended.expect("the request is HTTP/1");
        text
    }

    /// The response to a malformed request.
    async fn refusal(request: &[u8]) -> String {
        let (text, ended) = exchange(request, true).await;
        assert!(ended.is_err_and(|error| error.is_parse()), "{text}");
        text
    }

    #[tokio::test]
    async fn metrics_and_health_are_served_and_other_paths_are_refused() {
        let snapshot = ask(b"GET /metrics?x=1 HTTP/1.1\r\nhost: a\r\n\r\n", true).await;
        assert!(snapshot.starts_with("HTTP/1.1 200 OK\r\ncontent-type: text/plain; version=0.0.4"));
        assert!(snapshot.contains("kvorum_build_info{version=\"0\""), "{snapshot}");
        let (head, body) = snapshot.split_once("\r\n\r\n").expect("a head");
        assert!(
            head.lines().any(|line| line == format!("content-length: {}", body.len())),
            "{head}"
        );
        let healthy = ask(b"GET /healthz HTTP/1.0\r\n\r\n", true).await;
        assert!(healthy.ends_with("\r\n\r\nok\n"), "{healthy}");
    }

    #[tokio::test]
    async fn every_request_line_gets_the_status_that_it_should() {
        for (line, status) in [
            ("GET /healthz?verbose HTTP/1.1", "200 OK"),
            ("GET http://n1:7402/readyz HTTP/1.1", "200 OK"),
            ("GET / HTTP/1.1", "404 Not Found"),
            ("HEAD /nothing HTTP/1.1", "404 Not Found"),
            ("POST /nothing HTTP/1.1", "404 Not Found"),
            ("GET http://n1:7402 HTTP/1.1", "404 Not Found"),
            ("POST /metrics HTTP/1.1", "405 Method Not Allowed"),
            ("get /healthz HTTP/1.1", "405 Method Not Allowed"),
        ] {
            let answer = ask(format!("{line}\r\n\r\n").as_bytes(), true).await;
            assert!(answer.starts_with(&format!("HTTP/1.1 {status}\r\n")), "{line}: {answer}");
            assert_eq!(
                answer.contains("allow: GET, HEAD\r\n"),
                status.starts_with("405"),
                "{line}"
            );
        }
    }

    #[tokio::test]
    async fn other_protocols_get_no_page() {
        for line in ["GET /healthz", "GET /healthz HTTP/3.0"] {
            let answer = refusal(format!("{line}\r\n\r\n").as_bytes()).await;
            assert!(answer.starts_with("HTTP/1.1 400 Bad Request\r\n"), "{line}: {answer}");
        }
        // A client of HTTP/2 could not read an answer.
        assert_eq!(refusal(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n").await, "");
    }

    #[tokio::test]
    async fn empty_lines_before_a_request_are_skipped() {
        assert!(ask(b"\r\n\r\nGET /healthz HTTP/1.1\r\n\r\n", true).await.ends_with("ok\n"));
        assert_eq!(ask(b"\r\n\r\n", true).await, "");
    }

    #[tokio::test]
    async fn a_path_with_a_slash_behind_it_is_another_one() {
        for path in ["/metrics", "/healthz", "/readyz"] {
            let answer = ask(format!("GET {path}/ HTTP/1.1\r\n\r\n").as_bytes(), true).await;
            assert!(answer.starts_with("HTTP/1.1 404 Not Found\r\n"), "{path}: {answer}");
        }
    }

    #[tokio::test]
    async fn head_is_answered_like_get_without_the_body() {
        for path in ["/metrics", "/healthz", "/readyz", "/nothing"] {
            let get = ask(format!("GET {path} HTTP/1.1\r\n\r\n").as_bytes(), true).await;
            let head = ask(format!("HEAD {path} HTTP/1.1\r\n\r\n").as_bytes(), true).await;
            let (expected, body) = get.split_once("\r\n\r\n").expect("a head");
            assert_eq!(head.strip_suffix("\r\n\r\n"), Some(expected), "{path}");
            assert!(!body.is_empty(), "{path}");
        }
    }

    #[test]
    fn a_node_is_ready_while_it_reaches_quorums_for_most_partitions() {
        let told = |below_quorum: u32, rebuilding, is_stopping| {
            let mut snapshot = Snapshot::sample();
            snapshot.quorums = Quorums { reached: 64 - below_quorum, partitions: 64 };
            (snapshot.node.refilling, snapshot.is_stopping) = (rebuilding, is_stopping);
            readiness(&snapshot)
        };
        assert!(told(0, false, false).is_ok_and(|reason| reason.contains("64 of 64")));
        assert!(told(20, false, false).is_ok_and(|reason| reason.contains("44 of 64")));
        assert!(told(64, false, false).is_err_and(|reason| reason.starts_with("below quorum")));
        assert!(told(0, true, false).is_err_and(|reason| reason.starts_with("refilling")));
        assert!(told(0, true, true).is_err_and(|reason| reason.starts_with("stopping")));
        let starting = Snapshot { is_serving: false, ..Snapshot::sample() };
        assert!(readiness(&starting).is_err_and(|reason| reason.starts_with("starting")));
    }

    #[tokio::test]
    async fn a_driver_that_does_not_answer_is_not_healthy() {
        let text = ask(b"GET /healthz HTTP/1.1\r\n\r\n", false).await;
        assert!(text.starts_with("HTTP/1.1 503"), "{text}");
    }

    #[tokio::test]
    async fn tls_on_the_plaintext_port_is_refused_by_its_first_bytes() {
        let answer = refusal(&[22, 3, 1, 2, 0, 1]).await;
        assert!(answer.starts_with("HTTP/1.1 400 Bad Request\r\n"));
    }

    #[tokio::test]
    async fn a_head_without_an_end_is_not_gathered_for_ever() {
        let answer = refusal(&[b'a'; 20_000]).await;
        assert!(answer.starts_with("HTTP/1.1 431 "), "{answer}");
    }

    /// Node 1 with fresh credentials.
    fn home() -> (TempDir, Current) {
        let directory = tempfile::tempdir().expect("a directory");
        let now = SystemTime::now();
        let authority = ClusterAuthority::create("test", now).expect("an authority");
        let issued = authority.issue_node(NODE, now).expect("a certificate");
        let write = |name, pem: &str| {
            std::fs::write(directory.path().join(name), pem).expect("written");
        };
        write(AUTHORITY_FILE, authority.certificate_pem());
        write(CERTIFICATE_FILE, &issued.certificate_pem);
        write(KEY_FILE, &issued.key_pem);
        let home = Home { node: NODE, directory: directory.path().to_owned() };
        let (_renewal, current) = Renewal::begin(home, now).expect("credentials");
        (directory, current)
    }

    /// The paused clock jumps to the next deadline whenever all tasks are idle, so any wait shows as elapsed time.
    #[tokio::test(start_paused = true)]
    async fn unauthenticated_connections_do_not_delay_authenticated_ones() {
        let (directory, current) = home();
        let (driver, mut questions) = mpsc::channel::<Question>(1);
        let port = Rc::new(Port::new(AdminSecurity::Tls(current), driver, Rc::default()));
        let connect = || {
            let (client, server) = duplex(1 << 16);
            let (port, address) = (port.clone(), SocketAddr::from(([10, 0, 0, 1], 9)));
            let slot = port.handshakes.enter(address.ip());
            spawn_local(async move { port.serve(server, address, slot).await });
            client
        };
        let asked = async {
            let silent: Vec<_> = (0..=limits::ADMIN_CONNECTIONS).map(|_| connect()).collect();
            spawn_local(async move {
                while let Some(question) = questions.recv().await {
                    assert!(question.send(Snapshot::sample()).is_ok());
                }
            });
            let begun = Instant::now();
            let credentials = Credentials::load(directory.path()).expect("credentials");
            let config = dial(&credentials, b"http/1.1").expect("a configuration");
            let name = ServerName::try_from(NODE.dns_name()).expect("a name");
            let tls = TlsConnector::from(Arc::new(config)).connect(name, connect());
            let mut stream = tls.await.expect("a handshake");
            stream.write_all(b"GET /healthz HTTP/1.1\r\n\r\n").await.expect("written");
            let mut text = String::new();
            stream.read_to_string(&mut text).await.expect("text");
            assert!(text.ends_with("\r\n\r\nok\n"), "{text}");
            assert_eq!(begun.elapsed(), Duration::ZERO, "it waited for somebody");
            drop(silent);
        };
        LocalSet::new().run_until(asked).await;
    }

    #[test]
    fn plaintext_is_for_loopback_only() {
        let (_directory, current) = home();
        let of = |address: &str| AdminSecurity::of(address.parse().expect("an address"), &current);
        assert!(matches!(of("127.0.0.1:7402"), AdminSecurity::Plaintext));
        assert!(matches!(of("[::1]:7402"), AdminSecurity::Plaintext));
        for address in ["0.0.0.0:7402", "10.0.0.1:7402", "[::]:7402"] {
            assert!(matches!(of(address), AdminSecurity::Tls(_)), "{address}");
        }
    }

    /// Every response must be valid HTTP. An input counts as accepted if it gets status 200.
    #[test]
    fn fuzz_admin_requests() {
        let runtime = tokio::runtime::Builder::new_current_thread().build().expect("a runtime");
        let samples = [
            "GET /healthz?x=1 HTTP/1.1\r\nhost: a\r\n\r\n",
            "HEAD http://n1:7402/healthz HTTP/1.0\r\n\r\n",
        ];
        Target::new(samples).textual().rounds(1_000).run(|input| {
            let (driver, mut questions) = mpsc::channel::<Question>(1);
            let drive = async {
                while let Some(question) = questions.recv().await {
                    assert!(question.send(Snapshot::sample()).is_ok());
                }
            };
            let mut written = Vec::new();
            let answered = answer(tokio::io::join(input, &mut written), driver);
            let _ = runtime.block_on(async { tokio::join!(answered, drive) });
            let text = String::from_utf8(written).expect("text");
            let Some((head, body)) = text.split_once("\r\n\r\n") else {
                assert_eq!(text, "");
                return None;
            };
            let has_length =
                head.lines().any(|line| line == format!("content-length: {}", body.len()));
            let is_head = input.trim_ascii_start().starts_with(b"HEAD ");
            assert!(head.starts_with("HTTP/1.") && (has_length || is_head), "{text}");
            (head.split(' ').nth(1) == Some("200")).then_some(())
        });
    }
}
