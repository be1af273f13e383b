//! The first frame between peers: a node's identity, process and settings.

use tidelog::config::SHARDS_MAX;
use tidelog::internal::address_book::{KNOWN_MAX, put_statement, read_statement};
use tidelog::internal::bootstrap::{Bootstrapped, Hello, Member};
use tidelog::internal::openings::{OPENINGS_MAX, Opening};
use tidelog::internal::roster::Roster;
use tidelog_protocol::frame::{FrameHeader, FrameKind, NODES_MAX, Reader, WireError, put_address, put_frame};
use tidelog_types::{Address, ClusterId, Incarnation, NodeId};

/// A peer's hello, and the fields that belong to the connection.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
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

/// The supported feature level is in the low half of its field, and the level in use in the high half.
const LEVEL_MAX: u32 = 0xffff;
const LEVEL_SHIFT: u32 = 16;
/// Flags in the last field of the frame.
const JOINED: u64 = 1;
const ADMITTED: u64 = 2;
const INTRODUCES: u64 = 4;
/// The node has several shards, and the hello has their ports.
const SHARDED: u64 = 8;
/// The version of everything that peers send to each other, in the upper half of that field. Version 0.1 has 0 there.
const FORMAT: u64 = 1;
const FORMAT_SHIFT: u32 = 32;

impl PeerHello {
    /// Appends the frame.
    ///
    /// # Panics
    /// If name and members are over the frame's limit. The configuration bounds both.
    pub fn put(&self, out: &mut Vec<u8>) {
        let h = &self.hello;
        let members = h.bootstrapped.as_ref().map_or(&[][..], |f| &f.members);
        assert!(members.len() <= NODES_MAX, "the configuration bounds the number of nodes");
        let mut meta = Vec::with_capacity(96 + 16 * members.len() + h.cluster_name.len());
        for word in [h.node.0, h.incarnation.0, h.process] {
            meta.extend_from_slice(&word.to_le_bytes());
        }
        let name_len = u32::try_from(h.cluster_name.len()).unwrap_or(u32::MAX);
        for word in [
            h.shard,
            h.shard_count,
            h.key_hash,
            h.payload_bytes_max,
            h.feature_level & LEVEL_MAX | h.feature_level_used << LEVEL_SHIFT,
            h.heartbeat_ms,
            name_len,
        ] {
            meta.extend_from_slice(&word.to_le_bytes());
        }
        meta.extend_from_slice(&h.bootstrapped.as_ref().map_or(0, |f| f.cluster.0).to_le_bytes());
        meta.extend_from_slice(&u32::try_from(members.len()).unwrap_or(u32::MAX).to_le_bytes());
        meta.extend_from_slice(&u32::try_from(h.openings.len()).unwrap_or(u32::MAX).to_le_bytes());
        for member in members {
            meta.extend_from_slice(&member.node.0.to_le_bytes());
            meta.extend_from_slice(&member.incarnation.0.to_le_bytes());
        }
        meta.extend_from_slice(h.cluster_name.as_bytes());
        for opening in &h.openings {
            for word in [u64::from(opening.epoch), opening.name, opening.taken] {
                meta.extend_from_slice(&word.to_le_bytes());
            }
        }
        let sharded = h.shard_count > 1;
        if sharded {
            meta.extend_from_slice(&u32::try_from(h.ports.len()).unwrap_or(u32::MAX).to_le_bytes());
            h.ports.iter().for_each(|port| meta.extend_from_slice(&u32::from(*port).to_le_bytes()));
        }
        assert!(self.known.len() <= KNOWN_MAX, "the address book names no more nodes");
        meta.push(u8::from(h.statement.is_some()));
        h.statement.iter().for_each(|statement| put_statement(&mut meta, statement));
        meta.extend_from_slice(&self.holds.to_le_bytes());
        meta.extend_from_slice(&u32::try_from(self.known.len()).unwrap_or(u32::MAX).to_le_bytes());
        for (node, address) in &self.known {
            meta.extend_from_slice(&node.0.to_le_bytes());
            put_address(&mut meta, address);
        }
        self.roster.put(&mut meta);
        let marks = [
            (h.joined, JOINED),
            (self.admitted, ADMITTED),
            (self.introduces, INTRODUCES),
            (sharded, SHARDED),
        ];
        let marks =
            marks.iter().filter(|(set, _)| *set).fold(FORMAT << FORMAT_SHIFT, |all, (_, mark)| all | mark);
        put_frame(
            out,
            FrameKind::Hello,
            [self.attempt, u64::from(self.to_shard), self.to_process, u64::from(h.excluded), marks],
            &meta,
        );
    }

