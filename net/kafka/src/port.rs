//! [`Port`] runs a gateway on real threads and TCP sockets.

use crate::compaction::ScratchFile;
use crate::{Gateway, Listener, Socket, Time};
use bytes::BytesMut;
use futures_channel::mpsc;
use futures_util::future::{LocalBoxFuture, select};
use futures_util::{StreamExt, ready};
use std::io::{self, IoSlice};
use std::net::{SocketAddr, ToSocketAddrs};
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;
use tidelog_net::internal::{ServiceSocket, listener_tls, missing_host_warning};
use tidelog_node::config::{Config, Diagnostic, KafkaListener, KafkaProtocol, SecurityMode};
use tidelog_node::embedded::OpenedNode;
use tidelog_node::internal::engine::Service;
use tidelog_node::{Engine, EngineError};
use tokio::net::TcpStream;

/// The ports `kafka.listen` and `kafka.listeners`. They accept connections from the moment when the node serves its log.
/// When the node has stopped, their threads exit and close their connections.
pub struct Port {
    /// The listener of `kafka.listen` is the first.
    listeners: Vec<(Arc<Listener>, Arc<ServiceSocket>)>,
    config: Config,
}

/// An accepted connection: its listener, its socket, and the client's address.
type Accepted = (Arc<Listener>, std::net::TcpStream, SocketAddr);

/// The configuration key that has a listener's address.
fn key_of(listener: &KafkaListener) -> &'static str {
    if listener.name == KafkaListener::DEFAULT_NAME { "kafka.listen" } else { "kafka.listeners" }
}

/// Returns the reason why a listener must not use `address`, if any. A client that does not authenticate has all
/// permissions, so only loopback is allowed for it unless the operator has chosen plaintext mode.
fn bind_rejection(config: &Config, listener: &KafkaListener, address: SocketAddr) -> Option<&'static str> {
    let may_expose = config.security.certificate.is_some() || config.security.mode == SecurityMode::Plaintext;
    (listener.is_open(&config.security) && !may_expose && !address.ip().to_canonical().is_loopback()).then_some(
        "without authentication, only loopback addresses are allowed. Set up TLS or SASL, or set security.mode = \"plaintext\"",
    )
}

fn diagnostic(listener: &KafkaListener, problem: String) -> Diagnostic {
    Diagnostic { at: None, key: key_of(listener).into(), value: listener.listen.to_string(), problem }
}

impl Port {
    /// Returns the reasons why [`Port::bind`] would reject this configuration, without binding a socket.
    pub fn rejections(config: &Config) -> Vec<Diagnostic> {
        let check = |listener: KafkaListener| {
            let address = listener.listen.to_string().to_socket_addrs().ok().and_then(|mut all| all.next());
            let exposure =
                address.and_then(|address| bind_rejection(config, &listener, address)).map(String::from);
            // The files of the section `[security]` are checked together with the node's own port.
            let has_files = listener.tls_certificate.is_some() || listener.tls_client_ca.is_some();
            let tls_error = || has_files.then(|| listener_tls(config, &listener).err()).flatten();
            let problem = exposure.or_else(|| tls_error().map(|error| error.to_string()))?;
            Some(diagnostic(&listener, problem))
        };
        config.kafka.all_listeners().filter_map(check).collect()
    }

    /// Returns the problems that do not keep the port from starting, but that keep some clients from connecting.
    pub fn warnings(config: &Config) -> Vec<Diagnostic> {
        let check = |listener| Some(diagnostic(&listener, missing_host_warning(config, &listener)?));
        config.kafka.all_listeners().filter_map(check).collect()
    }

    /// Binds the listening sockets, and loads their certificates. Returns `None` if `kafka.listen` is not set.
    ///
    /// # Errors
    /// Fails if an address is in use, if it would give other hosts full access without authentication, or if the
    /// certificates cannot be used.
    pub fn bind(config: &Config) -> Result<Option<Port>, EngineError> {
        if config.kafka.listen.is_none() {
            return Ok(None);
        }
        let mut listeners = Vec::new();
        for mut settings in config.kafka.all_listeners() {
            let socket = ServiceSocket::bind(&settings.listen, key_of(&settings))?;
            let address = socket.address();
            if let Some(reason) = bind_rejection(config, &settings, address) {
                return Err(EngineError::Listen {
                    address: format!("{} ({})", settings.listen, key_of(&settings)),
                    reason: reason.into(),
                });
            }
            tracing::info!(name = %settings.name, %address, "listening for Kafka clients");
            if settings.protocol == KafkaProtocol::SaslPlaintext && !address.ip().to_canonical().is_loopback()
            {
                tracing::warn!("the Kafka port {address} does not encrypt passwords or records");
            }
            settings.listen = address.into();
            if let Some(warning) = missing_host_warning(config, &settings) {
                tracing::warn!("{warning}");
            }
            let tls = listener_tls(config, &settings)?;
            listeners.push((Arc::new(Listener::new(settings, &config.security, tls)), Arc::new(socket)));
        }
        Ok(Some(Port { listeners, config: config.clone() }))
    }

