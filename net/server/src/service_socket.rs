//! [`ServiceSocket`]: the listening socket of a port that blocking threads serve, such as the admin port.

use std::io;
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::os::fd::OwnedFd;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tidelog_node::EngineError;
use tidelog_types::Address;

/// The pause before accepting again after an error, such as exhausted file descriptors.
const ACCEPT_BACKOFF: Duration = Duration::from_millis(10);

/// A listening socket that one thread accepts from, and that another thread can close.
#[derive(Debug)]
pub struct ServiceSocket {
    listener: TcpListener,
    /// The same socket. Only this type of the standard library has the system call `shutdown`.
    closer: TcpStream,
    address: SocketAddr,
    is_closed: AtomicBool,
}

impl ServiceSocket {
    /// Listens on `address`, which is the value of the configuration key `key`.
    ///
    /// # Errors
    /// If the address is in use, or does not belong to this host.
    pub fn bind(address: &Address, key: &str) -> Result<ServiceSocket, EngineError> {
        let bind = || {
            let listener = TcpListener::bind(address.to_string())?;
            let closer = OwnedFd::from(listener.try_clone()?).into();
            let address = listener.local_addr()?;
            Ok(ServiceSocket { listener, closer, address, is_closed: AtomicBool::new(false) })
        };
        bind().map_err(|error: io::Error| EngineError::Listen {
            address: format!("{address} ({key})"),
            reason: match error.kind() {
                io::ErrorKind::AddrInUse => {
                    format!("{error}. Stop the process that uses the port, or change {key}")
                }
                _ => error.to_string(),
            },
        })
    }

    /// The bound address, in which a configured port 0 is replaced by the actual port.
    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// Blocks until a client connects. Returns `None` once the socket is closed.
    pub fn accept(&self) -> Option<(TcpStream, SocketAddr)> {
        while !self.is_closed.load(Ordering::Acquire) {
            match self.listener.accept() {
                Ok(connection) => return Some(connection),
                Err(_) => std::thread::park_timeout(ACCEPT_BACKOFF),
            }
        }
        None
    }

    /// Stops listening, which frees the port at once and ends a call of [`Self::accept`].
    pub fn close(&self) {
        self.is_closed.store(true, Ordering::Release);
        // The only error is that the socket is already shut down.
        _ = self.closer.shutdown(Shutdown::Both);
    }
}
