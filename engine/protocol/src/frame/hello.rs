//! The hellos of a client connection, and the frame that rejects a connection.
//!
//! A connection reaches one shard of a node, on that shard's own port. Peer nodes send a different hello, which
//! `tidelog-net` defines, but they are rejected with the same frame.

use super::header::{META_BYTES_MAX, TEXT_BYTES_MAX, put_frame};
use super::reader::{Reader, text, truncate_utf8};
use super::{FrameHeader, FrameKind, WireError};
use tidelog_types::NodeId;

/// The maximum number of nodes that a hello lists.
pub const NODES_MAX: usize = 1024;

/// The machine-readable reason why a connection was rejected.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
#[repr(u8)]
pub enum RejectionCode {
    /// The peer's hello does not agree with the identity that this node has stored, for example because the peer
    /// belongs to another cluster.
    Identity = 1,
    /// The node has too many connections.
    TooManyConnections = 2,
    /// The peer does not speak this protocol, or not this version of it.
    Protocol = 3,
    /// The two nodes already have another connection, which is kept.
    Duplicate = 4,
    /// The connection reached a different shard than the one it asked for.
    WrongShard = 5,
    /// The client expects a cluster with a different name.
    ClusterName = 6,
    /// Another process with the same node ID already has a live connection to this node.
    DuplicateProcess = 7,
    /// The rejected node sent a message that no correct peer sends.
    ProtocolViolation = 8,
    /// The rejected node has not been admitted to the cluster yet, and may try again soon.
    NotAdmitted = 9,
    /// The rejected node's data directory has been replaced by another data directory.
    Replaced = 10,
    /// The rejected node's data directory was rolled back to an older state.
    RolledBack = 11,
    /// The connection requires TLS, or the identity in its certificate is not allowed to connect.
    Denied = 12,
}

/// The frame with which a node rejects a connection.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Rejection {
    /// The machine-readable reason, or `None` if this version does not know the code.
    pub code: Option<RejectionCode>,
    /// For [`RejectionCode::WrongShard`]: the shard that was reached.
    pub shard: u64,
    /// The human-readable reason.
    pub reason: String,
}

impl Rejection {
    /// Decodes a *Rejected* frame.
    ///
    /// # Errors
    /// If the frame is not valid.
    pub fn decode(header: &FrameHeader, meta: &[u8]) -> Result<Rejection, WireError> {
        let [code, shard, 0, 0, 0] = header.fields else {
            return Err(WireError::Field("unused fields of a rejection"));
        };
        let code = match code {
            1 => Some(RejectionCode::Identity),
            2 => Some(RejectionCode::TooManyConnections),
            3 => Some(RejectionCode::Protocol),
            4 => Some(RejectionCode::Duplicate),
            5 => Some(RejectionCode::WrongShard),
            6 => Some(RejectionCode::ClusterName),
            7 => Some(RejectionCode::DuplicateProcess),
            8 => Some(RejectionCode::ProtocolViolation),
            9 => Some(RejectionCode::NotAdmitted),
            11 => Some(RejectionCode::RolledBack),
            10 => Some(RejectionCode::Replaced),
            12 => Some(RejectionCode::Denied),
            _ => None,
        };
        Ok(Rejection { code, shard, reason: text(meta, "reason")? })
    }
}

/// Appends a *Rejected* frame. A long reason is truncated.
pub fn put_rejection(out: &mut Vec<u8>, code: RejectionCode, shard: u64, reason: &str) {
    let reason = truncate_utf8(reason, TEXT_BYTES_MAX as usize);
    put_frame(out, FrameKind::Rejected, [code as u64, shard, 0, 0, 0], reason.as_bytes());
}

/// Appends a *ClientHello* frame with the expected cluster name. An empty name accepts any cluster.
pub fn put_client_hello(out: &mut Vec<u8>, cluster_name: &str) {
    put_frame(
        out,
        FrameKind::ClientHello,
        [0; 5],
        truncate_utf8(cluster_name, TEXT_BYTES_MAX as usize).as_bytes(),
    );
}

