//! The first frame between peers: a node's identity, process and settings.

use tidelog::config::SHARDS_MAX;
use tidelog::internal::address_book::KNOWN_MAX;
use tidelog::internal::bootstrap::{BootstrapRecord, Hello};
use tidelog::internal::openings::OPENINGS_MAX;
use tidelog::internal::roster::Roster;
use tidelog_protocol::frame::{FrameHeader, FrameKind, WireError, put_frame};
use tidelog_types::{Address, NodeId, envelope};

/// A peer's hello, and the fields that belong to the connection. The order of the fields is the format.
#[derive(Clone, PartialEq, Eq, Debug, Default, serde::Serialize, serde::Deserialize)]
pub struct PeerHello {
    /// The node's identity and settings.
    pub hello: Hello,
    /// The dialler's number for the connection.
    pub attempt: u64,
    /// The shard that the connection is for.
    pub to_shard: u32,
    /// The process number that the receiver told the sender, or 0 if it has not told one yet.
    pub to_process: u64,
    /// Whether the consistent core has admitted the receiver's data directory.
    pub admitted: bool,
    /// Whether this is only a probe or the answer to one. `hello` is then an introduction ([`Hello::introduction`]).
    pub introduces: bool,
    /// The number of the receiver's address statement that the sender holds, or 0 if it holds none.
    pub holds: u64,
    /// The nodes that the sender knows, at most [`KNOWN_MAX`]. The receiver treats their addresses as unconfirmed.
    pub known: Vec<(NodeId, Address)>,
    /// The sender's roster. It is empty without TLS.
    pub roster: Roster,
}

const LEVEL_MAX: u32 = 0xffff;
/// The version of everything that peers send to each other.
const FORMAT: u32 = 2;
/// The header repeats the version in the upper half of its last field. Version 0.1 has 0 there, and no envelope.
const FIELDS: [u64; 5] = [0, 0, 0, 0, (FORMAT as u64) << 32];

impl PeerHello {
    /// Appends the frame.
    ///
    /// # Panics
    /// If the hello is over the frame's limit. The configuration and the address book bound its parts.
    pub fn put(&self, out: &mut Vec<u8>) {
        assert!(self.known.len() <= KNOWN_MAX, "the address book names no more nodes");
        put_frame(out, FrameKind::Hello, FIELDS, &envelope::encode(FORMAT, self));
    }

    /// Reads the frame.
    ///
    /// # Errors
    /// If the frame is not a valid hello.
    pub fn decode(header: &FrameHeader, meta: &[u8]) -> Result<PeerHello, WireError> {
        let (found, own) = (header.fields[4] >> 32, u64::from(FORMAT));
        if found != own {
            return Err(WireError::PeerFormat { found, own });
        }
        require(header.fields == FIELDS, "unused fields of a hello")?;
        let (hello, _tail) = envelope::decode::<PeerHello>(FORMAT, meta)?;
        hello.validate().map(|()| hello)
    }

    fn validate(&self) -> Result<(), WireError> {
        let h = &self.hello;
        require(h.bootstrapped.as_ref().is_none_or(BootstrapRecord::is_valid), "cluster id or members")?;
        require(h.openings.len() <= OPENINGS_MAX, "number of openings")?;
        require(h.openings.is_sorted_by_key(|opening| opening.epoch), "order of openings")?;
        require(h.shard < h.shard_count.max(1) && h.shard_count <= SHARDS_MAX, "number of shards")?;
        let has_all_ports = h.shard_count > 1 && u32::try_from(h.ports.len()) == Ok(h.shard_count);
        require(h.ports.is_empty() || has_all_ports, "number of ports")?;
        require(h.feature_level.max(h.feature_level_used) <= LEVEL_MAX, "feature level")?;
        require(h.statement.as_ref().is_none_or(|it| it.site.is_valid()), "site")?;
        require(self.known.len() <= KNOWN_MAX, "number of known nodes")?;
        require(self.roster.is_valid(), "number of nodes on the roster")?;
        let named = match self.introduces {
            true => h.process == 0 && h.bootstrapped.is_none() && h.joined == (h.incarnation.0 != 0),
            false => h.process != 0 && h.incarnation.0 != 0,
        };
        require(h.node.0 != 0 && h.node <= NodeId::MAX && named, "node id, incarnation or process")
    }
}

fn require(holds: bool, field: &'static str) -> Result<(), WireError> {
    holds.then_some(()).ok_or(WireError::Field(field))
}
