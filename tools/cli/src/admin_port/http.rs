//! HTTP for the admin port: one `GET` on each connection. Connections, bytes and time are bounded.
//!
//! The synchronous HTTP servers among the libraries bound none of these, and the others need an async runtime.

use super::secured::SecuredStream;
use crate::clock;
use std::collections::VecDeque;
use std::io::{Error, ErrorKind, Read, Result, Write};
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream, ToSocketAddrs};
use std::sync::{Arc, Weak};
use std::time::Duration;
use tidelog_connection::{LayerFactory, begins_handshake};
use tidelog_types::{Monotonic, Principal};

/// Beyond this number, a new connection ends the oldest one. So silent connections cannot keep a probe out.
const CONNECTIONS_MAX: usize = 16;
/// A thread outlives its connection while it makes a page.
const THREADS_MAX: usize = 3 * CONNECTIONS_MAX;
const HEAD_BYTES_MAX: usize = 8 << 10;
const HEADERS_MAX: usize = 64;
const PAGE_BYTES_MAX: u64 = 64 << 20;
/// The time for a request and its response together.
const TIME_MAX: Duration = Duration::from_secs(10);
/// The least time between two connections. Each costs a thread and a handshake, on the processors of the shards.
const ACCEPT_EVERY: Duration = Duration::from_millis(4);
/// The pause while descriptors or threads are used up.
const PAUSE: Duration = Duration::from_millis(10);

#[derive(Clone)]
pub(super) struct Response {
    pub(super) code: u16,
    pub(super) content_type: &'static str,
    pub(super) body: String,
}

impl Response {
    pub(super) fn text(code: u16, body: impl Into<String>) -> Response {
        Response { code, content_type: "text/plain; charset=utf-8", body: body.into() }
    }
}

/// The content of a port.
pub(super) trait Site: Sync {
    /// Returns the page for a path and a caller.
    fn page(&self, path: &str, who: Option<&Principal>, from: SocketAddr) -> Response;

    /// Takes note of a failed handshake.
    fn refused(&self, who: Option<&Principal>, from: SocketAddr, why: &str);
}

/// Answers requests until the process ends. With `tls`, the caller chooses between HTTP and HTTPS.
pub(super) fn serve(listener: &TcpListener, tls: Option<&dyn LayerFactory>, site: &dyn Site) {
    let mut open: VecDeque<Weak<TcpStream>> = VecDeque::new();
    std::thread::scope(|scope| {
        loop {
            open.retain(|stream| stream.strong_count() > 0);
            let Some(Ok((stream, _))) = (open.len() < THREADS_MAX).then(|| listener.accept()) else {
                std::thread::park_timeout(PAUSE);
                continue;
            };
            let stream = Arc::new(stream);
            open.push_front(Arc::downgrade(&stream));
            // An error concerns only its connection, which is closed then.
            open.iter()
                .filter_map(Weak::upgrade)
                .skip(CONNECTIONS_MAX)
                .for_each(|old| drop(old.shutdown(Shutdown::Both)));
            drop(std::thread::Builder::new().spawn_scoped(scope, move || answer(&stream, tls, site)));
            std::thread::park_timeout(ACCEPT_EVERY);
        }
    })
}

fn answer(stream: &TcpStream, tls: Option<&dyn LayerFactory>, site: &dyn Site) -> Result<()> {
    let from = stream.peer_addr()?;
    let (stream, mut first) = (DeadlineStream::new(stream), [0; 2]);
    stream.wait(|stream| stream.peek(&mut first))?;
    let mut stream =
        SecuredStream::new(stream, tls.filter(|_| begins_handshake(&first)).map(LayerFactory::accepted))
            .inspect_err(|error| {
                if error.kind() == ErrorKind::Other {
                    site.refused(None, from, &error.to_string());
                }
            })?;
    let (mut head, mut bytes) = ([0; HEAD_BYTES_MAX], 0);
    let (Response { code, content_type, body }, has_body) = loop {
        let read = stream.read(&mut head[bytes..])?;
        bytes += read;
        let mut headers = [httparse::EMPTY_HEADER; HEADERS_MAX];
        let mut request = httparse::Request::new(&mut headers);
        break match (
            request.parse(&head[..bytes]).map(|parsed| parsed.is_complete()),
            request.method,
            request.path,
        ) {
            (Ok(false), ..) if read > 0 && bytes < HEAD_BYTES_MAX => continue,
            (Ok(true), Some(method @ ("GET" | "HEAD")), Some(path)) => {
                let path = path.split_once('?').map_or(path, |(path, _)| path);
                (site.page(path, stream.principal(), from), method == "GET")
            }
            (Ok(true), ..) => (Response::text(405, "This port only answers GET and HEAD.\n"), true),
            _ => (Response::text(400, "This port takes HTTP/1 requests of at most 8 KiB.\n"), true),
        };
    };
    let (reason, length) = (if code == 200 { "OK" } else { "Error" }, body.len());
    let head = format!(
        "HTTP/1.1 {code} {reason}\r\nContent-Type: {content_type}\r\nContent-Length: {length}\r\nAllow: GET, HEAD\r\nConnection: close\r\n\r\n"
    );
    stream.write_all((head + if has_body { &body } else { "" }).as_bytes())
}

