//! Optional TLS over a blocking stream, using the same TLS layer as the shards.

use std::collections::VecDeque;
use std::io::{Error, ErrorKind, Read, Result, Write};
use tidelog_connection::ByteLayer;
use tidelog_types::Principal;

/// A stream that is encrypted if it has a TLS layer, and plaintext otherwise.
pub(super) struct MaybeTlsStream<S> {
    stream: S,
    layer: Option<Box<dyn ByteLayer>>,
    decoded: VecDeque<u8>,
}

impl<S: Read + Write> MaybeTlsStream<S> {
    /// Wraps `stream`, and completes the TLS handshake if there is a layer.
    pub(super) fn new(stream: S, layer: Option<Box<dyn ByteLayer>>) -> Result<MaybeTlsStream<S>> {
        let mut secured = MaybeTlsStream { stream, layer, decoded: VecDeque::new() };
        while let Some(layer) = secured.layer.as_mut().filter(|layer| layer.verified_identity().is_none()) {
            secured.stream.write_all(&layer.encode(&[]))?;
            if !secured.receive()? {
                return Err(ErrorKind::UnexpectedEof.into());
            }
        }
        Ok(secured)
    }

    pub(super) fn principal(&self) -> Option<&Principal> {
        Some(&self.layer.as_ref()?.verified_identity()?.principal)
    }

    /// Reads once from the stream and decodes the bytes into `decoded`. Returns `false` at the end of the stream.
    fn receive(&mut self) -> Result<bool> {
        let mut buffer = [0; 16 << 10];
        let len = self.stream.read(&mut buffer)?;
        match &mut self.layer {
            None => self.decoded.extend(&buffer[..len]),
            Some(layer) => {
                let decoded = layer.decode(&buffer[..len], &mut |len| self.decoded.extend(len));
                decoded.map_err(Error::other).and(self.stream.write_all(&layer.encode(&[])))?;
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
