//! [`Addresses`] decides at which address clients reach a broker on a listener. It does no I/O.
//!
//! The addresses of the listener `default` follow from this node's `kafka.advertise`. For the other listeners, each node
//! announces its own address in its status. See `docs/internals/design/kafka-login.md`.

use std::collections::BTreeMap;
use tidelog_node::NodeId;
use tidelog_node::config::KafkaListener;
use tidelog_types::Address;

pub(super) struct Addresses {
    local_node: NodeId,
    /// For each peer that has answered, the addresses of its listeners by name.
    announced: BTreeMap<NodeId, BTreeMap<String, Address>>,
}

impl Addresses {
    pub(super) fn new(local_node: NodeId) -> Addresses {
        Addresses { local_node, announced: BTreeMap::new() }
    }

    /// Records the listeners among the settings in a peer's status.
    pub(super) fn record(&mut self, node: NodeId, settings: &BTreeMap<String, String>) {
        let listeners = settings.iter().filter_map(|(key, address)| {
            Some((
                key.strip_prefix(KafkaListener::STATUS_PREFIX)?.to_owned(),
                address.parse::<Address>().ok()?,
            ))
        });
        self.announced.insert(node, listeners.collect());
    }

    /// Forgets the nodes that have left the cluster.
    pub(super) fn retain(&mut self, is_member: impl Fn(NodeId) -> bool) {
        self.announced.retain(|node, _| is_member(*node));
    }

    /// Returns the address of `listener` on `node`, whose first shard is at `node_address`.
    pub(super) fn get(
        &self,
        listener: &KafkaListener,
        node: NodeId,
        node_address: &Address,
    ) -> Option<Address> {
        let from_template = || listener.advertised_address(node, node_address);
        if node == self.local_node || listener.name == KafkaListener::DEFAULT_NAME {
            return from_template();
        }
        match self.announced.get(&node) {
            Some(listeners) => listeners.get(&listener.name).cloned(),
            // Clients may reach a peer that this node never has, and usually all nodes have the same template.
            None if ["{host}", "id}"].iter().any(|placeholder| listener.advertise.contains(placeholder)) => {
                from_template()
            }
            None => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tidelog_node::config::Config;

    #[test]
    fn announcement_replaces_template_except_on_default_listener() {
        let mut config = Config::single("unused");
        config.set("kafka.listen", "0.0.0.0:9092").unwrap();
        let listeners = "[{ name = 'template', listen = '0.0.0.0:1', advertise = 'k{id}:{port}' }, \
                         { name = 'fixed', listen = '0.0.0.0:2', advertise = 'lb-a:30001' }]";
        config.set("kafka.listeners", listeners).unwrap();
        let mut addresses = Addresses::new(NodeId(1));
        let of_node = |addresses: &Addresses, node| {
            let get = |listener| addresses.get(&listener, NodeId(node), &"db:7101".parse().unwrap());
            Vec::from_iter(
                config.kafka.all_listeners().map(|it| get(it).map(|it| it.to_string()).unwrap_or_default()),
            )
        };
        assert_eq!(of_node(&addresses, 1), ["db:9092", "k1:1", "lb-a:30001"]);
        assert_eq!(of_node(&addresses, 2), ["db:9092", "k2:1", ""]);
        addresses.record(NodeId(2), &[("kafka.listeners.fixed".into(), "lb-b:30002".into())].into());
        assert_eq!(of_node(&addresses, 2), ["db:9092", "", "lb-b:30002"]);
        // The node now has only the default listener.
        addresses.record(NodeId(2), &[("kafka.listen".into(), "0.0.0.0:9092".into())].into());
        assert_eq!(of_node(&addresses, 2), ["db:9092", "", ""]);
    }
}