/// Fetches a page of an admin port, and returns its body, also if the code is not 200. Only 403 is an error.
pub(crate) fn get(address: &str, path: &str, tls: Option<&dyn LayerFactory>) -> Result<Vec<u8>> {
    let attempt =
        |before: Result<TcpStream>, at| before.or_else(|_| TcpStream::connect_timeout(&at, TIME_MAX / 4));
    let stream = address.to_socket_addrs()?.fold(Err(ErrorKind::NotFound.into()), attempt)?;
    let (mut stream, mut page) =
        (SecuredStream::new(DeadlineStream::new(&stream), tls.map(LayerFactory::dialled))?, Vec::new());
    stream.write_all(format!("GET {path} HTTP/1.0\r\n\r\n").as_bytes())?;
    stream.take(PAGE_BYTES_MAX).read_to_end(&mut page)?;
    match httparse::Response::new(&mut [httparse::EMPTY_HEADER; HEADERS_MAX]).parse(&page) {
        Ok(httparse::Status::Complete(head)) if page.starts_with(b"HTTP/1.1 403") => {
            Err(Error::other(String::from_utf8_lossy(&page[head..]).trim()))
        }
        Ok(httparse::Status::Complete(head)) => Ok(page.split_off(head)),
        _ => Err(Error::other("the answer is not HTTP")),
    }
}

/// A connection with one deadline for all of its reads and writes.
struct DeadlineStream<'a> {
    stream: &'a TcpStream,
    until: Monotonic,
}

impl DeadlineStream<'_> {
    fn new(stream: &TcpStream) -> DeadlineStream<'_> {
        DeadlineStream { stream, until: clock::now().after(TIME_MAX) }
    }

    fn left(&self) -> Result<Duration> {
        Some(self.until.since(clock::now())).filter(|left| !left.is_zero()).ok_or(ErrorKind::TimedOut.into())
    }

    /// Repeats a call that receives, until it has bytes or the time is up.
    fn wait(&self, mut receive: impl FnMut(&TcpStream) -> Result<usize>) -> Result<usize> {
        loop {
            self.stream.set_read_timeout(Some(self.left()?))?;
            match receive(self.stream) {
                Err(error) if matches!(error.kind(), ErrorKind::Interrupted | ErrorKind::WouldBlock) => {}
                read => return read,
            }
        }
    }
}

impl Read for DeadlineStream<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> Result<usize> {
        self.wait(|mut stream| stream.read(buffer))
    }
}

impl Write for DeadlineStream<'_> {
    fn write(&mut self, bytes: &[u8]) -> Result<usize> {
        self.stream.set_write_timeout(Some(self.left()?))?;
        self.stream.write(bytes)
    }

    fn flush(&mut self) -> Result<()> {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    struct Echo;

    impl Site for Echo {
        fn page(&self, path: &str, _: Option<&Principal>, _: SocketAddr) -> Response {
            Response::text(200, path)
        }

        fn refused(&self, _: Option<&Principal>, _: SocketAddr, _: &str) {}
    }

    fn echo_server() -> String {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap().to_string();
        std::thread::spawn(move || serve(&listener, None, &Echo));
        address
    }

    #[test]
    fn silent_connections_do_not_keep_a_probe_out() {
        let address = echo_server();
        let silent = Vec::from_iter((0..2 * THREADS_MAX).map(|_| TcpStream::connect(&address).unwrap()));
        assert_eq!(get(&address, "/livez?verbose", None).unwrap(), b"/livez");
        silent[0].set_nonblocking(true).unwrap();
        assert_eq!((&silent[0]).read(&mut [0]).ok(), Some(0), "the oldest connection was closed");
    }

    #[test]
    fn other_methods_garbage_and_long_requests_are_refused() {
        let (address, long) = (echo_server(), format!("GET /{}", "a".repeat(HEAD_BYTES_MAX - 5)));
        for (request, code) in
            [("POST / HTTP/1.1\r\n\r\n", 405), ("\0\0\0", 400), (&long, 400), ("HEAD / HTTP/1.0\n\n", 200)]
        {
            let (mut stream, mut response) = (TcpStream::connect(&address).unwrap(), String::new());
            stream.write_all(request.as_bytes()).unwrap();
            stream.read_to_string(&mut response).unwrap();
            assert!(response.starts_with(&format!("HTTP/1.1 {code} ")), "{response}");
            assert_eq!(response.ends_with("\r\n\r\n"), code == 200, "only HEAD gets no body");
        }
    }
}
