//! TLS 1.3 for Tidelog, with certificates on both sides. [`Credentials`] give each connection its layer.
//!
//! A certificate names its holder in one URI among its alternative names: `tidelog://CLUSTER/node/ID` or
//! `tidelog://CLUSTER/client/NAME`, or a SPIFFE ID. Each end accepts only the cluster of its own certificate. Host names are not
//! compared, because a node may change its address.
//!
//! - **Guarantees.** No byte of a frame is sent or passed on before the other end is proven. Sessions are never resumed.
//! - **Not known here.** Sockets, the members of the cluster, and rights.
//!
//! `docs/security.md` describes the set-up.

#[cfg(feature = "authority")]
mod authority;
mod credentials;
mod directory_secret;
mod name;
mod roots;
mod session;
mod uri_constraints;

#[cfg(feature = "authority")]
pub use authority::Authority;
pub use credentials::{Credentials, Files, TlsError};