    fn spawn_threads(&self, gateway: Arc<Gateway>, engine: &Engine) -> io::Result<()> {
        let mut thread_queues = Vec::new();
        for thread_index in 0..self.config.kafka.threads {
            let gateway = Arc::clone(&gateway);
            let (sender, connections) = mpsc::channel::<Accepted>(16);
            thread_queues.push(sender);
            spawn(
                "kafka",
                engine,
                Box::new(move || {
                    if thread_index == 0 {
                        let gateway = Arc::clone(&gateway);
                        tokio::task::spawn_local(async move { gateway.wake_fetches().await });
                    }
                    Box::pin(connections.for_each(move |accepted| {
                        tokio::task::spawn_local(serve(Arc::clone(&gateway), accepted));
                        std::future::ready(())
                    }))
                }),
            )?;
        }
        let compactor = Arc::clone(&gateway);
        let data_dir = self.config.node.data_dir.clone();
        let compact = async move || compactor.compact(Box::new(move || create_scratch_file(&data_dir))).await;
        spawn("kafka-compact", engine, Box::new(move || Box::pin(compact())))?;
        spawn("kafka-groups", engine, Box::new(move || Box::pin(async move { gateway.run().await })))?;
        for (listener, socket) in self.listeners.clone() {
            let acceptor = tokio::runtime::Builder::new_current_thread().build()?;
            let serving = engine.wait_serving(|_| {});
            let mut thread_queues = thread_queues.clone();
            std::thread::Builder::new().name("kafka-accept".into()).spawn(move || {
                // After an error the node has stopped, so the socket is closed.
                _ = serving.wait();
                // Hand the connections to the threads round-robin, and accept one only when the next thread's queue has
                // room.
                for thread_index in (0..thread_queues.len()).cycle() {
                    _ = acceptor
                        .block_on(std::future::poll_fn(|cx| thread_queues[thread_index].poll_ready(cx)));
                    let Some((stream, remote)) = socket.accept() else { break };
                    drop(thread_queues[thread_index].try_send((Arc::clone(&listener), stream, remote)));
                }
            })?;
        }
        Ok(())
    }
}

impl Service for Port {
    fn describe(&self, opened: &mut OpenedNode) {
        opened.kafka_address = self.listeners.first().map(|(_, socket)| socket.address());
    }

    fn start(&self, engine: Engine) -> Result<(), EngineError> {
        let gateway = Gateway::new(&self.config, engine.handles(), engine.cluster(), Box::new(SystemTime));
        self.spawn_threads(Arc::new(gateway), &engine).map_err(|error| EngineError::Host {
            reason: format!("cannot start the threads for kafka.listen: {error}"),
        })
    }

    fn stop(&self) {
        for (_, socket) in &self.listeners {
            socket.close();
        }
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
    let serving = engine.wait_serving(|_| {});
    let ended = engine.ended();
    let run = move || {
        if serving.wait().is_ok() {
            // `main` is called inside the runtime, so that it can spawn tasks.
            tokio::task::LocalSet::new().block_on(&runtime, async { drop(select(ended, main()).await) });
        }
    };
    std::thread::Builder::new().name(name.into()).spawn(run).map(drop)
}

/// Creates a file without a name, so that not even a crash leaves it behind.
fn create_scratch_file(dir: &Path) -> io::Result<Box<dyn ScratchFile>> {
    let mut options = std::fs::File::options();
    Ok(Box::new(options.read(true).write(true).mode(0o600).custom_flags(libc::O_TMPFILE).open(dir)?))
}

async fn serve(gateway: Arc<Gateway>, (listener, socket, remote): Accepted) {
    if let Ok(socket) =
        socket.set_nonblocking(true).and(socket.set_nodelay(true)).and_then(|()| TcpStream::from_std(socket))
    {
        gateway.serve(&listener, &socket, remote).await;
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
