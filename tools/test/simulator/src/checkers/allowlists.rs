//! Checks that with TLS only members can act as nodes (invariant 47).

use super::map::MapChecker;
use super::violation::{CheckResult, ensure};
use crate::node::Node;

/// Checks which peers a node would accept, if its allowlist is as new as its partition map. It must accept no node that
/// has left, and no member that presents the key of another data directory or no key.
pub(crate) fn check_allowlist(node: &Node) -> CheckResult {
    let Some((process, map)) = node.process.as_ref().zip(MapChecker::map_of(node)) else { return Ok(()) };
    let allowlist = process.shard().addresses().allowlist();
    let keys = Vec::from_iter(map.registry().iter().map(|(_, entry)| entry.key).chain([None]));
    for (peer, entry) in map.registry().iter().filter(|_| allowlist.version <= map.version()) {
        for key in &keys {
            let is_allowed = !map.has_left(peer) && (entry.key.is_none() || entry.key == *key);
            ensure(47, is_allowed || allowlist.directory(peer, *key).is_none(), || {
                format!("node {} accepts {key:?} as node {peer}, which is registered as {entry:?}", node.id)
            })?;
        }
    }
    Ok(())
}
