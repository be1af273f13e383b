//! The hello between peers. It carries a node's identity, its settings and its *process nonce*, a random value that
//! changes with every start of the process. The identity includes the incarnation of the node's data directory.

use tidelog_node::config::SHARDS_MAX;
use tidelog_node::internal::bootstrap::{BootstrapRecord, Hello};
use tidelog_node::internal::peer_allowlist::KNOWN_NODES_MAX;
use tidelog_node::internal::peer_allowlist::PeerAllowlist;
use tidelog_node::internal::wal_epochs::EPOCH_HISTORY_MAX;
use tidelog_protocol::frame::{FrameHeader, FrameKind, WireError, put_frame};
use tidelog_types::{Address, NodeId, envelope};

/// A peer's hello, together with the fields that are specific to the connection. The order of the fields is part of the
/// wire format.
#[derive(Clone, PartialEq, Eq, Debug, Default, serde::Serialize, serde::Deserialize)]
pub struct PeerHello {
    /// The node's identity and settings.
    pub hello: Hello,
    /// The attempt number that the dialling node gave the connection.
    pub attempt: u64,
    /// The shard that the connection is for.
    pub to_shard: u32,
    /// Echoes the process nonce that the receiver has sent, or 0 if it has not sent one yet.
    pub to_process: u64,
    /// Whether the consistent core has admitted the receiver's data directory.
    pub admitted: bool,
    /// Whether this is only a probe, which asks which node listens at an address, or the response to a probe. `hello`
    /// is then reduced to an introduction ([`Hello::introduction`]).
    pub is_introduction: bool,
    /// The version of the receiver's registration that the sender has, or 0 if it has none.
    pub known_registration_version: u64,
    /// The nodes that the sender knows, at most [`KNOWN_NODES_MAX`]. The receiver treats their addresses as unconfirmed.
    pub known_nodes: Vec<(NodeId, Address)>,
    /// The sender's list of the members and the keys of their data directories. It is empty without TLS.
    pub allowlist: PeerAllowlist,
}

const FEATURE_LEVEL_MAX: u32 = 0xffff;
/// The version of the hello's envelope.
const FORMAT_VERSION: u32 = 2;

impl PeerHello {
    /// Encodes the hello as a frame and appends it to `out`.
    ///
    /// # Panics
    /// If the hello exceeds the frame's size limit. The configuration and the address book bound its parts.
    pub fn put(&self, out: &mut Vec<u8>) {
        assert!(self.known_nodes.len() <= KNOWN_NODES_MAX, "the address book bounds the number of nodes");
        put_frame(out, FrameKind::Hello, [0; 5], &envelope::encode(FORMAT_VERSION, self));
    }

    /// Decodes and validates a hello frame.
    ///
    /// # Errors
    /// If the frame is not a valid hello.
    pub fn decode(header: &FrameHeader, meta: &[u8]) -> Result<PeerHello, WireError> {
        require(header.fields == [0; 5], "unused fields of a handshake")?;
        let (hello, _tail) = envelope::decode::<PeerHello>(FORMAT_VERSION, meta)?;
        hello.validate().map(|()| hello)
    }

    fn validate(&self) -> Result<(), WireError> {
        let hello = &self.hello;
        require(hello.bootstrapped.as_ref().is_none_or(BootstrapRecord::is_valid), "cluster id or members")?;
        require(hello.epoch_history.len() <= EPOCH_HISTORY_MAX, "number of WAL epochs")?;
        require(hello.epoch_history.is_sorted_by_key(|wal_epoch| wal_epoch.epoch), "order of WAL epochs")?;
        require(
            hello.shard < hello.shard_count.max(1) && hello.shard_count <= SHARDS_MAX,
            "number of shards",
        )?;
        let has_all_ports =
            hello.shard_count > 1 && u32::try_from(hello.ports.len()) == Ok(hello.shard_count);
        require(hello.ports.is_empty() || has_all_ports, "number of ports")?;
        require(hello.feature_level.max(hello.feature_level_used) <= FEATURE_LEVEL_MAX, "feature level")?;
        require(
            hello.registration.as_ref().is_none_or(|registration| registration.topology.is_valid()),
            "topology",
        )?;
        require(self.known_nodes.len() <= KNOWN_NODES_MAX, "number of known nodes")?;
        require(self.allowlist.is_valid(), "size of the peer allowlist")?;
        let is_identity_valid = match self.is_introduction {
            true => {
                hello.process_nonce == 0
                    && hello.bootstrapped.is_none()
                    && hello.joined == (hello.incarnation.0 != 0)
            }
            false => hello.process_nonce != 0 && hello.incarnation.0 != 0,
        };
        require(
            hello.node.0 != 0 && hello.node <= NodeId::MAX && is_identity_valid,
            "node id, incarnation or process",
        )
    }
}

fn require(condition: bool, field: &'static str) -> Result<(), WireError> {
    condition.then_some(()).ok_or(WireError::Field(field))
}
