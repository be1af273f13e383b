//! [`Port`] runs a gateway on real threads and TCP sockets.

use crate::{Gateway, Socket, Time};
use bytes::BytesMut;
use futures_util::future::{LocalBoxFuture, select};
use futures_util::{StreamExt, ready};
use std::io::{self, IoSlice};
use std::net::{SocketAddr, ToSocketAddrs};
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;
use tidelog_net::internal::{ServiceSocket, credentials};
use tidelog_node::config::{Config, SecurityMode};
use tidelog_node::embedded::OpenedNode;
use tidelog_node::internal::engine::Service;
use tidelog_node::{Engine, EngineError};
use tokio::net::TcpStream;

/// The port `kafka.listen`. It accepts connections from the moment when the node serves its log. When the node has
/// stopped, its threads exit and close their connections.
pub struct Port {
    socket: Arc<ServiceSocket>,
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
    pub fn bind(config: &Config) -> Result<Option<Port>, EngineError> {
        let Some(address) = &config.kafka.listen else { return Ok(None) };
        let (socket, mut config) = (ServiceSocket::bind(address, "kafka.listen")?, config.clone());
        if let Some(reason) = bind_rejection(&config, socket.address()) {
            return Err(EngineError::Listen {
                address: format!("{address} (kafka.listen)"),
                reason: reason.into(),
            });
        }
        config.kafka.listen = Some(socket.address().into());
        Ok(Some(Port { socket: Arc::new(socket), config }))
    }

    fn spawn_threads(&self, gateway: Arc<Gateway>, engine: Engine) -> io::Result<()> {
        let mut thread_queues = Vec::new();
        for thread_index in 0..self.config.kafka.threads {
            let (gateway, (sender, connections)) = (Arc::clone(&gateway), futures_channel::mpsc::channel(16));
            thread_queues.push(sender);
            spawn(
                "kafka",
                &engine,
                Box::new(move || {
                    if thread_index == 0 {
                        let gateway = Arc::clone(&gateway);
                        tokio::task::spawn_local(async move { gateway.wake_fetches().await });
                    }
                    Box::pin(connections.for_each(move |(socket, remote)| {
                        tokio::task::spawn_local(serve(Arc::clone(&gateway), socket, remote));
                        std::future::ready(())
                    }))
                }),
            )?;
        }
        let compactor = Arc::clone(&gateway);
        spawn(
            "kafka-compact",
            &engine,
            Box::new(move || Box::pin(async move { compactor.compact().await })),
        )?;
        spawn("kafka-groups", &engine, Box::new(move || Box::pin(async move { gateway.run().await })))?;
        let (acceptor, socket) =
            (tokio::runtime::Builder::new_current_thread().build()?, Arc::clone(&self.socket));
        std::thread::Builder::new().name("kafka-accept".into()).spawn(move || {
            // After an error the node has stopped, so the socket is closed.
            _ = engine.wait_serving(|_| {}).wait();
            // Hand the connections to the threads round-robin, and accept one only when the next thread's queue has
            // room.
            for thread_index in (0..thread_queues.len()).cycle() {
                _ = acceptor.block_on(std::future::poll_fn(|cx| thread_queues[thread_index].poll_ready(cx)));
                let Some(connection) = socket.accept() else { break };
                drop(thread_queues[thread_index].try_send(connection));
            }
        })?;
        Ok(())
    }
}

impl Service for Port {
    fn describe(&self, opened: &mut OpenedNode) {
        opened.kafka_address = Some(self.socket.address());
    }

    fn start(&self, engine: Engine) -> Result<(), EngineError> {
        let tls = credentials(&self.config)?;
        let gateway =
            Gateway::new(&self.config, engine.handles(), engine.cluster(), tls, Box::new(SystemTime));
        self.spawn_threads(Arc::new(gateway), engine).map_err(|error| EngineError::Host {
            reason: format!("cannot start the threads for kafka.listen: {error}"),
        })
    }

    fn stop(&self) {
        self.socket.close();
    }
}

/// Starts a thread that runs the future from `main` on its own single-threaded runtime, from the moment when the node
/// serves its log until it has stopped.
fn spawn(
    name: &str,
    engine: &Engine,
    main: Box<dyn FnOnce() -> LocalBoxFuture<'static, ()> + Send>,
) -> io::Result<()> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let (serving, ended) = (engine.wait_serving(|_| {}), engine.ended());
    let run = move || {
        if serving.wait().is_ok() {
            // `main` is called inside the runtime, so that it can spawn tasks.
            tokio::task::LocalSet::new().block_on(&runtime, async { drop(select(ended, main()).await) });
        }
    };
    std::thread::Builder::new().name(name.into()).spawn(run).map(drop)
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
