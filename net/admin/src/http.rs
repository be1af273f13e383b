//! A minimal HTTP server and client for the admin port, with one `GET` per connection. The number of connections, the
//! request size and the time per request are bounded.
//!
//! It is handwritten because the available synchronous HTTP servers bound none of these, and the others need an async
//! runtime.

use crate::tls_stream::MaybeTlsStream;
use std::collections::VecDeque;
use std::io::{Error, ErrorKind, Read, Result, Write};
use std::net::{Shutdown, SocketAddr, TcpStream, ToSocketAddrs};
use std::sync::{Arc, Weak};
use std::time::Duration;
use tidelog_connection::{LayerFactory, is_tls_handshake};
use tidelog_net::internal::ServiceSocket;
use tidelog_types::{Monotonic, Principal};

/// Beyond this number, each new connection closes the oldest one, so that idle connections cannot lock out a health
/// probe.
const CONNECTIONS_MAX: usize = 16;
/// Higher than the connection limit, because a thread that is rendering a page can outlive its connection.
const THREADS_MAX: usize = 3 * CONNECTIONS_MAX;
/// The maximum size of a request's head, which is its request line and its headers.
const HEAD_BYTES_MAX: usize = 8 << 10;
const HEADERS_MAX: usize = 64;
/// The maximum size of a response that [`get`] reads.
const PAGE_BYTES_MAX: u64 = 64 << 20;
/// The time limit for a request and its response together.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
/// The minimum time between two accepted connections, because each costs a thread and a handshake on the CPUs that the
/// shards use.
const ACCEPT_INTERVAL: Duration = Duration::from_millis(4);
/// The pause before accepting again when all threads are busy.
const ACCEPT_BACKOFF: Duration = Duration::from_millis(10);

#[derive(Clone)]
pub(crate) struct Response {
    pub(crate) code: u16,
    pub(crate) content_type: &'static str,
    pub(crate) body: String,
}

impl Response {
    pub(crate) fn text(code: u16, body: impl Into<String>) -> Response {
        Response { code, content_type: "text/plain; charset=utf-8", body: body.into() }
    }
}

/// Produces the responses of an HTTP port.
pub(crate) trait Handler: Sync {
    /// Returns the response for `path`. `principal` is the caller's authenticated identity, if any.
    fn handle(&self, path: &str, principal: Option<&Principal>, peer: SocketAddr) -> Response;

    /// Called when a TLS handshake fails.
    fn on_rejected(&self, principal: Option<&Principal>, peer: SocketAddr, reason: &str);
}

/// Serves requests until `socket` is closed. If `tls` is set, each client can choose between HTTP and HTTPS.
pub(crate) fn serve(socket: &ServiceSocket, tls: Option<&dyn LayerFactory>, handler: &dyn Handler) {
    // The newest connection comes first. Each entry stays alive for as long as the thread that serves it.
    let mut connections: VecDeque<Weak<TcpStream>> = VecDeque::new();
    std::thread::scope(|scope| {
        loop {
            connections.retain(|stream| stream.strong_count() > 0);
            if connections.len() >= THREADS_MAX {
                std::thread::park_timeout(ACCEPT_BACKOFF);
                continue;
            }
            let Some((stream, _)) = socket.accept() else { break };
            let stream = Arc::new(stream);
            connections.push_front(Arc::downgrade(&stream));
            // Errors are ignored, because an error affects only its own connection, which is then closed.
            connections
                .iter()
                .filter_map(Weak::upgrade)
                .skip(CONNECTIONS_MAX)
                .for_each(|old_stream| drop(old_stream.shutdown(Shutdown::Both)));
            drop(
                std::thread::Builder::new()
                    .spawn_scoped(scope, move || serve_connection(&stream, tls, handler)),
            );
            std::thread::park_timeout(ACCEPT_INTERVAL);
        }
        connections.iter().filter_map(Weak::upgrade).for_each(|stream| drop(stream.shutdown(Shutdown::Both)));
    })
}

