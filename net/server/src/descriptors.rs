//! Checks the file descriptors that a node needs for clients, WALs and peers against the limit of the process.
//!
//! The node stops if its WAL cannot open the next file. A configuration whose connections would not leave enough
//! descriptors for the WAL is therefore rejected before anything is opened. The check also leaves headroom for the
//! process's other descriptors, which it cannot count.

use crate::options::{CONNECTIONS_MIN, Limits};
use tidelog_io::Limit;
use tidelog_node::EngineError;
use tidelog_node::config::{Config, KafkaSection, Origin};
use tidelog_node::internal::engine::resolve_shard_count;

/// Descriptors for the io_uring instance, listener, lock file, snapshots and standard streams, and for the application.
const OTHER_DESCRIPTORS: u64 = 96;
/// The maximum number of segments that a WAL keeps open, not counting the spare segments that it prepares in advance.
const SEGMENTS_MAX: u64 = 512;
/// The connections of a shard to its peers: two for each node of the largest cluster.
const PEER_CONNECTIONS: u64 = 2 * tidelog_types::limits::NODES_MAX as u64;
/// The default number of clients per shard is never lowered below this value.
const CLIENTS_MIN: u64 = 128;

/// The descriptors that all shards of a node may need.
#[derive(Clone, Copy)]
struct DescriptorBudget {
    shards: u64,
    clients: u64,
    /// For accepted connections whose first frame has not arrived.
    unidentified: u64,
    /// For peer connections, and for rejected connections that stay open to deliver the rejection.
    peers: u64,
    wal: u64,
    others: u64,
}

impl DescriptorBudget {
    fn from_config(config: &Config) -> DescriptorBudget {
        let shard_count = resolve_shard_count(config);
        let limits = Limits {
            unidentified_connections_max: config.limits.unidentified_connections,
            ..Limits::default()
        };
        let limits = limits.per_shard(shard_count);
        let shards = u64::from(shard_count);
        let segments = config.wal.budget.div_ceil(config.wal.segment_size.max(1)).min(SEGMENTS_MAX);
        let kafka_threads = KafkaSection::threads_for(shard_count);
        DescriptorBudget {
            shards,
            clients: config.limits.client_connections as u64 * shards,
            unidentified: limits.unidentified_connections_max as u64 * shards,
            peers: (PEER_CONNECTIONS + limits.rejected_connections_max as u64) * shards,
            wal: (segments + config.wal.spare_segments as u64) * shards,
            // Each thread of the Kafka gateway has its own descriptors, and a queue of accepted connections.
            others: OTHER_DESCRIPTORS
                + config.kafka.listen.as_ref().map_or(0, |_| {
                    config.kafka.connections
                        + KafkaSection::HANDSHAKES_MAX
                        + 24 * kafka_threads
                        + config.kafka.listeners.len() * (3 + kafka_threads)
                }) as u64,
        }
    }

    fn total(&self) -> u64 {
        self.clients + self.unidentified + self.peers + self.wal + self.others
    }
}

/// Returns the maximum number of descriptors that a node with this configuration keeps open.
pub fn descriptors_max(config: &Config) -> u64 {
    DescriptorBudget::from_config(config).total()
}

/// The limits on connections that fit the process's descriptor limit.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct ConnectionLimits {
    /// The number of clients of each shard.
    pub(crate) clients: usize,
    /// The number of unidentified connections of all shards together.
    pub(crate) unidentified: usize,
}

/// Checks that the configuration fits within the process's descriptor limit. If the number of clients is at its
/// default, it is lowered to fit. Otherwise the number of unidentified connections is lowered, to no less than a
/// quarter of the clients.
///
/// # Errors
/// If the configuration does not fit. The error says what to change.
pub(crate) fn check(config: &Config, limit: Limit) -> Result<ConnectionLimits, EngineError> {
    let budget @ DescriptorBudget { shards, clients, unidentified, peers, wal, others } =
        DescriptorBudget::from_config(config);
    let available = limit.soft.max(limit.hard);
    let total = budget.total();
    let clients_per_shard = available.saturating_sub(total - clients) / shards;
    let configured = ConnectionLimits {
        clients: config.limits.client_connections,
        unidentified: config.limits.unidentified_connections,
    };
    if total <= available {
        return Ok(configured);
    } else if clients_per_shard >= CLIENTS_MIN
        && *config.origin("limits.client_connections") == Origin::Default
    {
        // The operator has not set the limit, so lower the default.
        return Ok(ConnectionLimits { clients: clients_per_shard as usize, ..configured });
    }
    let connection_descriptors = available.saturating_sub(total - clients - unidentified);
    let unidentified_available = connection_descriptors.saturating_sub(clients);
    if unidentified_available >= (clients / 4).max(CONNECTIONS_MIN as u64 * shards) {
        return Ok(ConnectionLimits { unidentified: unidentified_available as usize, ..configured });
    }
    let suggestion = match connection_descriptors / shards {
        // Suggest a limit only if each shard can have at least 64 connections. Clients get three quarters of them.
        64.. => format!(
            "set [limits] client_connections = {}, or",
            (connection_descriptors - connection_descriptors / 4) / shards
        ),
        _ => "lowering limits.client_connections is not enough, so".to_owned(),
    };
    let reason = format!(
        "this configuration needs {total} file descriptors, but the process limit is {available}: {suggestion} raise \
         the limit (ulimit -Hn, or LimitNOFILE= in a systemd unit). Breakdown: {clients} for clients, {unidentified} \
         for pending handshakes, {peers} for peers and rejected connections, {wal} for the WAL, {others} for other \
         uses"
    );
    Err(EngineError::Host { reason })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn rejection_reason(config: &Config, hard_limit: u64) -> Option<String> {
        check(config, Limit { soft: 256.min(hard_limit), hard: hard_limit })
            .err()
            .map(|error| error.to_string())
    }

    #[test]
    fn descriptor_limit_lowers_default_client_count_but_not_explicit_one() {
        let mut config = Config::single("data");
        let limit = |hard_limit| Limit { soft: 256, hard: hard_limit };
        config.node.shards = 32;
        assert_eq!(
            check(&config, limit(524_288)).ok(),
            Some(ConnectionLimits { clients: 1024, unidentified: 512 })
        );
        assert_eq!(
            check(&config, limit(20_000)).ok(),
            Some(ConnectionLimits { clients: 284, unidentified: 512 })
        );
        config.set("limits.client_connections", "1000").unwrap();
        assert!(check(&config, limit(20_000)).is_err());
    }

    #[test]
    fn rejection_suggests_configuration_that_fits() {
        let mut config = Config::single("data");
        assert_eq!(rejection_reason(&config, 4096), None);
        let reason = rejection_reason(&config, 1024).expect("1024 clients do not fit 1024 descriptors");
        let number = |key: &str| -> usize {
            let text_after_key = reason.split(key).nth(1).unwrap_or_else(|| panic!("{key} in {reason}"));
            text_after_key.chars().take_while(char::is_ascii_digit).collect::<String>().parse().unwrap()
        };
        config.set("limits.client_connections", &number("client_connections = ").to_string()).unwrap();
        assert!(config.limits.client_connections > 100);
        let fitted = check(&config, Limit { soft: 256, hard: 1024 }).expect("the suggested value fits");
        config.limits.unidentified_connections = fitted.unidentified;
        assert_eq!(fitted.clients, config.limits.client_connections);
        assert!(descriptors_max(&config) <= 1024, "{fitted:?}");
        assert!(rejection_reason(&config, 256).is_some_and(|reason| reason.contains("is not enough")));
    }
}
