//! One connection of the hostile member, and the state of its handshake.

use bytes::Bytes;
use tidelog_io::ConnId;
use tidelog_sim::Random;

/// Frames that wait to be sent on one connection, at most.
const QUEUE_MAX: usize = 256;

/// A connection.
#[derive(Debug)]
pub(super) struct HostileConnection {
    /// The connection, or `None` while it is being dialled.
    pub(super) conn: Option<ConnId>,
    /// The node at its other end, once that is known.
    pub(super) to: Option<u64>,
    pub(super) dialled: bool,
    pub(super) attempt: u64,
    /// The process id that the hostile member claims, or 0 if not drawn yet.
    own: u64,
    /// The peer's process id, or 0 if not received yet.
    pub(super) theirs: u64,
    /// Whether the hostile member has echoed the peer's process id.
    pub(super) greeted: bool,
    /// Whether the peer has echoed the hostile member's process id.
    pub(super) present: bool,
    pub(super) counted: bool,
    pub(super) heard: Vec<u8>,
    pub(super) queue: Vec<Bytes>,
    pub(super) sending: bool,
}

impl HostileConnection {
    fn new(conn: Option<ConnId>, to: Option<u64>) -> HostileConnection {
        HostileConnection {
            conn,
            dialled: to.is_some(),
            to,
            attempt: 0,
            own: 0,
            theirs: 0,
            greeted: false,
            present: false,
            counted: false,
            heard: Vec::new(),
            queue: Vec::new(),
            sending: false,
        }
    }

    pub(super) fn accepted(conn: ConnId) -> HostileConnection {
        HostileConnection::new(Some(conn), None)
    }

    pub(super) fn dialled(to: u64) -> HostileConnection {
        HostileConnection::new(None, Some(to))
    }

    /// Returns the process id claimed on this connection. Now and then it switches to a new one.
    pub(super) fn process(&mut self, random: &mut Random) -> u64 {
        if self.own == 0 || random.below(50) == 0 {
            self.own = random.bits() | 1;
        }
        if self.dialled && self.attempt == 0 {
            self.attempt = random.between((1, 1 << 20));
        }
        self.own
    }

    /// Whether both ends have echoed each other's process id, as far as this end knows.
    pub(super) fn is_up(&self) -> bool {
        self.greeted && self.present
    }

    pub(super) fn has_room(&self) -> bool {
        self.queue.len() < QUEUE_MAX
    }
}
