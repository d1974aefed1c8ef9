//! Accepts connections, bounds their number and their idle time, and stops gracefully.

use std::convert::Infallible;
use std::io::{self, IoSlice};
use std::net::SocketAddr;
use std::pin::{Pin, pin};
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll};
use std::time::Duration;

use hyper::Request;
use hyper::body::{Body as _, Incoming};
use hyper::header::{CONNECTION, HeaderValue};
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use kvorum_client::Client;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{Semaphore, watch};
use tokio::task::JoinSet;
use tokio::time::{Sleep, interval, sleep, timeout};

use crate::catalog::{Catalog, lock};
use crate::http::Router;
use crate::interim::{self, Interim, WithInterim};
use crate::memory::{Memory, ReadBuffer};
use crate::metrics::{self, Metrics};
use crate::tls::{Tls, TlsAcceptor};
use crate::{Gateway, Options, StartError, admin, host, limits, sweep};

/// A gateway that has reached its cluster and opened its ports.
pub struct Server {
    gateway: Arc<Gateway>,
    listener: TcpListener,
    admin: Option<TcpListener>,
    tls: Tls,
}

impl Server {
    /// Opens the ports, and creates the bucket `s3_state` if necessary. `client` needs a gateway's or the operator's certificate.
    ///
    /// # Errors
    /// [`StartError`].
    pub async fn start(client: Client, mut options: Options) -> Result<Server, StartError> {
        for domain in &mut options.domains {
            *domain = host::plain_name(domain);
        }
        let mut tls = Tls::default();
        tls.load(options.tls.as_ref())?;
        let listener = bind(&mut options.listen).await?;
        let admin = match &mut options.admin {
            Some(address) => Some(bind(address).await?),
            None => None,
        };
        let gateway = Arc::new(Gateway {
            options,
            catalog: Catalog::open(client).await?,
            metrics: Metrics::default(),
            memory: Memory::new(),
            certificate_fault: Mutex::default(),
        });
        check_certificate(&gateway, &tls);
        Ok(Server { gateway, listener, admin, tls })
    }

    /// The settings, with the actual ports.
    pub fn options(&self) -> &Options {
        &self.gateway.options
    }

    /// Serves until `stop` completes. Then it closes the ports, and gives the requests in flight 25 seconds to end.
    pub async fn run(self, stop: impl Future<Output = ()>) {
        let Server { gateway, listener, admin, mut tls } = self;
        let router = Arc::new(Router::new(&gateway).await);
        let mut background = JoinSet::new();
        let shared = Arc::clone(&gateway);
        background.spawn(async move { shared.catalog.follow().await });
        background.spawn(sweep::run(Arc::clone(&gateway)));
        let shared = Arc::clone(&gateway);
        let pages = move |path: &str| metrics::page(&shared, path);
        let admin_port = admin.map(|listener| background.spawn(admin::serve(listener, pages)));

        // Dropping the sender tells the connections to end after their current request.
        let (stopping, stopped) = watch::channel(());
        let mut connections = JoinSet::new();
        let kept_buffers = Arc::new(Semaphore::new(limits::KEPT_BUFFERS_BYTES));
        let mut stop = pin!(stop);
        let mut reload = interval(5 * limits::REFRESH);
        loop {
            tokio::select! {
                () = &mut stop => break,
                Some(_) = connections.join_next() => {}
                (stream, peer) = accept(&listener), if connections.len() < limits::CONNECTIONS => {
                    let buffer = ReadBuffer::new(Arc::clone(&kept_buffers));
                    let connection = Connection { router: Arc::clone(&router), stopped: stopped.clone(), peer, buffer };
                    connections.spawn(connection.run(stream, tls.acceptor.clone()));
                }
                _ = reload.tick() => {
                    if let Err(error) = tls.load(gateway.options.tls.as_ref()) {
                        tracing::warn!(%error, "keeping the previous certificate");
                    }
                    check_certificate(&gateway, &tls);
                }
            }
            gateway.metrics.connections.store(connections.len() as u64, Ordering::Relaxed);
        }
        drop(listener);
        drop(stopping);
        if let Some(admin_port) = admin_port {
            admin_port.abort();
        }
        let drained = async { while connections.join_next().await.is_some() {} };
        let _ = timeout(limits::STOP_PATIENCE, drained).await;
    }
}

