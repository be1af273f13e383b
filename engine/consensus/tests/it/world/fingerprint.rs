//! Fingerprints of a `World` that ignore irrelevant differences, so that the model checker does not visit equivalent
//! states twice.

use super::World;
use core::fmt::Write as _;
use core::hash::{Hash, Hasher};

/// The time fields for which it matters whether they are in the past, because votes and leases depend on that. All
/// other times decide only when something happens, not whether it does. These names must match the `Debug` output of a
/// replica.
const RELEVANT_TIME_FIELDS: [&str; 3] = ["last_heard", "no_votes_until", "grace_start"];
/// The fields with random values, which only decide when a node needs a tick. These names must also match the `Debug`
/// output.
const RANDOM_FIELDS: [&str; 3] = [" random:", " wait_ns:", " run_id:"];

/// Appends the `Debug` output `text` to `out`, without its irrelevant parts. Random values and most times are dropped,
/// the relevant times are reduced to whether they are before `now`, and tickets become relative to `durable_ticket`.
fn append_canonical(out: &mut String, text: &str, now: u64, durable_ticket: u64) {
    let mut remaining_text = text;
    let mut field = "";
    while let Some(position) = remaining_text.find(['(', ':']) {
        let (head, tail) = remaining_text.split_at(position + 1);
        out.push_str(head);
        let name = head.trim_end_matches(['(', ':']);
        let name = &name[name.rfind([' ', '(', '[']).map_or(0, |position| position + 1)..];
        remaining_text = tail;
        if head.ends_with(':') {
            field = name;
            if RANDOM_FIELDS.iter().any(|random_field| out.ends_with(random_field)) {
                remaining_text = remaining_text.trim_start_matches(|c| !matches!(c, ',' | '}'));
            }
            continue;
        }
        if !matches!(name, "Monotonic" | "Ticket" | "WallMs" | "ReplicatedMs") {
            continue;
        }
        let end = remaining_text.find(')').expect("a closing parenthesis follows the number");
        let number: u64 = remaining_text[..end].parse().expect("the newtype wraps a number");
        remaining_text = &remaining_text[end..];
        match name {
            "Monotonic" if RELEVANT_TIME_FIELDS.contains(&field) => {
                out.push(if number < now { '<' } else { '=' })
            }
            // The distance from the last durable ticket.
            "Ticket" => write!(out, "{}", number.saturating_sub(durable_ticket))
                .expect("writing to a string cannot fail"),
            _ => {}
        }
    }
    out.push_str(remaining_text);
}

fn hash(text: &str) -> u64 {
    let mut hasher = std::hash::DefaultHasher::new();
    text.hash(&mut hasher);
    hasher.finish()
}

impl World {
    /// Returns a fingerprint that is equal for nodes with the same possible futures.
    pub fn node_fingerprint(&self, id: u64) -> u64 {
        let node = self.node(id);
        let mut out = String::new();
        let disk = &node.disk;
        let restored = node.replica.is_none().then(|| disk.restored(false));
        let state = (&node.replica, restored, disk.pending_steps(), &node.deferred_messages, node.is_running);
        append_canonical(&mut out, &format!("{state:?}"), self.now.0, disk.durable_ticket.0);
        hash(&out)
    }

    /// Returns the fingerprint of the packets in flight and of the decisions so far.
    pub fn shared_fingerprint(&self) -> u64 {
        let mut wire: Vec<_> = self.wire.iter().collect();
        wire.sort_by_key(|packet| (packet.from, packet.to)); // packets of one link keep their order
        let mut out = String::new();
        append_canonical(&mut out, &format!("{wire:?}{:?}", self.checker.decisions()), self.now.0, 0);
        hash(&out)
    }
}
