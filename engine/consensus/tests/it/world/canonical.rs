//! Fingerprints of worlds that ignore irrelevant differences, so that a search does not visit the same world twice.

use super::World;
use core::fmt::Write as _;
use core::hash::{Hash, Hasher};

/// Time fields of which it matters only whether they are in the past, because votes and leases depend on them. Other
/// times decide when something happens, not whether.
const TIMES: [&str; 3] = ["heard", "silent_until", "grace"];
/// Randomly drawn fields, which only decide when a node needs a tick.
const DRAWN: [&str; 3] = [" random:", " wait:", " run_id:"];

/// Appends the debug form `text` without its irrelevant parts.
fn put(out: &mut String, text: &str, now: u64, reported: u64) {
    let (mut rest, mut field) = (text, "");
    while let Some(at) = rest.find(['(', ':']) {
        let (head, tail) = rest.split_at(at + 1);
        out.push_str(head);
        let name = head.trim_end_matches(['(', ':']);
        let name = &name[name.rfind([' ', '(', '[']).map_or(0, |at| at + 1)..];
        rest = tail;
        if head.ends_with(':') {
            field = name;
            if DRAWN.iter().any(|drawn| out.ends_with(drawn)) {
                rest = rest.trim_start_matches(|c| !matches!(c, ',' | '}'));
            }
            continue;
        }
        if !matches!(name, "Monotonic" | "Ticket" | "WallMs" | "ReplicatedMs") {
            continue;
        }
        let end = rest.find(')').expect("numbers end");
        let number: u64 = rest[..end].parse().expect("it is a number");
        rest = &rest[end..];
        match name {
            "Monotonic" if TIMES.contains(&field) => out.push(if number < now { '<' } else { '=' }),
            // The distance from the last durable ticket.
            "Ticket" => write!(out, "{}", number.saturating_sub(reported)).expect("a string takes it"),
            _ => {}
        }
    }
    out.push_str(rest);
}

fn hash(text: &str) -> u64 {
    let mut hasher = std::hash::DefaultHasher::new();
    text.hash(&mut hasher);
    hasher.finish()
}

impl World {
    /// Returns a fingerprint that is equal for nodes with the same possible futures.
    pub fn name_node(&self, id: u64) -> u64 {
        let (node, mut out) = (self.node(id), String::new());
        let disk = &node.disk;
        let restored = node.replica.is_none().then(|| disk.restored(false));
        let state = (&node.replica, restored, disk.waiting(), &node.held, node.runs);
        put(&mut out, &format!("{state:?}"), self.now.0, disk.reported.0);
        hash(&out)
    }

    /// Returns the fingerprint of the packets in flight and of the decisions so far.
    pub fn name_rest(&self) -> u64 {
        let mut wire: Vec<_> = self.wire.iter().collect();
        wire.sort_by_key(|packet| (packet.from, packet.to)); // packets of one link keep their order
        let mut out = String::new();
        put(&mut out, &format!("{wire:?}{:?}", self.checker.decided()), self.now.0, 0);
        hash(&out)
    }
}