/// Warns once when the certificate has become invalid.
fn check_certificate(gateway: &Gateway, tls: &Tls) {
    let fault = tls.fault(gateway.now_ms());
    let before = std::mem::replace(&mut *lock(&gateway.certificate_fault), fault);
    if fault != before
        && let Some(fault) = fault
    {
        tracing::warn!(
            "the certificate of --tls-cert {fault}, so clients will refuse to connect; replace the file"
        );
    }
}

/// Also writes the actual port into `address`.
async fn bind(address: &mut SocketAddr) -> Result<TcpListener, StartError> {
    let asked = *address;
    let failed = |error| StartError::Listen(asked, error);
    let listener = TcpListener::bind(asked).await.map_err(failed)?;
    *address = listener.local_addr().map_err(failed)?;
    Ok(listener)
}

pub(crate) async fn accept(listener: &TcpListener) -> (TcpStream, SocketAddr) {
    loop {
        match listener.accept().await {
            Ok(accepted) => return accepted,
            Err(error) => tracing::warn!(%error, "cannot accept a connection"),
        }
        sleep(limits::REFRESH).await;
    }
}

struct Connection {
    router: Arc<Router>,
    stopped: watch::Receiver<()>,
    peer: SocketAddr,
    buffer: ReadBuffer,
}

impl Connection {
    async fn run(mut self, mut stream: TcpStream, tls: Option<TlsAcceptor>) {
        let _ = stream.set_nodelay(true);
        #[cfg(target_os = "linux")]
        let _ = socket2::SockRef::from(&stream).set_tcp_notsent_lowat(limits::UNSENT_BYTES);
        let (mut reader, writer) = stream.split();
        let idle = self.router.gateway.options.idle_timeout;
        // A download that is piped into another program may pause for longer than an upload.
        let io =
            tokio::io::join(&mut reader, TimedWriter { writer, patience: 3 * idle, stalled: None });
        match tls {
            None => self.serve(io).await,
            Some(tls) => {
                if let Ok(Ok(io)) = timeout(idle, tls.accept(io)).await {
                    self.serve(io).await;
                }
            }
        }
        let discard_input = async {
            let mut buffer = vec![0; 8 << 10];
            while let Ok(Ok(1..)) = timeout(limits::LINGER_PAUSE, reader.read(&mut buffer)).await {}
        };
        let _ = timeout(limits::LINGER, discard_input).await;
    }

    async fn serve(&mut self, io: impl AsyncRead + AsyncWrite + Unpin) {
        let router = &self.router;
        let peer = self.peer;
        let interim = &Interim::default();
        let buffer = &self.buffer;
        let service = service_fn(|request: Request<Incoming>| async move {
            let delay = interim::delay_for(&request);
            let body_bytes = request.body().size_hint().upper();
            let mut response = interim.precede(delay, pin!(router.answer(request, peer))).await;
            if !buffer.may_keep(body_bytes) {
                response.headers_mut().insert(CONNECTION, HeaderValue::from_static("close"));
            }
            Ok::<_, Infallible>(response)
        });
        let mut builder = http1::Builder::new();
        builder.timer(TokioTimer::new()).header_read_timeout(router.gateway.options.idle_timeout);
        builder.max_buf_size(limits::BUFFER_BYTES).max_headers(limits::HEADERS);
        // Otherwise a call would be cancelled between two of its writes when its client disconnects.
        builder.half_close(true);
        let mut io = TokioIo::new(WithInterim { io, interim });
        {
            let mut serving = pin!(builder.serve_connection(&mut io, service));
            tokio::select! {
                _ = &mut serving => {}
                _ = self.stopped.changed() => {
                    serving.as_mut().graceful_shutdown();
                    let _ = serving.await;
                }
            }
        }
        // After a timeout, the client must see the end at once. Otherwise it would reuse the connection.
        let _ = tokio::io::AsyncWriteExt::shutdown(io.inner_mut()).await;
    }
}

/// Fails a write if the client reads nothing for too long.
struct TimedWriter<W> {
    writer: W,
    patience: Duration,
    stalled: Option<Pin<Box<Sleep>>>,
}

impl<W: AsyncWrite + Unpin> AsyncWrite for TimedWriter<W> {
    fn poll_write(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(context, &[IoSlice::new(bytes)])
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let TimedWriter { writer, patience, stalled } = self.get_mut();
        let written = Pin::new(writer).poll_write_vectored(context, slices);
        if written.is_ready() {
            *stalled = None;
            return written;
        }
        let stalled = stalled.get_or_insert_with(|| Box::pin(sleep(*patience)));
        stalled.as_mut().poll(context).map(|()| Err(io::ErrorKind::TimedOut.into()))
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.writer).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.writer).poll_shutdown(context)
    }
}
