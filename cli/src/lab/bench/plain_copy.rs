//! The baseline of `kv bench large`: a file copy with mutual TLS over QUIC or TCP, without replication, hashing or erasure coding.
//!
//! A stream starts with a file number. If bytes follow, the server writes, syncs and acknowledges them. Otherwise it sends the file.

use std::error::Error;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use kvorum_client::Transport;
use kvorum_node::identity::{self, ALPN_CLIENT, Credentials};
use kvorum_ring::NodeId;
use quinn::crypto::rustls::{QuicClientConfig, QuicServerConfig};
use quinn::{Connection, Endpoint, RecvStream, SendStream, TransportConfig, VarInt};
use rustls::pki_types::ServerName;
use tokio::fs::File;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::runtime::Handle;
use tokio_rustls::{TlsAcceptor, TlsConnector, TlsStream};

use crate::lab::bench::threads::own_thread;
use crate::terminal::exit_code::ExitCode;
use crate::terminal::failure::{Failure, Outcome};

/// Bytes that are written or read at a time.
const CHUNK: u64 = 1 << 20;

/// The QUIC flow-control window.
const WINDOW: u32 = 16 << 20;

/// The maximum payload of a TLS record.
const RECORD_BYTES: usize = 16 << 10;

/// The acknowledgement of a write.
const SYNCED: &[u8] = b"synced";

const ANY_PORT: (Ipv4Addr, u16) = (Ipv4Addr::LOCALHOST, 0);

type Done<T> = Result<T, Box<dyn Error + Send + Sync>>;

/// A client of the file server thread.
#[derive(Clone)]
pub(crate) enum PlainCopy {
    /// One connection, with a stream for each file.
    Quic(Connection),
    /// A connection for each file.
    Tls(TlsConnector, ServerName<'static>, SocketAddr),
}

impl PlainCopy {
    /// Starts the server thread, which stores files in `directory` and ends with the process. Both sides use this node's certificate.
    ///
    /// # Errors
    /// Unavailable if the server cannot be started or connected to.
    pub(crate) async fn start(
        transport: Transport,
        node: NodeId,
        certificates: &Path,
        directory: PathBuf,
    ) -> Outcome<PlainCopy> {
        let started = async {
            let credentials = Credentials::load(certificates)?;
            std::fs::create_dir_all(&directory)?;
            let server = Server { thread: own_thread("plain-copy")?, node, credentials, directory };
            if transport == Transport::Quic { server.quic().await } else { server.tls().await }
        };
        started.await.map_err(|error| failed("cannot be started", &*error))
    }

    /// Stores these bytes and waits until they are synced.
    pub(crate) async fn put(self, number: u64, value: Bytes) -> Outcome<()> {
        self.ask(number, value, SYNCED).await.map_err(|error| failed("cannot be stored", &*error))
    }

    /// Reads a file back and compares it with `value`.
    pub(crate) async fn get(self, number: u64, value: Bytes) -> Outcome<()> {
        let read = self.ask(number, Bytes::new(), &value).await;
        read.map_err(|error| failed("cannot be read", &*error))
    }

    async fn ask(self, number: u64, sent: Bytes, mut expected: &[u8]) -> Done<()> {
        let mut stream = match self {
            PlainCopy::Quic(connection) => Stream::Quic(connection.open_bi().await?),
            PlainCopy::Tls(tls, name, address) => {
                let tcp = TcpStream::connect(address).await?;
                tcp.set_nodelay(true)?;
                Stream::Tls(Box::new(tls.connect(name, tcp).await?.into()))
            }
        };
        stream.send(number.to_be_bytes().to_vec().into()).await?;
        stream.send(sent).await?;
        stream.finish().await?;
        while let Some(bytes) = stream.next().await? {
            expected = expected.strip_prefix(&bytes[..]).ok_or("the bytes read back differ")?;
        }
        if expected.is_empty() { Ok(()) } else { Err("bytes are missing".into()) }
    }
}

fn failed(how: &str, error: &dyn Error) -> Failure {
    Failure::new(ExitCode::Unavailable, format!("the plain copy {how}: {error}"))
}

/// The server. The client detects its failures when a stream ends without a reply.
struct Server {
    thread: Handle,
    node: NodeId,
    credentials: Credentials,
    directory: PathBuf,
}

impl Server {
    async fn quic(self) -> Done<PlainCopy> {
        let Server { thread, node, credentials, directory } = self;
        let mut transport = TransportConfig::default();
        // The connection is idle while the nodes are measured.
        transport.max_idle_timeout(None);
        transport.stream_receive_window(VarInt::from_u32(WINDOW)).send_window(WINDOW.into());
        let transport = Arc::new(transport);

        let tls = QuicServerConfig::try_from(identity::accept_clients(&credentials)?)?;
        let mut accepting = quinn::ServerConfig::with_crypto(Arc::new(tls));
        accepting.transport_config(Arc::clone(&transport));
        let endpoint =
            thread.spawn(async { Endpoint::server(accepting, ANY_PORT.into()) }).await??;
        let address = endpoint.local_addr()?;
        thread.spawn(async move {
            while let Some(incoming) = endpoint.accept().await {
                let Ok(connection) = incoming.await else { continue };
                while let Ok(stream) = connection.accept_bi().await {
                    tokio::spawn(serve(directory.clone(), Stream::Quic(stream)));
                }
            }
        });

        let tls = QuicClientConfig::try_from(identity::dial(&credentials, ALPN_CLIENT)?)?;
        let mut dialling = quinn::ClientConfig::new(Arc::new(tls));
        dialling.transport_config(transport);
        let endpoint = Endpoint::client(ANY_PORT.into())?;
        Ok(PlainCopy::Quic(endpoint.connect_with(dialling, address, &node.dns_name())?.await?))
    }

