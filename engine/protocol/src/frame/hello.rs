//! First and last frames of a client connection: hellos and refusals.

use super::header::{META_BYTES_MAX, TEXT_BYTES_MAX, put_frame};
use super::reader::{Reader, cut, text};
use super::{FrameHeader, FrameKind, WireError};
use tidelog_types::NodeId;

/// Most nodes of a cluster that a hello names.
pub const NODES_MAX: usize = 1024;

/// The reason for a refused connection, for programs.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
#[repr(u8)]
pub enum RefusalCode {
    /// The identities of the two nodes do not agree.
    Identity = 1,
    /// The node has too many connections.
    TooMany = 2,
    /// The bytes are not this protocol, or not this version of it.
    Protocol = 3,
    /// The two nodes have another connection, which stays.
    Duplicate = 4,
    /// The connection reached another shard than it named.
    WrongShard = 5,
    /// The client expects a cluster of another name.
    ClusterName = 6,
    /// Another process of the same node has a live channel.
    Doubled = 7,
    /// The node sent a message that no correct peer sends.
    Impossible = 8,
    /// The node is not admitted yet, and may try again soon.
    NotAdmitted = 9,
    /// Another data directory has replaced the node's own.
    Replaced = 10,
    /// The node's data directory was rolled back to an older state.
    Older = 11,
    /// The connection needs TLS, or its principal may not connect.
    Denied = 12,
}

/// The frame with which a node refuses a connection.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Refusal {
    /// The reason for programs, or `None` if this version does not know the code.
    pub code: Option<RefusalCode>,
    /// For [`RefusalCode::WrongShard`]: the shard that was reached.
    pub shard: u64,
    /// The reason for people.
    pub reason: String,
}

impl Refusal {
    /// Reads the frame.
    ///
    /// # Errors
    /// If the frame is not valid.
    pub fn decode(header: &FrameHeader, meta: &[u8]) -> Result<Refusal, WireError> {
        let [code, shard, 0, 0, 0] = header.fields else {
            return Err(WireError::Field("unused fields of a refusal"));
        };
        let code = match code {
            1 => Some(RefusalCode::Identity),
            2 => Some(RefusalCode::TooMany),
            3 => Some(RefusalCode::Protocol),
            4 => Some(RefusalCode::Duplicate),
            5 => Some(RefusalCode::WrongShard),
            6 => Some(RefusalCode::ClusterName),
            7 => Some(RefusalCode::Doubled),
            8 => Some(RefusalCode::Impossible),
            9 => Some(RefusalCode::NotAdmitted),
            11 => Some(RefusalCode::Older),
            10 => Some(RefusalCode::Replaced),
            12 => Some(RefusalCode::Denied),
            _ => None,
        };
        Ok(Refusal { code, shard, reason: text(meta, "reason")? })
    }
}

/// Appends a *Refused* frame. A long reason is shortened.
pub fn put_refusal(out: &mut Vec<u8>, code: RefusalCode, shard: u64, reason: &str) {
    let reason = cut(reason, TEXT_BYTES_MAX as usize);
    put_frame(out, FrameKind::Refused, [code as u64, shard, 0, 0, 0], reason.as_bytes());
}

/// Appends a *ClientHello* frame with the expected cluster name. An empty name accepts any cluster.
pub fn put_client_hello(out: &mut Vec<u8>, cluster_name: &str) {
    put_frame(out, FrameKind::ClientHello, [0; 5], cut(cluster_name, TEXT_BYTES_MAX as usize).as_bytes());
}

/// Returns the cluster name in a *ClientHello* frame. An empty name accepts any cluster.
///
/// # Errors
/// If the frame is not valid.
pub fn decode_client_hello(header: &FrameHeader, meta: &[u8]) -> Result<String, WireError> {
    if header.fields != [0; 5] {
        return Err(WireError::Field("unused fields of a client's hello"));
    }
    text(meta, "cluster name")
}

/// The first frame of a node to a client.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ServerHello {
    /// The node.
    pub node: NodeId,
    /// The tag of the node's cluster, which every record also carries, or `None` before bootstrap. Clients never get
    /// the cluster's id.
    pub cluster: Option<u32>,
    /// Number of the partitions whose ids begin at 0, or 0 if the node does not know it yet.
    pub partitions: u64,
    /// The shard that was reached.
    pub shard: u32,
    /// Number of shards of the node.
    pub shard_count: u32,
    /// Most requests that the client may have in flight on the connection.
    pub in_flight_max: u32,
    /// The cluster's name.
    pub cluster_name: String,
    /// The cluster's nodes and their addresses.
    pub nodes: Vec<(NodeId, String)>,
}

impl ServerHello {
    /// Appends the frame.
    ///
    /// # Panics
    /// If name and nodes are over the frame's limit: the configuration bounds both.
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
        assert!(meta.len() <= META_BYTES_MAX as usize, "the configuration bounds name and nodes");
        let shards = u64::from(self.shard) | u64::from(self.shard_count) << 32;
        let fields = [
            self.node.0,
            self.cluster.map_or(0, |tag| 1 << 32 | u64::from(tag)),
            self.partitions,
            shards,
            u64::from(self.in_flight_max),
        ];
        put_frame(out, FrameKind::ServerHello, fields, &meta);
    }

    /// Reads the frame.
    ///
    /// # Errors
    /// If the frame is not valid.
    pub fn decode(header: &FrameHeader, meta: &[u8]) -> Result<ServerHello, WireError> {
        let [node, cluster, partitions, shards, in_flight] = header.fields;
        let half =
            |word: u64| u32::try_from(word & u64::from(u32::MAX)).map_err(|_| WireError::Field("half"));
        let mut r = Reader::new(meta);
        let (name_len, node_count) = (r.len()?, r.len()?);
        if node_count > NODES_MAX {
            return Err(WireError::Field("number of nodes"));
        }
        let cluster_name = r.text(name_len, "cluster name")?;
        let mut nodes = Vec::new();
        for _ in 0..node_count {
            let node = NodeId(r.u64()?);
            let address_len = r.len()?;
            nodes.push((node, r.text(address_len, "address")?));
        }
        // Fields that later versions append are ignored.
        Ok(ServerHello {
            node: NodeId(node),
            cluster: if cluster == 0 { None } else { Some(half(cluster & u64::from(u32::MAX))?) },
            partitions,
            shard: half(shards)?,
            shard_count: half(shards >> 32)?,
            in_flight_max: half(in_flight)?,
            cluster_name,
            nodes,
        })
    }
}