/// Returns the cluster name in a *ClientHello* frame. An empty name accepts any cluster.
///
/// # Errors
/// If the frame is not valid.
pub fn decode_client_hello(header: &FrameHeader, meta: &[u8]) -> Result<String, WireError> {
    if header.fields != [0; 5] {
        return Err(WireError::Field("unused fields of a client handshake"));
    }
    text(meta, "cluster name")
}

/// The first frame that a node sends to a client.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ServerHello {
    /// The node's ID.
    pub node: NodeId,
    /// The cluster's tag, or `None` before the cluster is bootstrapped. The cluster ID itself is never disclosed to
    /// clients.
    pub cluster: Option<u32>,
    /// The number of partitions that the cluster's first log was created with, or 0 if the node does not know it yet.
    /// These partitions have consecutive IDs from 0.
    pub partitions: u64,
    /// The shard that was reached.
    pub shard: u32,
    /// Number of shards of the node.
    pub shard_count: u32,
    /// The maximum number of requests that the client may have in flight on the connection.
    pub in_flight_max: u32,
    /// The cluster's name.
    pub cluster_name: String,
    /// The cluster's nodes and their addresses.
    pub nodes: Vec<(NodeId, String)>,
}

impl ServerHello {
    /// Appends the encoded frame to `out`.
    ///
    /// # Panics
    /// If the name and nodes exceed the frame's limit. The configuration bounds both.
    pub fn put(&self, out: &mut Vec<u8>) {
        let mut meta = Vec::new();
        let put_len = |meta: &mut Vec<u8>, len: usize| {
            meta.extend_from_slice(&u32::try_from(len).unwrap_or(u32::MAX).to_le_bytes());
        };
        put_len(&mut meta, self.cluster_name.len());
        put_len(&mut meta, self.nodes.len());
        meta.extend_from_slice(self.cluster_name.as_bytes());
        for (node, address) in &self.nodes {
            meta.extend_from_slice(&node.0.to_le_bytes());
            put_len(&mut meta, address.len());
            meta.extend_from_slice(address.as_bytes());
        }
        assert!(
            meta.len() <= META_BYTES_MAX as usize,
            "the cluster name and the node list must fit in a hello"
        );
        let shards = u64::from(self.shard) | u64::from(self.shard_count) << 32;
        let fields = [
            self.node.0,
            // Bit 32 distinguishes a tag of 0 from no tag.
            self.cluster.map_or(0, |tag| 1 << 32 | u64::from(tag)),
            self.partitions,
            shards,
            u64::from(self.in_flight_max),
        ];
        put_frame(out, FrameKind::ServerHello, fields, &meta);
    }

    /// Decodes a *ServerHello* frame.
    ///
    /// # Errors
    /// If the frame is not valid.
    pub fn decode(header: &FrameHeader, meta: &[u8]) -> Result<ServerHello, WireError> {
        let [node, cluster, partitions, shards, in_flight_max] = header.fields;
        let low_half =
            |word: u64| u32::try_from(word & u64::from(u32::MAX)).map_err(|_| WireError::Field("half"));
        let mut reader = Reader::new(meta);
        let name_len = reader.len()?;
        let node_count = reader.len()?;
        if node_count > NODES_MAX {
            return Err(WireError::Field("number of nodes"));
        }
        let cluster_name = reader.text(name_len, "cluster name")?;
        let mut nodes = Vec::new();
        for _ in 0..node_count {
            let node = NodeId(reader.u64()?);
            let address_len = reader.len()?;
            nodes.push((node, reader.text(address_len, "address")?));
        }
        // Fields that later versions append are ignored.
        Ok(ServerHello {
            node: NodeId(node),
            cluster: if cluster == 0 { None } else { Some(low_half(cluster & u64::from(u32::MAX))?) },
            partitions,
            shard: low_half(shards)?,
            shard_count: low_half(shards >> 32)?,
            in_flight_max: low_half(in_flight_max)?,
            cluster_name,
            nodes,
        })
    }
}
