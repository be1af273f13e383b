//! Compression and encryption of backup files. Each file is an LZ4 frame, which is wrapped in an
//! [age](https://age-encryption.org/v1) file if the backup has recipients (public keys).
//! `age --decrypt | lz4 --decompress` therefore yields its content.

use crate::encryption;
use crate::file::{BackupFile, EncodedFile};
use bytes::Bytes;
use lz4_flex::frame::{BlockSize, FrameDecoder, FrameEncoder, FrameInfo};
use std::io::{self, Read, Write};

/// An age public key: `age1…`, or `age1pq1…`.
#[derive(Clone)]
pub struct Recipient {
    pub(crate) text: String,
    key: encryption::PublicKey,
}

impl std::str::FromStr for Recipient {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Recipient, Self::Err> {
        Ok(Recipient { text: text.to_lowercase(), key: encryption::public_key(text)? })
    }
}

impl std::fmt::Debug for Recipient {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&self.text)
    }
}

/// Compresses `content`, and encrypts it if there are recipients. This fails only if the recipients cannot be combined.
pub(crate) fn encode(content: &[u8], recipients: &[Recipient]) -> io::Result<EncodedFile> {
    let frame_info = FrameInfo::new().block_size(BlockSize::Max256KB);
    let mut compressor = FrameEncoder::with_frame_info(frame_info, Vec::with_capacity(content.len()));
    compressor.write_all(content)?;
    let mut bytes = compressor.finish()?;
    if !recipients.is_empty() {
        bytes = encryption::encrypt(&bytes, recipients.iter().map(|it| &it.key))?;
    }
    Ok(EncodedFile {
        bytes: bytes.into(),
        content_bytes: content.len(),
        is_encrypted: !recipients.is_empty(),
    })
}

/// A set of age secret keys, which age calls identities.
#[derive(Default)]
pub struct Identities(Vec<encryption::SecretKey>);

/// The reason why a file with a valid checksum cannot be decoded.
pub(crate) enum DecodeError {
    /// None of the secret keys can decrypt the file.
    NoKey,
    /// Decryption or decompression failed, or the content does not have the length that the file's name gives.
    Malformed,
}

impl Identities {
    /// Parses a key file written by `age-keygen`, or a concatenation of several such files.
    ///
    /// # Errors
    /// If a line is not a valid key, or the file has no key.
    pub fn parse(file: &[u8]) -> io::Result<Identities> {
        let keys = encryption::secret_keys(file)?;
        if keys.is_empty() {
            Err(io::Error::other("it contains no secret key"))
        } else {
            Ok(Identities(keys))
        }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Decompresses the `bytes` of `file`, after decrypting them if the file's name says that they are encrypted.
    pub(crate) fn decode(&self, file: &BackupFile, bytes: &[u8]) -> Result<Bytes, DecodeError> {
        let mut frame: Box<dyn Read> = Box::new(bytes);
        if file.is_encrypted() {
            frame = match encryption::decrypt(bytes, &self.0) {
                Ok(decrypted) => decrypted.ok_or(DecodeError::NoKey)?,
                Err(_) => return Err(DecodeError::Malformed),
            };
        }
        let mut content = Vec::new();
        let expected_len = file.content_bytes();
        // Read at most one byte too many, which detects longer content without decompressing all of it.
        match FrameDecoder::new(frame).take(expected_len + 1).read_to_end(&mut content) {
            Ok(read_len) if read_len as u64 == expected_len => Ok(content.into()),
            _ => Err(DecodeError::Malformed),
        }
    }
}
