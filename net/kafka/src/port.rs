//! [`Port`] runs a gateway on real threads and TCP sockets.

use crate::{Gateway, Socket, Time};
use bytes::BytesMut;
use futures_util::future::LocalBoxFuture;
use futures_util::{StreamExt, ready};
use std::io::{self, IoSlice};
use std::net::{SocketAddr, TcpListener, ToSocketAddrs};
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;
use tidelog_node::Engine;
use tidelog_node::config::{Config, SecurityMode};
use tokio::net::TcpStream;

/// The backoff after a failed `accept`.
const ACCEPT_BACKOFF: Duration = Duration::from_millis(100);

/// The listening socket for `kafka.listen`.
pub struct Port {
    listener: TcpListener,
    config: Config,
}

/// Returns the reason why the gateway must not listen on `address`, if any. Without TLS every client has all
/// permissions, so only loopback is allowed unless the operator has chosen plaintext mode.
fn bind_rejection(config: &Config, address: SocketAddr) -> Option<&'static str> {
    let may_expose = config.security.certificate.is_some() || config.security.mode == SecurityMode::Plaintext;
    (!may_expose && !address.ip().to_canonical().is_loopback()).then_some(
        "without TLS, only loopback addresses are allowed. Set up TLS, or set security.mode = \"open\"",
    )
}

impl Port {
    /// Returns the reason why [`Port::bind`] would reject this configuration, if any, without binding a socket.
    pub fn rejection(config: &Config) -> Option<&'static str> {
        bind_rejection(config, config.kafka.listen.as_ref()?.to_string().to_socket_addrs().ok()?.next()?)
    }

    /// Binds the listening socket. Returns `None` if `kafka.listen` is not set.
    ///
    /// # Errors
    /// Fails if the address is in use, or if it would give other hosts full access without authentication.
    pub fn bind(config: &Config) -> io::Result<Option<Port>> {
        let Some(address) = &config.kafka.listen else { return Ok(None) };
        let to_error = |reason: &dyn std::fmt::Display| {
            io::Error::other(format!("cannot listen on {address} (kafka.listen): {reason}"))
        };
        let listener = TcpListener::bind(address.to_string()).map_err(|error| to_error(&error))?;
        let (bound_address, mut config) = (listener.local_addr()?, config.clone());
        if let Some(reason) = bind_rejection(&config, bound_address) {
            return Err(to_error(&reason));
        }
        config.kafka.listen = Some(bound_address.into());
        Ok(Some(Port { listener, config }))
    }

    /// Starts the threads that serve the node's Kafka clients until the process exits. Returns the listening address.
    ///
    /// # Errors
    /// If the certificates cannot be read, or a thread cannot be started.
    pub fn start(self, engine: &Engine) -> io::Result<SocketAddr> {
        let (Port { listener, config }, mut thread_queues) = (self, Vec::new());
        let (tls, address) =
            (tidelog_net::internal::credentials(&config).map_err(io::Error::other)?, listener.local_addr()?);
        let gateway =
            Arc::new(Gateway::new(&config, engine.handles(), engine.cluster(), tls, Box::new(SystemTime)));
        for _ in 0..config.kafka.threads {
            let (gateway, (sender, connections)) = (Arc::clone(&gateway), futures_channel::mpsc::channel(16));
            thread_queues.push(sender);
            spawn(
                "kafka",
                Box::new(move || {
                    Box::pin(connections.for_each(move |(socket, remote)| {
                        tokio::task::spawn_local(serve(Arc::clone(&gateway), socket, remote));
                        std::future::ready(())
                    }))
                }),
            )?;
        }
        spawn("kafka-groups", Box::new(move || Box::pin(async move { gateway.run().await })))?;
        let acceptor = tokio::runtime::Builder::new_current_thread().build()?;
        std::thread::Builder::new().name("kafka-accept".into()).spawn(move || {
            // Hand the connections to the threads round-robin, and accept one only when the next thread's queue has
            // room.
            for thread_index in (0..thread_queues.len()).cycle() {
                _ = acceptor.block_on(std::future::poll_fn(|cx| thread_queues[thread_index].poll_ready(cx)));
                match listener.accept() {
                    Ok(connection) => drop(thread_queues[thread_index].try_send(connection)),
                    Err(_) => std::thread::park_timeout(ACCEPT_BACKOFF),
                }
            }
        })?;
        Ok(address)
    }
}

/// Starts a thread that runs the future from `main` on its own single-threaded runtime.
fn spawn(name: &str, main: Box<dyn FnOnce() -> LocalBoxFuture<'static, ()> + Send>) -> io::Result<()> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    std::thread::Builder::new()
        .name(name.into())
        .spawn(move || tokio::task::LocalSet::new().block_on(&runtime, main()))
        .map(drop)
}

async fn serve(gateway: Arc<Gateway>, socket: std::net::TcpStream, remote: SocketAddr) {
    if let Ok(socket) =
        socket.set_nonblocking(true).and(socket.set_nodelay(true)).and_then(|()| TcpStream::from_std(socket))
    {
        gateway.serve(&socket, remote).await;
    }
}

impl Socket for TcpStream {
    fn poll_read(&self, cx: &mut Context<'_>, buffer: &mut BytesMut) -> Poll<io::Result<usize>> {
        loop {
            ready!(self.poll_read_ready(cx))?;
            match self.try_read_buf(buffer) {
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
                read => return Poll::Ready(read),
            }
        }
    }

    fn poll_write(&self, cx: &mut Context<'_>, buffers: &[IoSlice<'_>]) -> Poll<io::Result<usize>> {
        loop {
            ready!(self.poll_write_ready(cx))?;
            match self.try_write_vectored(buffers) {
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
                sent => return Poll::Ready(sent),
            }
        }
    }
}

struct SystemTime;

impl Time for SystemTime {
    fn sleep(&self, duration: Duration) -> LocalBoxFuture<'_, ()> {
        if duration.is_zero() {
            Box::pin(tokio::task::yield_now())
        } else {
            Box::pin(tokio::time::sleep(duration))
        }
    }

    fn wall_ms(&self) -> u64 {
        std::time::UNIX_EPOCH.elapsed().map_or(0, |time| time.as_millis() as u64)
    }
}
