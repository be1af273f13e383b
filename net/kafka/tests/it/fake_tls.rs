//! A fake TLS layer that authenticates clients by the name which they claim, and encrypts nothing.

use crate::harness::{Connection, Network};
use bytes::Bytes;
use std::ops::Range;
use tidelog_connection::{ByteLayer, LayerFactory, VerifiedIdentity};
use tidelog_types::{DirectoryKey, Principal, WallMs};

/// The bytes by which the gateway recognises TLS. The client's name follows them in the same chunk.
const HANDSHAKE: &[u8] = &[0x16, 0x03];

/// Connects as the client `name` to a gateway that has [`FakeTls`] as its credentials.
pub(crate) fn connect_as(net: &Network, broker: i32, name: &str) -> Connection {
    begin_tls(net.connect(broker), name)
}

/// Sends the handshake on a new connection. With an empty name, the client presents no certificate.
pub(crate) fn begin_tls(connection: Connection, name: &str) -> Connection {
    connection.requests.unbounded_send([HANDSHAKE, name.as_bytes()].concat().into()).unwrap();
    connection
}

#[derive(Debug)]
pub(crate) struct FakeTls;

impl LayerFactory for FakeTls {
    fn server_layer(&self) -> Box<dyn ByteLayer> {
        Box::new(Layer::default())
    }
    fn client_layer(&self) -> Box<dyn ByteLayer> {
        unreachable!("a gateway opens no connections")
    }
    fn open_directory(&self, _: &std::path::Path) -> Result<DirectoryKey, String> {
        unreachable!("a gateway has no data directory")
    }
    fn validity(&self) -> Option<Range<WallMs>> {
        None
    }
}

/// The message with which each side ends its stream.
pub(crate) const CLOSE_NOTIFY: &[u8] = b"close_notify";

#[derive(Debug, Default)]
struct Layer {
    identity: Option<VerifiedIdentity>,
    is_remote_closed: bool,
    is_closed: bool,
}

impl ByteLayer for Layer {
    fn decode(&mut self, received: &[u8], frames: &mut dyn FnMut(&[u8])) -> Result<(), String> {
        if received == CLOSE_NOTIFY {
            self.is_remote_closed = true;
        } else if self.identity.is_some() {
            frames(received);
        } else {
            let name = String::from_utf8_lossy(&received[HANDSHAKE.len()..]).into();
            self.identity = Some(VerifiedIdentity { principal: Principal::Client(name), key: None });
        }
        Ok(())
    }
    fn encode(&mut self, frames: &[Bytes]) -> Vec<u8> {
        if self.is_closed { CLOSE_NOTIFY.into() } else { frames.concat() }
    }
    fn is_remote_closed(&self) -> bool {
        self.is_remote_closed
    }
    fn close(&mut self) {
        self.is_closed = true;
    }
    fn verified_identity(&self) -> Option<&VerifiedIdentity> {
        self.identity.as_ref().filter(|identity| identity.principal != Principal::Client(String::new()))
    }
    fn is_established(&self) -> bool {
        self.identity.is_some()
    }
}
