//! Further front ends of a shard: servers for other client protocols, each on its own port.
//!
//! The transport routes completions and answers to a front end by its [`TagClass`]. Class 0 belongs to the shard's own
//! port, whose client server shares its connections with the peers and is called directly.

use tidelog::internal::transport::{ClientRef, Event, Queue};
use tidelog_io::{Completion, Io, IoTag, ListenerId};
use tidelog_protocol::Response;
use tidelog_types::{Address, Monotonic};

/// The bits of an I/O tag, and of the number of a client's connection, that a front end chooses. The class is above.
const NUMBER_BITS: u32 = 52;
/// The most front ends beside the shard's own. An I/O tag has 56 bits.
pub(crate) const FRONT_ENDS_MAX: usize = (1 << (56 - NUMBER_BITS)) - 1;

const _: () = assert!(tidelog_connection::KEY_BITS + 3 <= NUMBER_BITS, "the tags of pipes are in class 0");

/// A server for another client protocol. It runs in the turn of the shard, and must not wait.
///
/// It owns its connections, and bounds their number and memory itself. The shard's limits and its count of descriptors
/// do not cover them.
pub trait FrontEnd {
    /// The address on which the transport listens for this front end.
    fn address(&self) -> Address;
    /// Begins to accept connections on `socket`. All its I/O tags and client references must come from `class`.
    fn start(&mut self, io: &mut dyn Io, socket: ListenerId, class: TagClass);
    /// Handles a completion of one of its operations. It reports [`Event::Request`] and [`Event::ClientGone`].
    fn complete(&mut self, io: &mut dyn Io, completion: Completion, events: &mut Vec<Event>);
    /// Runs the timers that are due. It is called in every turn.
    fn tick(&mut self, io: &mut dyn Io, events: &mut Vec<Event>);
    /// The time at which `tick` must be called next.
    fn deadline(&self) -> Option<Monotonic>;
    /// Queues the answer to one of its requests. The client may be gone.
    fn respond(&mut self, client: ClientRef, response: Response);
    /// Sends the queued answers, at the end of a turn.
    fn flush(&mut self, io: &mut dyn Io);
    /// Its queues, for the status.
    fn queues(&self) -> Vec<Queue>;
}

/// The range of I/O tags and of connection numbers that belongs to one front end.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct TagClass(u64);

impl TagClass {
    /// The class of the front end at this index.
    pub(crate) fn at(index: usize) -> TagClass {
        TagClass(index as u64 + 1)
    }

    /// The index of the front end that a tag's value or a connection's number belongs to, or `None` for class 0.
    pub(crate) fn index_of(value: u64) -> Option<usize> {
        ((value >> NUMBER_BITS) as usize).checked_sub(1)
    }

    /// The I/O tag for the front end's own `number`.
    ///
    /// # Panics
    /// If `number` is 2^52 or more.
    pub fn tag(self, number: u64) -> IoTag {
        IoTag::net(self.connection(number))
    }

    /// The number by which the shard knows the front end's connection `number`.
    ///
    /// # Panics
    /// If `number` is 2^52 or more.
    pub fn connection(self, number: u64) -> u64 {
        assert!(number >> NUMBER_BITS == 0, "a front end's numbers stay within its class");
        self.0 << NUMBER_BITS | number
    }

    /// The front end's own number in the value of a tag or in the number of a connection.
    pub fn number(value: u64) -> u64 {
        value & ((1 << NUMBER_BITS) - 1)
    }
}