fn serve_connection(stream: &TcpStream, tls: Option<&dyn LayerFactory>, handler: &dyn Handler) -> Result<()> {
    let peer = stream.peer_addr()?;
    let stream = DeadlineStream::new(stream);
    let mut first_bytes = [0; 2];
    // Peek at the first bytes, which tell a TLS handshake from plain HTTP.
    stream.retry_receive(|stream| stream.peek(&mut first_bytes))?;
    let mut stream = MaybeTlsStream::new(
        stream,
        tls.filter(|_| is_tls_handshake(&first_bytes)).map(LayerFactory::server_layer),
    )
    .inspect_err(|error| {
        if error.kind() == ErrorKind::Other {
            handler.on_rejected(None, peer, &error.to_string());
        }
    })?;
    let mut head = [0; HEAD_BYTES_MAX];
    let mut head_len = 0;
    let (Response { code, content_type, body }, has_body) = loop {
        let bytes_read = stream.read(&mut head[head_len..])?;
        head_len += bytes_read;
        let mut headers = [httparse::EMPTY_HEADER; HEADERS_MAX];
        let mut request = httparse::Request::new(&mut headers);
        break match (
            request.parse(&head[..head_len]).map(|parsed| parsed.is_complete()),
            request.method,
            request.path,
        ) {
            (Ok(false), ..) if bytes_read > 0 && head_len < HEAD_BYTES_MAX => continue,
            (Ok(true), Some(method @ ("GET" | "HEAD")), Some(path)) => {
                let path = path.split_once('?').map_or(path, |(path, _)| path);
                (handler.handle(path, stream.principal(), peer), method == "GET")
            }
            (Ok(true), ..) => {
                (Response::text(405, "Method not allowed: the admin port accepts only GET and HEAD.\n"), true)
            }
            _ => (
                Response::text(
                    400,
                    "Bad request: the admin port accepts HTTP/1 requests of at most 8 KiB.\n",
                ),
                true,
            ),
        };
    };
    let reason = if code == 200 { "OK" } else { "Error" };
    let length = body.len();
    let head = format!(
        "HTTP/1.1 {code} {reason}\r\nContent-Type: {content_type}\r\nContent-Length: {length}\r\nAllow: GET, HEAD\r\nConnection: close\r\n\r\n"
    );
    stream.write_all((head + if has_body { &body } else { "" }).as_bytes())
}

/// Fetches a page from an admin port and returns its body, even if the status code is not 200. Only 403 is treated as
/// an error.
///
/// # Errors
/// If the port cannot be reached, does not speak HTTP, denies access, or sends more than 64 MiB.
pub fn get(address: &str, path: &str, tls: Option<&dyn LayerFactory>) -> Result<Vec<u8>> {
    let try_connect = |previous: Result<TcpStream>, addr| {
        previous.or_else(|_| TcpStream::connect_timeout(&addr, REQUEST_TIMEOUT / 4))
    };
    let stream = address.to_socket_addrs()?.fold(Err(ErrorKind::NotFound.into()), try_connect)?;
    let mut stream = MaybeTlsStream::new(DeadlineStream::new(&stream), tls.map(LayerFactory::client_layer))?;
    let mut page = Vec::new();
    stream.write_all(format!("GET {path} HTTP/1.0\r\n\r\n").as_bytes())?;
    if stream.take(PAGE_BYTES_MAX + 1).read_to_end(&mut page)? as u64 > PAGE_BYTES_MAX {
        return Err(Error::other(format!("the page {path} is larger than {} MiB", PAGE_BYTES_MAX >> 20)));
    }
    match httparse::Response::new(&mut [httparse::EMPTY_HEADER; HEADERS_MAX]).parse(&page) {
        Ok(httparse::Status::Complete(head_len)) if page.starts_with(b"HTTP/1.1 403") => {
            Err(Error::other(String::from_utf8_lossy(&page[head_len..]).trim()))
        }
        Ok(httparse::Status::Complete(head_len)) => Ok(page.split_off(head_len)),
        _ => Err(Error::other("the response is not valid HTTP")),
    }
}

/// A connection with one deadline for all of its reads and writes.
struct DeadlineStream<'a> {
    stream: &'a TcpStream,
    deadline: Monotonic,
}

impl DeadlineStream<'_> {
    fn new(stream: &TcpStream) -> DeadlineStream<'_> {
        DeadlineStream { stream, deadline: tidelog_io::monotonic().after(REQUEST_TIMEOUT) }
    }

    fn remaining(&self) -> Result<Duration> {
        Some(self.deadline.since(tidelog_io::monotonic()))
            .filter(|remaining| !remaining.is_zero())
            .ok_or(ErrorKind::TimedOut.into())
    }

    /// Retries `receive` until it completes or the deadline passes.
    fn retry_receive(&self, mut receive: impl FnMut(&TcpStream) -> Result<usize>) -> Result<usize> {
        loop {
            self.stream.set_read_timeout(Some(self.remaining()?))?;
            match receive(self.stream) {
                Err(error) if matches!(error.kind(), ErrorKind::Interrupted | ErrorKind::WouldBlock) => {}
                result => return result,
            }
        }
    }
}

impl Read for DeadlineStream<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> Result<usize> {
        self.retry_receive(|mut stream| stream.read(buffer))
    }
}