    async fn tls(self) -> Done<PlainCopy> {
        let Server { thread, node, credentials, directory } = self;
        let accepting = TlsAcceptor::from(Arc::new(identity::accept_clients(&credentials)?));
        let listener = thread.spawn(TcpListener::bind(ANY_PORT)).await??;
        let address = listener.local_addr()?;
        thread.spawn(async move {
            while let Ok((tcp, _)) = listener.accept().await {
                let (accepting, directory) = (accepting.clone(), directory.clone());
                tokio::spawn(async move {
                    tcp.set_nodelay(true)?;
                    serve(directory, Stream::Tls(Box::new(accepting.accept(tcp).await?.into())))
                        .await
                });
            }
        });
        let dialling = TlsConnector::from(Arc::new(identity::dial(&credentials, ALPN_CLIENT)?));
        Ok(PlainCopy::Tls(dialling, node.dns_name().try_into()?, address))
    }
}

async fn serve(directory: PathBuf, mut stream: Stream) -> Done<()> {
    let path = directory.join(stream.reader().read_u64().await?.to_string());
    let mut chunk = Vec::new();
    stream.reader().take(CHUNK).read_to_end(&mut chunk).await?;
    if chunk.is_empty() {
        let mut file = File::open(path).await?;
        while (&mut file).take(CHUNK).read_to_end(&mut chunk).await? > 0 {
            let next = Vec::with_capacity(CHUNK as usize);
            stream.send(std::mem::replace(&mut chunk, next).into()).await?;
        }
    } else {
        let mut file = File::create(path).await?;
        while !chunk.is_empty() {
            file.write_all(&chunk).await?;
            chunk.clear();
            stream.reader().take(CHUNK).read_to_end(&mut chunk).await?;
        }
        file.sync_all().await?;
        stream.send(Bytes::from_static(SYNCED)).await?;
    }
    stream.finish().await
}

/// Either end of a stream. QUIC sends and receives without copying.
enum Stream {
    Quic((SendStream, RecvStream)),
    Tls(Box<TlsStream<TcpStream>>),
}

impl Stream {
    fn reader(&mut self) -> &mut (dyn AsyncRead + Send + Unpin) {
        match self {
            Stream::Quic((_, receive)) => receive,
            Stream::Tls(stream) => stream,
        }
    }

    async fn next(&mut self) -> Done<Option<Bytes>> {
        Ok(match self {
            Stream::Quic((_, receive)) => {
                receive.read_chunk(usize::MAX, true).await?.map(|chunk| chunk.bytes)
            }
            Stream::Tls(stream) => {
                let mut bytes = BytesMut::with_capacity(RECORD_BYTES);
                (stream.read_buf(&mut bytes).await? > 0).then(|| bytes.freeze())
            }
        })
    }

    async fn send(&mut self, bytes: Bytes) -> Done<()> {
        match self {
            Stream::Quic((send, _)) => Ok(send.write_chunk(bytes).await?),
            Stream::Tls(stream) => Ok(stream.write_all(&bytes).await?),
        }
    }

    async fn finish(&mut self) -> Done<()> {
        match self {
            Stream::Quic((send, _)) => Ok(send.finish()?),
            Stream::Tls(stream) => Ok(stream.shutdown().await?),
        }
    }
}
