//! [`TlsSession`]: the TLS state of one end of a connection, which implements [`ByteLayer`].
//!
//! The session uses the buffered API of rustls. It copies a payload twice on the way out (into a TLS record, and into
//! the send buffer), and at least three times on the way in (into the record, out of it, and into the frame buffer).

use crate::directory_secret::{self, DirectorySecret, PROOF_BYTES};
use crate::verifier::{certificate_common_name, certificate_name, describe_rejection};
use bytes::Bytes;
use rustls::{AlertDescription, Connection, Error, InvalidMessage};
use std::io::{BufRead, IoSlice, Write};
use std::sync::Arc;
use tidelog_connection::{ByteLayer, NODE_PROTOCOL, VerifiedIdentity};
use tidelog_types::Principal;

/// The maximum bytes that the other end may send before it is authenticated. A chain of five RSA 4096 certificates
/// takes 10 KiB.
const HANDSHAKE_BYTES_MAX: usize = 24 << 10;

/// The part of the other end's certificate that names it.
#[derive(Clone, Copy, Debug)]
pub(crate) enum PeerName {
    Uri,
    CommonName,
    /// The other end is not asked for a certificate.
    Absent,
}

/// The TLS state of one end of a connection.
#[derive(Debug)]
pub(crate) struct TlsSession {
    tls: Connection,
    peer_name: PeerName,
    secret: Option<Arc<DirectorySecret>>,
    stage: TlsStage,
    /// Whether the other end has sent `close_notify`.
    is_remote_closed: bool,
    /// The number of bytes that arrived before the other end was authenticated.
    unauthenticated_bytes: usize,
}

#[derive(Debug)]
enum TlsStage {
    Handshake,
    /// Both ends are nodes, so each must also prove possession of its data directory's key. Contains the bytes of the
    /// other end's proof that have arrived so far.
    AwaitingProof(Principal, Vec<u8>),
    /// The identity is `None` only with [`PeerName::Absent`].
    Established(Option<VerifiedIdentity>),
}

impl TlsSession {
    pub(crate) fn boxed(
        mut tls: Connection,
        secret: Option<Arc<DirectorySecret>>,
        peer_name: PeerName,
    ) -> Box<dyn ByteLayer> {
        tls.set_buffer_limit(None); // the connection already limits itself to one bounded send at a time
        Box::new(TlsSession {
            tls,
            peer_name,
            secret,
            stage: TlsStage::Handshake,
            is_remote_closed: false,
            unauthenticated_bytes: 0,
        })
    }

    /// Returns the value that this end (if `is_local`) or the other end signs with the key of its data
    /// directory.
    fn challenge(&self, is_local: bool) -> Result<[u8; 32], String> {
        let signer_is_client = is_local == matches!(self.tls, Connection::Client(_));
        let value = self.tls.export_keying_material(
            [0; 32],
            b"EXPORTER-tidelog-directory",
            Some(&[signer_is_client.into()]),
        );
        value.map_err(|error| describe_error(&error))
    }

    fn finish_handshake(&mut self) -> Result<TlsStage, String> {
        let certificate = self.tls.peer_certificates().and_then(<[_]>::first);
        let certificate = || certificate.ok_or_else(|| describe_error(&Error::NoCertificatesPresented));
        let principal = match self.peer_name {
            PeerName::Uri => certificate_name(certificate()?)?.principal,
            PeerName::CommonName => certificate_common_name(certificate()?)?,
            PeerName::Absent => return Ok(TlsStage::Established(None)),
        };
        if self.tls.alpn_protocol() != Some(NODE_PROTOCOL) {
            return Ok(TlsStage::Established(Some(VerifiedIdentity { principal, key: None })));
        }
        let proof = self
            .secret
            .as_ref()
            .ok_or("this port does not accept connections from nodes")?
            .prove(&self.challenge(true)?);
        self.tls.writer().write_all(&proof).map_err(|error| error.to_string())?;
        Ok(TlsStage::AwaitingProof(principal, Vec::new()))
    }

