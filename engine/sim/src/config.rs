//! The latencies, throughputs and buffer sizes of the simulated world.

/// The timing and sizes of a world, apart from faults. Each pair is an inclusive range, from which values are drawn
/// uniformly.
#[derive(Clone, Debug)]
pub struct WorldConfig {
    /// The latency of a read, in nanoseconds.
    pub read_ns: (u64, u64),
    /// The latency of a write into the device's cache.
    pub write_ns: (u64, u64),
    /// The latency of an fsync.
    pub sync_ns: (u64, u64),
    /// The latency of metadata operations: opening, creating, renaming, removing and listing.
    pub metadata_ns: (u64, u64),
    /// The throughput of a disk, in bytes per microsecond.
    pub disk_bytes_per_us: u64,
    /// The latency of a packet between two nodes. Some packets take ten times as long.
    pub network_ns: (u64, u64),
    /// The latency of a packet that a node sends to itself.
    pub loopback_ns: (u64, u64),
    /// Whether some packets are slow or tiny, and some receives return fewer bytes than are available. Benchmarks turn
    /// this off.
    pub uneven_network: bool,
    /// The throughput of a link, in bytes per microsecond.
    pub network_bytes_per_us: u64,
    /// The bytes that one direction of a connection can buffer, unless its path is shaped.
    pub window_bytes: usize,
    /// The send buffer of a socket on a shaped path. It holds the bytes that are unsent and those in flight.
    pub send_buffer_bytes: usize,
    /// The receive buffer of a socket on a shaped path. It bounds the bytes in flight, so a connection carries at most
    /// this much in each round trip.
    pub receive_buffer_bytes: usize,
    /// The maximum number of connections that wait to be accepted.
    pub backlog: usize,
    /// The timeout of a connection attempt that gets no response.
    pub connect_timeout_ns: u64,
    /// The duration of one poll for I/O completions. Without this cost, time would stand still for a node that
    /// busy-polls.
    pub poll_ns: (u64, u64),
    /// The limit on one node's operations in flight. Exceeding it is a bug in the node.
    pub in_flight_max: usize,
    /// The maximum bytes of idle buffers that a node's buffer pool retains.
    pub pool_idle_bytes: usize,
}

impl Default for WorldConfig {
    fn default() -> WorldConfig {
        WorldConfig {
            read_ns: (40_000, 120_000),
            write_ns: (15_000, 60_000),
            sync_ns: (100_000, 600_000),
            metadata_ns: (5_000, 40_000),
            disk_bytes_per_us: 1_500,
            network_ns: (50_000, 400_000),
            loopback_ns: (8_000, 40_000),
            uneven_network: true,
            network_bytes_per_us: 1_200,
            window_bytes: 256 << 10,
            // Linux's defaults: `tcp_wmem` grows to 4 MiB, and `tcp_rmem` to 6 MiB, of which half is for payload.
            send_buffer_bytes: 4 << 20,
            receive_buffer_bytes: 3 << 20,
            backlog: 64,
            connect_timeout_ns: 1_000_000_000,
            poll_ns: (500, 4_000),
            in_flight_max: 16 << 10,
            pool_idle_bytes: 8 << 20,
        }
    }
}
