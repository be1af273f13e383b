//! A tutorial: a replicated key-value store of three processes, with `/metrics`.
//!
//! The store survives `kill -9` of any one process and the loss of any one disk, and its log does not grow for ever. It
//! needs only this crate with its default features, and `serde` with its feature `derive`.
//! [The complete program](#the-complete-program) is at the end. Copy it to `src/main.rs` of a package named `kv`, or
//! run it from Tidelog's repository with `cargo run -p tidelog --example kv`.
//!
//! # 1. The state machine
//! Every node applies the same commands in the same order to its own copy of the state, so all nodes reach the same
//! state. The program's `Store` is a map in memory. Its [`Schema`](crate::typed::Schema) declares the types of its
//! commands, replies, queries and answers, and [`InMemory`](crate::typed::InMemory) adds two methods:
//!
//! - `apply` executes a committed command, and returns its reply. It must be deterministic, so it uses no clock and no
//!   randomness. It must not panic, because that would stop every node at the same command.
//! - `query` reads the state without writing to the log. A query and its answer may each have about 32 KiB.
//!
//! The store needs no code for snapshots, because the node serializes a clone of it with serde.
//!
//! [`open_with`](crate::open_with) takes a function that creates the state machine of each partition. Every node must
//! run the same one. To keep a large state on disk, implement [`TypedStateMachine`](crate::typed::TypedStateMachine)
//! instead of `InMemory`.
//!
//! # 2. The configuration
//! Save this as `1.toml`. Copy it to `2.toml` and `3.toml`, and change `id`, `data_dir` and `admin.listen` (to ports
//! 7282 and 7283) there. The section `[cluster]` is the same on all nodes.
//! ```toml
#![doc = include_str!("../examples/kv.toml")]
//! ```
//! The fields of [`Config`](crate::Config) describe every key, and [`Config::builder`](crate::Config::builder) sets the
//! same keys in code. Without TLS a node listens only on loopback. For nodes on different hosts, set up
//! [`[security]`](crate::config::SecuritySection), and give clients their certificates through
//! [`ClientOptions`](crate::client::ClientOptions).
//!
//! # 3. Initialize and start the nodes
//! ```sh
//! for n in 1 2 3; do kv init $n.toml; done    # only once
//! for n in 1 2 3; do kv run $n.toml & done
//! ```
//! [`init`](crate::init) creates a node's data directory. Starting a node never does that by default, because nodes whose
//! volumes are not mounted would otherwise bootstrap a second, empty cluster. The cluster is bootstrapped when all three
//! nodes have connected for the first time. From then on, any two of them are enough.
//!
//! The node logs through the crate `tracing`, so install a subscriber to see its log lines.
//!
//! # 4. Write and read
//! ```sh
//! kv put 1.toml colour red
//! kv get 2.toml colour
//! ```
//! These commands are remote clients, and take only the nodes' addresses from the file. Inside a node,
//! [`Engine::cluster`](crate::Engine::cluster) returns the same handles, which forward a request to the leader if
//! necessary.
//!
//! `put` and `delete` [propose](crate::typed::TypedPartition::propose) a command. The handle retries it through a
//! failover without duplicating it, so the program has no retry code. `get` asks for a
//! [linearizable](crate::ConsistencyLevel::Linearizable) query, which sees every write that was acknowledged before it.
//!
//! In rare cases a command takes effect but its [reply is missing](crate::Error::NoResult), or the handle gives up and
//! the [outcome is unknown](crate::LogWriter#after-an-unknown-outcome). This program only prints the error. A command
//! whose reply matters, such as compare-and-set, should leave a trace in the state, such as its request id, that a
//! query can look up.
//!
//! # 5. Metrics and health probes
//! ```sh
//! curl 127.0.0.1:7281/metrics    # for Prometheus; /metrics/logs has the size of each log
//! curl 127.0.0.1:7281/readyz     # 200 once the node has its state and has caught up; there is /livez too
//! ```
//! Because `admin.listen` is set, the node serves these pages exactly as `tidelog serve` does. The command line works
//! with this cluster too, for example `tidelog health --cluster 127.0.0.1:7201`.
//!
//! # 6. Disk use
//! The program creates its log with [`LogOptions::until_snapshotted`](crate::LogOptions::until_snapshotted). Each node
//! takes a snapshot after every [`snapshot.every`](crate::config::SnapshotSection::every) bytes of records, which is
//! 64 MiB by default. Records are removed once a snapshot covers them and a majority of the voters can rebuild the state
//! from their own disks. Space is freed in whole WAL segments
//! ([`wal.segment_size`](crate::config::WalSection::segment_size), also 64 MiB), so under a steady load of overwrites
//! the disk use levels off at a fixed number of segments (about 10 to 15 for each shard, including recycled ones) plus
//! the snapshots. To see that sooner, set `wal.segment_size` to its minimum of 16 MiB and `snapshot.every` to 8 MiB.
//!
//! Three things make the log retain records although a snapshot covers them:
//!
//! - A [cursor](crate::Partition::set_cursor) retains the records that its consumer has not read yet.
//! - `tidelog log alter kv --wait-for-backup` retains records until a backup has them. **Point-in-time restore needs this
//!   setting.** Without it, nothing retains the records between two backups, so you can restore the state as of each
//!   backup, but not as of every moment in between.
//! - A restore from a backup suspends the retention, until you run `tidelog log alter kv --resume-retention`.
//!
//! # 7. Restart a node
//! Kill any process, with `kill -9` if you like. If it was the leader, the other two elect a new one, and `put` and `get`
//! keep working. Start it again with the same `kv run`. The node installs its latest snapshot, applies the records after
//! it, and gets the rest from the leader. For a clean shutdown, call [`Engine::close`](crate::Engine::close).
//!
//! # 8. Replace a node that has lost its disk
//! ```sh
//! rm -r data/3          # after killing node 3
//! kv replace 3.toml &
//! ```
//! Do not run `kv init` again. A node with an empty directory has forgotten its votes and the records that it has
//! acknowledged, so its peers do not accept it as the old node. Replacing it takes two steps, which the function
//! `replace` makes:
//!
//! 1. Start the node with [`Config::join`](crate::Config::join). It creates a new data directory, and waits.
//! 2. Have the cluster admit it with [`Admin::replace`](crate::client::Admin::replace), from any process. The call needs
//!    the other two nodes, and completes when the node has received a snapshot and the later records, and votes again.
//!
//! Afterwards the node restarts with `kv run` like the others. The cluster rejects the old directory for good, so
//! replace a node only when you know that its data is lost, and never automatically at startup. To add a fourth node,
//! give it a new id and `node.listen`, and make the same two steps with [`Admin::add`](crate::client::Admin::add). On a
//! node that is already a member, [`admin`](crate::admin()) returns an `Admin` without a separate client.
//!
//! # The complete program
//! ```no_run
#![doc = include_str!("../examples/kv.rs")]
//! ```