    /// Consumes the decrypted bytes: first the other end's proof, if one is awaited, and then frames.
    fn drain_plaintext(&mut self, frames: &mut dyn FnMut(&[u8])) -> Result<(), String> {
        loop {
            let mut reader = self.tls.reader();
            let Ok(mut bytes @ [_, ..]) = reader.fill_buf() else { return Ok(()) };
            match &mut self.stage {
                TlsStage::Handshake => return Ok(()),
                TlsStage::AwaitingProof(_, proof) => {
                    bytes = &bytes[..bytes.len().min(PROOF_BYTES - proof.len())];
                    proof.extend_from_slice(bytes);
                }
                TlsStage::Established(_) => frames(bytes),
            }
            let consumed = bytes.len();
            reader.consume(consumed);
            if let TlsStage::AwaitingProof(principal, proof) = &self.stage
                && proof.len() == PROOF_BYTES
            {
                let key = directory_secret::verify(proof, &self.challenge(false)?);
                let key = key.ok_or_else(|| {
                    format!(
                        "{principal} failed to prove that it holds its data directory's key (directory.key)"
                    )
                })?;
                self.stage = TlsStage::Established(Some(VerifiedIdentity {
                    principal: principal.clone(),
                    key: Some(key),
                }));
            }
        }
    }
}

impl ByteLayer for TlsSession {
    fn decode(&mut self, mut received: &[u8], frames: &mut dyn FnMut(&[u8])) -> Result<(), String> {
        // rustls accepts no more input after the other end's `close_notify`.
        while !received.is_empty()
            && let bytes @ 1.. = self.tls.read_tls(&mut received).map_err(|error| format!("TLS: {error}"))?
        {
            self.is_remote_closed =
                self.tls.process_new_packets().map_err(|error| describe_error(&error))?.peer_has_closed();
            if matches!(self.stage, TlsStage::Handshake) && !self.tls.is_handshaking() {
                self.stage = self.finish_handshake()?;
            }
            self.drain_plaintext(frames)?;
            if !self.is_established() {
                self.unauthenticated_bytes += bytes;
                if self.unauthenticated_bytes > HANDSHAKE_BYTES_MAX {
                    return Err(format!("TLS: the remote handshake exceeds {HANDSHAKE_BYTES_MAX} bytes"));
                }
            }
        }
        Ok(())
    }

    fn encode(&mut self, frames: &[Bytes]) -> Vec<u8> {
        /// A TLS record adds 22 bytes of overhead to at most 16 KiB of plaintext.
        const fn encrypted_len(bytes: usize) -> usize {
            bytes + 22 * bytes.div_ceil(16 << 10)
        }
        let mut out = Vec::with_capacity(encrypted_len(frames.iter().map(Bytes::len).sum()));
        if !frames.is_empty() {
            assert!(self.is_established(), "frames wait until the other end is authenticated");
            let slices: Vec<_> = frames.iter().map(|buffer| IoSlice::new(buffer)).collect();
            let written = self.tls.writer().write_vectored(&slices).ok();
            assert_eq!(
                written,
                Some(frames.iter().map(Bytes::len).sum()),
                "rustls accepts all bytes, because its buffer has no limit"
            );
        }
        while self.tls.wants_write() {
            self.tls.write_tls(&mut out).expect("writing to a vector cannot fail");
        }
        out
    }

    fn is_remote_closed(&self) -> bool {
        self.is_remote_closed
    }

    fn close(&mut self) {
        self.tls.send_close_notify();
    }

    fn verified_identity(&self) -> Option<&VerifiedIdentity> {
        if let TlsStage::Established(identity) = &self.stage { identity.as_ref() } else { None }
    }

    fn is_established(&self) -> bool {
        matches!(self.stage, TlsStage::Established(_))
    }
}

/// Describes why a connection failed, whichever end detected the failure.
fn describe_error(error: &Error) -> String {
    use AlertDescription as A;
    let rejected = |reason| format!("TLS: the remote side rejected the local certificate, which {reason}");
    match error {
        Error::InvalidCertificate(_) => {
            format!("TLS: the remote certificate {}", describe_rejection(error))
        }
        Error::NoCertificatesPresented => {
            "TLS: the remote side presented no certificate, or one with an unsupported key type".into()
        }
        Error::AlertReceived(A::CertificateExpired) => rejected("has expired or is not valid yet"),
        Error::AlertReceived(A::UnknownCA | A::DecryptError) => {
            rejected("is not signed by a CA that the remote side trusts")
        }
        Error::AlertReceived(A::CertificateUnknown | A::BadCertificate) => rejected(
            "has the wrong name, is for another cluster, or has a chain that is too long or not supported",
        ),
        Error::AlertReceived(A::UnsupportedCertificate) => {
            rejected("is not meant for this use (extendedKeyUsage)")
        }
        Error::InvalidMessage(
            InvalidMessage::InvalidContentType | InvalidMessage::UnknownProtocolVersion,
        ) => "the remote side does not use TLS: check its [security] section".into(),
        Error::PeerIncompatible(reason) => {
            format!("TLS: the remote side must support TLS 1.3 with a common cipher suite ({reason:?})")
        }
        other => format!("TLS: {other}"),
    }
}
