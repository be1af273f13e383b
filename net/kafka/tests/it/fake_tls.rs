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
        Box::new(Layer(None))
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

#[derive(Debug)]
struct Layer(Option<VerifiedIdentity>);

impl ByteLayer for Layer {
    fn decode(&mut self, received: &[u8], frames: &mut dyn FnMut(&[u8])) -> Result<(), String> {
        if self.0.is_some() {
            frames(received);
        } else {
            let name = String::from_utf8_lossy(&received[HANDSHAKE.len()..]).into();
            self.0 = Some(VerifiedIdentity { principal: Principal::Client(name), key: None });
        }
        Ok(())
    }
    fn encode(&mut self, frames: &[Bytes]) -> Vec<u8> {
        frames.concat()
    }
    fn verified_identity(&self) -> Option<&VerifiedIdentity> {
        self.0.as_ref().filter(|identity| identity.principal != Principal::Client(String::new()))
    }
    fn is_established(&self) -> bool {
        self.0.is_some()
    }
}