impl Write for DeadlineStream<'_> {
    fn write(&mut self, bytes: &[u8]) -> Result<usize> {
        self.stream.set_write_timeout(Some(self.remaining()?))?;
        self.stream.write(bytes)
    }

    fn flush(&mut self) -> Result<()> {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::{RwLock, mpsc};

    struct Echo;

    impl Handler for Echo {
        fn handle(&self, path: &str, _: Option<&Principal>, _: SocketAddr) -> Response {
            Response::text(200, path)
        }

        fn on_rejected(&self, _: Option<&Principal>, _: SocketAddr, _: &str) {}
    }

    /// Reports each request, and echoes it as soon as no writer holds the lock.
    struct BlockedEcho(mpsc::Sender<()>, Arc<RwLock<()>>);

    impl Handler for BlockedEcho {
        fn handle(&self, path: &str, _: Option<&Principal>, _: SocketAddr) -> Response {
            self.0.send(()).unwrap();
            let _unblocked = self.1.read().unwrap();
            Response::text(200, path)
        }

        fn on_rejected(&self, _: Option<&Principal>, _: SocketAddr, _: &str) {}
    }

    fn start_server(handler: impl Handler + Send + 'static) -> String {
        let listener = ServiceSocket::bind(&"127.0.0.1:0".parse().unwrap(), "admin.listen").unwrap();
        let address = listener.address().to_string();
        std::thread::spawn(move || serve(&listener, None, &handler));
        address
    }

    fn send_request(mut stream: TcpStream) -> TcpStream {
        stream.write_all(b"GET /livez HTTP/1.0\r\n\r\n").unwrap();
        stream
    }

    fn read_response(mut stream: TcpStream) -> String {
        let mut response = String::new();
        stream.read_to_string(&mut response).unwrap();
        response
    }

    #[test]
    fn connection_above_the_limit_closes_only_the_oldest_one() {
        let address = start_server(Echo);
        let [mut oldest, second_oldest, _others @ ..] =
            [(); CONNECTIONS_MAX].map(|()| TcpStream::connect(&address).unwrap());
        assert_eq!(get(&address, "/livez", None).unwrap(), b"/livez");
        // The read must give up before the server's own timeout would close the connection.
        oldest.set_read_timeout(Some(REQUEST_TIMEOUT / 2)).unwrap();
        assert_eq!(oldest.read(&mut [0]).ok(), Some(0), "the oldest connection was closed");
        assert!(read_response(send_request(second_oldest)).ends_with("/livez"));
    }

    /// Closing a connection does not end a thread that is still rendering its page, so the threads need their own limit.
    #[test]
    fn slow_pages_occupy_a_bounded_number_of_threads() {
        let (sender, handled) = mpsc::channel();
        let lock = Arc::new(RwLock::new(()));
        let blocked = lock.write().unwrap();
        let address = start_server(BlockedEcho(sender, Arc::clone(&lock)));
        let request = || send_request(TcpStream::connect(&address).unwrap());
        for _ in 0..THREADS_MAX {
            let _stream = request();
            handled.recv_timeout(REQUEST_TIMEOUT).unwrap();
        }
        let waiting = request();
        assert!(handled.recv_timeout(20 * ACCEPT_BACKOFF).is_err(), "a thread above the limit was started");
        drop(blocked);
        assert!(read_response(waiting).ends_with("/livez"), "the request is served once a thread is free");
    }

    #[test]
    fn oversized_page_is_an_error_and_is_not_truncated() {
        struct Oversized;

        impl Handler for Oversized {
            fn handle(&self, _: &str, _: Option<&Principal>, _: SocketAddr) -> Response {
                Response::text(200, "a".repeat(PAGE_BYTES_MAX as usize))
            }

            fn on_rejected(&self, _: Option<&Principal>, _: SocketAddr, _: &str) {}
        }
        let error = get(&start_server(Oversized), "/metrics", None).map(|page| page.len()).unwrap_err();
        assert_eq!(error.to_string(), "the page /metrics is larger than 64 MiB");
    }

    #[test]
    fn idle_connections_do_not_lock_out_health_probe() {
        let address = start_server(Echo);
        let idle_connections =
            Vec::from_iter((0..2 * THREADS_MAX).map(|_| TcpStream::connect(&address).unwrap()));
        assert_eq!(get(&address, "/livez?verbose", None).unwrap(), b"/livez");
        idle_connections[0].set_nonblocking(true).unwrap();
        assert_eq!((&idle_connections[0]).read(&mut [0]).ok(), Some(0), "the oldest connection was closed");
    }

    #[test]
    fn other_methods_garbage_and_long_requests_are_rejected() {
        // With the 5 bytes of "GET /", the long request fills the server's buffer before its head is complete.
        let address = start_server(Echo);
        let long_request = format!("GET /{}", "a".repeat(HEAD_BYTES_MAX - 5));
        let many_headers = format!("GET / HTTP/1.1\r\n{}\r\n", "a: b\r\n".repeat(HEADERS_MAX + 1));
        for (request, code) in [
            ("POST / HTTP/1.1\r\n\r\n", 405),
            ("\0\0\0", 400),
            (&long_request, 400),
            (many_headers.as_str(), 400),
            ("HEAD / HTTP/1.0\n\n", 200),
        ] {
            let mut stream = TcpStream::connect(&address).unwrap();
            let mut response = String::new();
            stream.write_all(request.as_bytes()).unwrap();
            stream.read_to_string(&mut response).unwrap();
            assert!(response.starts_with(&format!("HTTP/1.1 {code} ")), "{response}");
            assert_eq!(response.ends_with("\r\n\r\n"), code == 200, "only HEAD gets no body");
        }
    }
}
