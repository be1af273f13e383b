//! Compression and encryption. A file is an LZ4 frame, inside a file of [age](https://age-encryption.org/v1) if the backup has
//! recipients. So `age --decrypt | lz4 --decompress` gives its content.

use crate::file::{BackupFile, Encoded};
use bytes::Bytes;
use lz4_flex::frame::{BlockSize, FrameDecoder, FrameEncoder, FrameInfo};
use std::io::{self, Read, Write};
use std::sync::Arc;

/// A public key of age: `age1…`, or `age1pq1…`.
#[derive(Clone)]
pub struct Recipient {
    pub(crate) text: String,
    key: Arc<dyn age::Recipient + Send + Sync>,
}

impl std::str::FromStr for Recipient {
    type Err = &'static str;

    #[allow(deprecated, reason = "age-keygen makes keys of X25519 by default")]
    fn from_str(text: &str) -> Result<Recipient, Self::Err> {
        let key: Arc<dyn age::Recipient + Send + Sync> = match (
            text.parse::<age::x25519::Recipient>(),
            text.parse::<age::pq::Recipient>(),
        ) {
            (Ok(key), _) => Arc::new(key),
            (_, Ok(key)) => Arc::new(key),
            _ => {
                return Err(
                    "this is no public key of age: `age-keygen -y FILE` prints one, which begins with age1",
                );
            }
        };
        Ok(Recipient { text: text.to_lowercase(), key })
    }
}

impl std::fmt::Debug for Recipient {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&self.text)
    }
}

/// Fails only if the recipients cannot be used together.
pub(crate) fn encode(content: &[u8], recipients: &[Recipient]) -> io::Result<Encoded> {
    let frame = FrameInfo::new().block_size(BlockSize::Max256KB);
    let mut compressor = FrameEncoder::with_frame_info(frame, Vec::with_capacity(content.len()));
    compressor.write_all(content)?;
    let mut bytes = compressor.finish()?;
    if !recipients.is_empty() {
        let encryptor = age::Encryptor::with_recipients(recipients.iter().map(|it| &*it.key as _));
        let mut encryptor = encryptor.map_err(io::Error::other)?.wrap_output(Vec::new())?;
        encryptor.write_all(&bytes)?;
        bytes = encryptor.finish()?;
    }
    Ok(Encoded { bytes: bytes.into(), content_bytes: content.len(), is_encrypted: !recipients.is_empty() })
}

/// Secret keys of age.
#[derive(Default)]
pub struct Identities(Vec<Box<dyn age::Identity + Send + Sync>>);

/// The reason why a file with the right checksum has no content.
pub(crate) enum Undecodable {
    NoKey,
    Malformed,
}

impl Identities {
    /// Reads a file that `age-keygen` has written, or several of them that were joined.
    ///
    /// # Errors
    /// If a line is no key, or there is none.
    pub fn parse(file: &[u8]) -> io::Result<Identities> {
        let keys = age::IdentityFile::from_buffer(file)?.into_identities().map_err(io::Error::other)?;
        if keys.is_empty() { Err(io::Error::other("it has no secret key")) } else { Ok(Identities(keys)) }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(crate) fn decode(&self, file: &BackupFile, bytes: Bytes) -> Result<Bytes, Undecodable> {
        if !file.is_compressed() {
            return Ok(bytes);
        }
        let mut frame: Box<dyn Read> = Box::new(&bytes[..]);
        if file.is_encrypted() {
            let keys = self.0.iter().map(|key| &**key as _);
            frame = match age::Decryptor::new_buffered(&bytes[..]).and_then(|it| it.decrypt(keys)) {
                Ok(decrypted) => Box::new(decrypted),
                Err(age::DecryptError::NoMatchingKeys) => return Err(Undecodable::NoKey),
                Err(_) => return Err(Undecodable::Malformed),
            };
        }
        let (mut content, length) = (Vec::new(), file.content_bytes());
        match FrameDecoder::new(frame).take(length + 1).read_to_end(&mut content) {
            Ok(read) if read as u64 == length => Ok(content.into()),
            _ => Err(Undecodable::Malformed),
        }
    }
}
