//! TLS over a blocking stream, with the same layer that the shards use.

use std::collections::VecDeque;
use std::io::{Error, ErrorKind, Read, Result, Write};
use tidelog_connection::ByteLayer;
use tidelog_types::Principal;

/// A stream, through a layer or as it is.
pub(super) struct SecuredStream<S> {
    stream: S,
    layer: Option<Box<dyn ByteLayer>>,
    decoded: VecDeque<u8>,
}

impl<S: Read + Write> SecuredStream<S> {
    /// Completes the handshake, if there is a layer.
    pub(super) fn new(stream: S, layer: Option<Box<dyn ByteLayer>>) -> Result<SecuredStream<S>> {
        let mut secured = SecuredStream { stream, layer, decoded: VecDeque::new() };
        while let Some(layer) = secured.layer.as_mut().filter(|layer| layer.proven().is_none()) {
            secured.stream.write_all(&layer.encode(&[]))?;
            if !secured.receive()? {
                return Err(ErrorKind::UnexpectedEof.into());
            }
        }
        Ok(secured)
    }

    pub(super) fn principal(&self) -> Option<&Principal> {
        Some(&self.layer.as_ref()?.proven()?.principal)
    }

    /// Returns `false` at the end of the stream.
    fn receive(&mut self) -> Result<bool> {
        let mut buffer = [0; 16 << 10];
        let bytes = self.stream.read(&mut buffer)?;
        match &mut self.layer {
            None => self.decoded.extend(&buffer[..bytes]),
            Some(layer) => {
                let decoded = layer.decode(&buffer[..bytes], &mut |bytes| self.decoded.extend(bytes));
                decoded.map_err(Error::other).and(self.stream.write_all(&layer.encode(&[])))?;
            }
        }
        Ok(bytes > 0)
    }
}

impl<S: Read + Write> Read for SecuredStream<S> {
    fn read(&mut self, buffer: &mut [u8]) -> Result<usize> {
        while self.decoded.is_empty() && self.receive()? {}
        self.decoded.read(buffer)
    }
}

impl<S: Write> Write for SecuredStream<S> {
    fn write(&mut self, bytes: &[u8]) -> Result<usize> {
        let Some(layer) = &mut self.layer else { return self.stream.write(bytes) };
        self.stream.write_all(&layer.encode(&[bytes.to_vec().into()])).map(|()| bytes.len())
    }

    fn flush(&mut self) -> Result<()> {
        self.stream.flush()
    }
}
