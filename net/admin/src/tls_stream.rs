//! Optional TLS over a blocking stream, for the node's HTTP admin port. It uses the same TLS implementation (a
//! `ByteLayer`) as the node's other connections.

use std::collections::VecDeque;
use std::io::{Error, ErrorKind, Read, Result, Write};
use tidelog_connection::ByteLayer;
use tidelog_types::Principal;

/// A stream that is encrypted if it has a TLS layer, and plaintext otherwise.
pub(crate) struct MaybeTlsStream<S> {
    stream: S,
    layer: Option<Box<dyn ByteLayer>>,
    /// Plaintext that has been received, and that `read` has not returned yet.
    decoded: VecDeque<u8>,
}

impl<S: Read + Write> MaybeTlsStream<S> {
    /// Wraps `stream`, and completes the TLS handshake if there is a layer.
    pub(crate) fn new(stream: S, layer: Option<Box<dyn ByteLayer>>) -> Result<MaybeTlsStream<S>> {
        let mut wrapped = MaybeTlsStream { stream, layer, decoded: VecDeque::new() };
        while let Some(layer) = wrapped.layer.as_mut().filter(|layer| layer.verified_identity().is_none()) {
            // Encoding no payload yields the bytes that TLS itself has to send, such as handshake messages.
            wrapped.stream.write_all(&layer.encode(&[]))?;
            if !wrapped.receive()? {
                return Err(ErrorKind::UnexpectedEof.into());
            }
        }
        Ok(wrapped)
    }

    /// Returns the identity in the peer's verified certificate, or `None` on a plaintext stream.
    pub(crate) fn principal(&self) -> Option<&Principal> {
        Some(&self.layer.as_ref()?.verified_identity()?.principal)
    }

    /// Reads once from the stream and decodes the bytes into `decoded`. Returns `false` at the end of the stream.
    fn receive(&mut self) -> Result<bool> {
        let mut buffer = [0; 16 << 10];
        let len = self.stream.read(&mut buffer)?;
        match &mut self.layer {
            None => self.decoded.extend(&buffer[..len]),
            Some(layer) => {
                let result = layer.decode(&buffer[..len], &mut |plaintext| self.decoded.extend(plaintext));
                // Send what TLS has to say in response even if decoding failed, because that may be an alert.
                result.map_err(Error::other).and(self.stream.write_all(&layer.encode(&[])))?;
            }
        }
        Ok(len > 0)
    }
}

impl<S: Read + Write> Read for MaybeTlsStream<S> {
    fn read(&mut self, buffer: &mut [u8]) -> Result<usize> {
        while self.decoded.is_empty() && self.receive()? {}
        self.decoded.read(buffer)
    }
}

impl<S: Write> Write for MaybeTlsStream<S> {
    fn write(&mut self, bytes: &[u8]) -> Result<usize> {
        let Some(layer) = &mut self.layer else { return self.stream.write(bytes) };
        self.stream.write_all(&layer.encode(&[bytes.to_vec().into()])).map(|()| bytes.len())
    }

    fn flush(&mut self) -> Result<()> {
        self.stream.flush()
    }
}
