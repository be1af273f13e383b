//! The address of a node: an IP address or a host name, and a port.

use core::fmt;
use core::net::SocketAddr;
use core::str::FromStr;
use serde::{Deserialize, Serialize};
use std::sync::Arc;

/// Maximum length of a host name in bytes (RFC 1035).
const NAME_BYTES_MAX: usize = 253;

/// An IP address or a host name, and a port. A host name is stored unresolved and is looked up again for each
/// connection attempt.
///
/// # Examples
/// ```
/// use tidelog_types::Address;
/// let address: Address = "db1.example.org:7101".parse()?;
/// assert_eq!((address.name(), address.port()), (Some("db1.example.org"), 7101));
/// assert!("[::1]:7101".parse::<Address>()?.socket().is_some());
/// assert_eq!("[::1]:7101".parse::<Address>()?.host(), "::1");
/// # Ok::<(), tidelog_types::InvalidAddress>(())
/// ```
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct Address(AddressForm);

#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
enum AddressForm {
    Socket(SocketAddr),
    Name(Arc<str>, u16),
}

/// The error returned when a string cannot be parsed as an [`Address`].
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[error("expected IP:port or host:port, for example 10.0.0.1:7101, [::1]:7101 or db1.example.org:7101")]
pub struct InvalidAddress;

impl Address {
    /// Maximum length of the string form in bytes.
    pub const TEXT_BYTES_MAX: usize = NAME_BYTES_MAX + ":65535".len();

    /// Returns the socket address, or `None` if this address is a host name.
    pub fn socket(&self) -> Option<SocketAddr> {
        match &self.0 {
            AddressForm::Socket(socket) => Some(*socket),
            AddressForm::Name(..) => None,
        }
    }

    /// Returns the host name, or `None` if this is an IP address.
    pub fn name(&self) -> Option<&str> {
        match &self.0 {
            AddressForm::Socket(_) => None,
            AddressForm::Name(name, _) => Some(name),
        }
    }

    /// Returns the host name or the IP address. An IPv6 address has no brackets.
    pub fn host(&self) -> String {
        match &self.0 {
            AddressForm::Socket(socket) => socket.ip().to_string(),
            AddressForm::Name(name, _) => name.to_string(),
        }
    }

    /// Returns the port. In a listen address, 0 means any free port.
    pub fn port(&self) -> u16 {
        match &self.0 {
            AddressForm::Socket(socket) => socket.port(),
            AddressForm::Name(_, port) => *port,
        }
    }

    /// Returns the same host with a different port.
    #[must_use]
    pub fn with_port(&self, port: u16) -> Address {
        let mut address = self.clone();
        match &mut address.0 {
            AddressForm::Socket(socket) => socket.set_port(port),
            AddressForm::Name(_, current_port) => *current_port = port,
        }
        address
    }

    /// Whether this is a loopback address or the name `localhost`. Other names are not resolved.
    pub fn is_loopback(&self) -> bool {
        self.socket().is_some_and(|socket| socket.ip().to_canonical().is_loopback())
            || self.name() == Some("localhost")
    }

    /// Whether this is a wildcard address such as `0.0.0.0`, which other hosts cannot connect to.
    pub fn is_wildcard(&self) -> bool {
        self.socket().is_some_and(|socket| socket.ip().is_unspecified())
    }
}

impl From<SocketAddr> for Address {
    fn from(socket: SocketAddr) -> Address {
        Address(AddressForm::Socket(socket))
    }
}

impl FromStr for Address {
    type Err = InvalidAddress;

    fn from_str(text: &str) -> Result<Address, InvalidAddress> {
        if let Ok(socket) = text.parse() {
            return Ok(Address(AddressForm::Socket(socket)));
        }
        let (name, port) = text.rsplit_once(':').ok_or(InvalidAddress)?;
        let is_number = |digits: &str| digits.bytes().all(|byte| byte.is_ascii_digit());
        let is_label = |label: &str| {
            !label.is_empty()
                && label.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_".contains(&byte))
        };
        // The labels in reverse order, without the optional trailing dot.
        let mut labels = name.strip_suffix('.').unwrap_or(name).rsplit('.');
        // Reject a name whose last label is a number. It is a mistyped IP address, such as `10.0.1`, which the system's
        // resolver would expand to a different address.
        let is_name = labels.clone().all(is_label) && labels.next().is_some_and(|last| !is_number(last));
        match port.parse() {
            Ok(port_number) if is_name && is_number(port) && name.len() <= NAME_BYTES_MAX => {
                Ok(Address(AddressForm::Name(name.to_ascii_lowercase().into(), port_number)))
            }
            _ => Err(InvalidAddress),
        }
    }
}

impl TryFrom<String> for Address {
    type Error = InvalidAddress;

    fn try_from(text: String) -> Result<Address, InvalidAddress> {
        text.parse()
    }
}

impl From<Address> for String {
    fn from(address: Address) -> String {
        address.to_string()
    }
}

impl fmt::Display for Address {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.0 {
            AddressForm::Socket(socket) => write!(f, "{socket}"),
            AddressForm::Name(name, port) => write!(f, "{name}:{port}"),
        }
    }
}

impl fmt::Debug for Address {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn address_round_trips_through_string() {
        let longest = format!("{}:65535", "a".repeat(NAME_BYTES_MAX));
        for text in ["10.0.0.1:7101", "[::1]:0", "localhost:1", "db-0.db_a.svc.:7101", "1a:2", &longest] {
            assert_eq!(text.parse::<Address>().map(|address| address.to_string()).as_deref(), Ok(text));
        }
        assert_eq!(longest.len(), Address::TEXT_BYTES_MAX);
        assert_eq!("DB1:7".parse::<Address>(), "db1:7".parse());
    }

    #[test]
    fn malformed_addresses_are_rejected() {
        let too_long = format!("{}:1", "a".repeat(NAME_BYTES_MAX + 1));
        for text in
            ["", "db", "db:", ":1", "db:+1", "db:65536", "a..b:1", "10.0.1:7", "::1:7", "d b:1", &too_long]
        {
            assert_eq!(text.parse::<Address>(), Err(InvalidAddress), "{text}");
        }
    }
}
