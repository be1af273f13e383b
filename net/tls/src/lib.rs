//! Mutual TLS 1.3 (mTLS) for Tidelog. [`Credentials`] create the TLS layer of each connection.
//!
//! A certificate identifies its holder by one URI among its subject alternative names: `tidelog://CLUSTER/node/ID`,
//! `tidelog://CLUSTER/client/NAME`, or a SPIFFE ID. Each end accepts only certificates for the same cluster as its own.
//! Host names are not verified, because a node may change its address.
//!
//! A Kafka listener can have other rules. Depending on its settings, it also allows TLS 1.2, identifies clients by their
//! common names, or does not request client certificates.
//!
//! - **Guarantees.** No byte of a frame is sent or delivered before the handshake is complete, which authenticates the
//!   other end unless it was not asked for a certificate. TLS sessions are never resumed.
//! - **Out of scope.** Sockets, cluster membership, and permissions.
//!
//! `docs/operations/security.md` describes the setup.

mod acceptor;
#[cfg(feature = "authority")]
mod authority;
mod credentials;
mod crypto;
mod der;
mod directory_secret;
mod endpoint;
mod files;
mod hosts;
mod name;
mod reload;
mod roots;
mod session;
mod uri_constraints;
mod verifier;
mod version_1;

#[doc(hidden)]
pub use acceptor::{Acceptor, AcceptorSettings, ClientCertificates};
#[cfg(feature = "authority")]
pub use authority::Authority;
pub use credentials::Credentials;
pub use files::{Files, TlsError};
#[doc(hidden)]
pub use hosts::Hosts;
