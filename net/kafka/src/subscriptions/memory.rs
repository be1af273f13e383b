//! [`SubscriptionMemory`] bounds the memory that connections retain between their Fetch requests, and shares it among
//! clients. Nobody ever waits for this memory: a connection that gets none subscribes anew in each request.

use std::collections::BTreeMap;
use tidelog_metadata::FairShare;
use tidelog_types::PrincipalId;

pub(super) struct SubscriptionMemory {
    bytes_max: usize,
    used_bytes: usize,
    /// The bytes of each client that holds any.
    client_bytes: BTreeMap<PrincipalId, usize>,
}

impl SubscriptionMemory {
    pub(super) fn new(bytes_max: usize) -> SubscriptionMemory {
        SubscriptionMemory { bytes_max, used_bytes: 0, client_bytes: BTreeMap::new() }
    }

    pub(super) fn used_bytes(&self) -> usize {
        self.used_bytes
    }

    /// Changes the memory of one connection of `principal`. Returns its new size, which is 0 if growing to `new_bytes`
    /// would exceed the client's fair share.
    pub(super) fn resize(&mut self, principal: PrincipalId, old_bytes: usize, new_bytes: usize) -> usize {
        self.used_bytes -= old_bytes;
        let on_other_connections = self.client_bytes.remove(&principal).unwrap_or(0) - old_bytes;
        // Plaintext clients cannot be told apart, so each of their connections counts as a client.
        let client_bytes = new_bytes + if principal == PrincipalId::NONE { 0 } else { on_other_connections };
        let share = FairShare {
            client_usage: client_bytes as u64,
            total_usage: (self.used_bytes + new_bytes) as u64,
            capacity: self.bytes_max as u64,
        };
        let granted_bytes =
            if new_bytes <= old_bytes || share.allows_temporary_use() { new_bytes } else { 0 };
        self.used_bytes += granted_bytes;
        if on_other_connections + granted_bytes > 0 {
            self.client_bytes.insert(principal, on_other_connections + granted_bytes);
        }
        granted_bytes
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Opens connections of 10 bytes until one gets no memory, and returns the bytes of the others.
    fn fill(memory: &mut SubscriptionMemory, principal: PrincipalId) -> usize {
        std::iter::repeat_with(|| memory.resize(principal, 0, 10)).take_while(|bytes| *bytes > 0).sum()
    }

    #[test]
    fn greedy_client_leaves_memory_for_others_and_total_is_bounded() {
        let memory = &mut SubscriptionMemory::new(1000);
        let principals = [PrincipalId::of("greedy"), PrincipalId::of("modest"), PrincipalId::NONE];
        assert_eq!(principals.map(|principal| fill(memory, principal)), [750, 180, 60]);
        // A client that is now above its share may still shrink. A connection that fails to grow loses everything.
        assert_eq!([(10, 5), (5, 6)].map(|(old, new)| memory.resize(principals[0], old, new)), [5, 0]);
        assert_eq!(memory.used_bytes, 980);
    }

    #[test]
    fn client_without_memory_is_forgotten() {
        let mut memory = SubscriptionMemory::new(1000);
        let principal = PrincipalId::of("shop");
        assert_eq!([(0, 10), (10, 0)].map(|(old, new)| memory.resize(principal, old, new)), [10, 0]);
        assert!(memory.used_bytes == 0 && memory.client_bytes.is_empty());
    }
}