    /// Reads the frame.
    ///
    /// # Errors
    /// If the frame is not a valid hello.
    pub fn decode(header: &FrameHeader, meta: &[u8]) -> Result<PeerHello, WireError> {
        let [attempt, to_shard, to_process, excluded, marks] = header.fields;
        if marks >> FORMAT_SHIFT != FORMAT {
            return Err(WireError::PeerFormat { found: marks >> FORMAT_SHIFT, own: FORMAT });
        }
        let (0 | 1, marks @ 0..=15) = (excluded, marks ^ FORMAT << FORMAT_SHIFT) else {
            return Err(WireError::Field("unused fields of a hello"));
        };
        let to_shard = u32::try_from(to_shard).map_err(|_| WireError::Field("shard spoken to"))?;
        let mut r = Reader::new(meta);
        let (node, incarnation, process) = (NodeId(r.u64()?), Incarnation(r.u64()?), r.u64()?);
        let (shard, shard_count, key_hash) = (r.u32()?, r.u32()?, r.u32()?);
        let (payload_bytes_max, levels, heartbeat_ms) = (r.u32()?, r.u32()?, r.u32()?);
        let name_len = r.len()?;
        let cluster = ClusterId(r.u64()?);
        let member_count = r.len()?;
        let opening_count = r.len()?;
        if member_count > NODES_MAX {
            return Err(WireError::Field("number of members"));
        }
        let mut members = Vec::with_capacity(member_count);
        for _ in 0..member_count {
            members.push(Member { node: NodeId(r.u64()?), incarnation: Incarnation(r.u64()?) });
        }
        let bootstrapped = match (cluster.0, members.is_empty()) {
            (0, true) => None,
            (1.., false) => Some(Bootstrapped { cluster, members }),
            _ => return Err(WireError::Field("cluster id")),
        };
        let cluster_name = r.text(name_len, "cluster name")?;
        if opening_count > OPENINGS_MAX {
            return Err(WireError::Field("number of openings"));
        }
        let mut openings = Vec::with_capacity(opening_count);
        for _ in 0..opening_count {
            let epoch = u32::try_from(r.u64()?).map_err(|_| WireError::Field("number of an opening"))?;
            openings.push(Opening { epoch, name: r.u64()?, taken: r.u64()? });
        }
        if !openings.is_sorted_by_key(|opening| opening.epoch) {
            return Err(WireError::Field("order of openings"));
        }
        let sharded = marks & SHARDED != 0;
        if shard >= shard_count.max(1) || sharded != (shard_count > 1) || shard_count > SHARDS_MAX {
            return Err(WireError::Field("number of shards"));
        }
        let port_count = if sharded { r.len()? } else { 0 };
        if port_count != 0 && port_count != shard_count as usize {
            return Err(WireError::Field("number of ports"));
        }
        let mut ports = Vec::with_capacity(port_count);
        for _ in 0..port_count {
            ports.push(u16::try_from(r.u32()?).map_err(|_| WireError::Field("port"))?);
        }
        let statement = match r.u8()? {
            0 => None,
            1 => Some(read_statement(&mut r)?),
            _ => return Err(WireError::Field("statement")),
        };
        let (holds, known_count) = (r.u64()?, r.len()?);
        if known_count > KNOWN_MAX {
            return Err(WireError::Field("number of known nodes"));
        }
        let mut known = Vec::with_capacity(known_count);
        for _ in 0..known_count {
            known.push((NodeId(r.u64()?), r.address()?));
        }
        let (joined, introduces) = (marks & JOINED != 0, marks & INTRODUCES != 0);
        let named = match introduces {
            true => process == 0 && bootstrapped.is_none() && joined == (incarnation.0 != 0),
            false => process != 0 && incarnation.0 != 0,
        };
        if node.0 == 0 || node > NodeId::MAX || !named {
            return Err(WireError::Field("node id, incarnation or process"));
        }
        let hello = Hello {
            cluster_name,
            node,
            incarnation,
            process,
            shard,
            shard_count,
            ports,
            key_hash,
            payload_bytes_max,
            feature_level: levels & LEVEL_MAX,
            feature_level_used: levels >> LEVEL_SHIFT,
            heartbeat_ms,
            excluded: excluded == 1,
            joined,
            openings,
            bootstrapped,
            statement,
        };
        let admitted = marks & ADMITTED != 0;
        Ok(PeerHello {
            hello,
            attempt,
            to_shard,
            to_process,
            admitted,
            introduces,
            holds,
            known,
            roster: Roster::read(&mut r)?,
        })
    }
}
