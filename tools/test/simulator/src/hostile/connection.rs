//! One connection of the hostile (Byzantine) member, and the state of its handshake. In the handshake, each end sends
//! an ID of its process and echoes the ID of the other end.

use bytes::Bytes;
use tidelog_io::ConnId;
use tidelog_sim::Random;

/// The maximum number of frames queued for sending on one connection.
const QUEUE_MAX: usize = 256;

/// A connection between the hostile member and another process.
#[derive(Debug)]
pub(super) struct HostileConnection {
    /// The connection, or `None` while it is being dialled.
    pub(super) conn: Option<ConnId>,
    /// The node at its other end, once that is known.
    pub(super) peer: Option<u64>,
    /// Whether the hostile member opened the connection, as opposed to accepting it.
    pub(super) dialled: bool,
    /// The attempt number that the dialling end gave the connection, or 0 if there is none yet.
    pub(super) attempt: u64,
    /// The process ID that the hostile member claims, or 0 if it has not chosen one yet.
    local_process: u64,
    /// The peer's process id, or 0 if not received yet.
    pub(super) peer_process: u64,
    /// Whether the hostile member has echoed the peer's process id.
    pub(super) echo_sent: bool,
    /// Whether the peer has echoed the hostile member's process id.
    pub(super) echo_received: bool,
    /// Whether the connection has been counted in `HostileCounters::channels`.
    pub(super) counted: bool,
    /// Received bytes that have not been decoded yet.
    pub(super) recv_buffer: Vec<u8>,
    pub(super) send_queue: Vec<Bytes>,
    /// Whether a send is in flight.
    pub(super) sending: bool,
}

impl HostileConnection {
    fn new(conn: Option<ConnId>, peer: Option<u64>) -> HostileConnection {
        HostileConnection {
            conn,
            dialled: peer.is_some(),
            peer,
            attempt: 0,
            local_process: 0,
            peer_process: 0,
            echo_sent: false,
            echo_received: false,
            counted: false,
            recv_buffer: Vec::new(),
            send_queue: Vec::new(),
            sending: false,
        }
    }

    pub(super) fn accepted(conn: ConnId) -> HostileConnection {
        HostileConnection::new(Some(conn), None)
    }

    pub(super) fn dialled(peer: u64) -> HostileConnection {
        HostileConnection::new(None, Some(peer))
    }

    /// Returns the process ID claimed on this connection, and occasionally switches to a new one. On a dialled
    /// connection, the first call also picks the attempt number.
    pub(super) fn process_id(&mut self, random: &mut Random) -> u64 {
        if self.local_process == 0 || random.below(50) == 0 {
            self.local_process = random.bits() | 1;
        }
        if self.dialled && self.attempt == 0 {
            self.attempt = random.between((1, 1 << 20));
        }
        self.local_process
    }

    /// Whether both ends have echoed each other's process id, as far as this end knows.
    pub(super) fn is_established(&self) -> bool {
        self.echo_sent && self.echo_received
    }

    pub(super) fn has_room(&self) -> bool {
        self.send_queue.len() < QUEUE_MAX
    }
}
