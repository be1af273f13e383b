//! Addresses for nodes that must know each other before they listen.

use std::net::SocketAddr;
use std::sync::atomic::{AtomicU16, Ordering};

/// Returns an address that no other node and no outgoing connection uses: each test process has its own loopback
/// address. A port chosen by the kernel would not do, because it may be chosen again after its release.
pub(crate) fn free_address() -> SocketAddr {
    static NEXT: AtomicU16 = AtomicU16::new(7301);
    let [_, high, middle, low] = std::process::id().to_be_bytes();
    SocketAddr::from(([127, 128 + high % 64, middle, low], NEXT.fetch_add(1, Ordering::Relaxed)))
}
