//! Checks the file descriptors that a node needs for clients, WALs and peers against the limit of the process.
//!
//! A WAL that cannot open its next file stops the node. A configuration with more connections than fit beside the WAL
//! is therefore refused before anything is opened. The check leaves room for the process's other descriptors, which it
//! does not know.

use crate::options::Limits;
use tidelog::EngineError;
use tidelog::config::{Config, KafkaSection, Origin};
use tidelog::internal::Options;
use tidelog_io::Limit;

/// Descriptors for ring, listener, lock, snapshots and standard streams, and for the embedding program.
const OTHERS: u64 = 96;
/// The most segments that a WAL keeps open, not counting spare ones.
const SEGMENTS_MAX: u64 = 512;
/// The connections of a shard to its peers: two for each node of the largest cluster.
const PEERS: u64 = 2 * tidelog_types::limits::NODES_MAX as u64;
/// The fewest clients for each shard to which the default is lowered.
const CLIENTS_MIN: u64 = 128;

/// The descriptors that all shards of a node may need.
#[derive(Clone, Copy)]
struct DescriptorNeed {
    shards: u64,
    clients: u64,
    unspoken: u64,
    /// For peers and refusals.
    peers: u64,
    log: u64,
    others: u64,
}

impl DescriptorNeed {
    fn of(config: &Config) -> DescriptorNeed {
        let count = Options::from(config).shards_of_new();
        let limits =
            Limits { fresh_connections_max: config.limits.unspoken_connections, ..Limits::default() };
        let (limits, shards) = (limits.of_shard(count), u64::from(count));
        let segments = config.wal.budget.div_ceil(config.wal.segment_size.max(1)).min(SEGMENTS_MAX);
        DescriptorNeed {
            shards,
            clients: config.limits.client_connections as u64 * shards,
            unspoken: limits.fresh_connections_max as u64 * shards,
            peers: (PEERS + limits.refused_connections_max as u64) * shards,
            log: (segments + config.wal.spare_segments as u64) * shards,
            // A thread of the gateway has its own descriptors, and a queue of accepted connections.
            others: OTHERS
                + config.kafka.listen.as_ref().map_or(0, |_| {
                    config.kafka.connections + KafkaSection::HANDSHAKES_MAX + 24 * config.kafka.threads
                }) as u64,
        }
    }

    fn total(&self) -> u64 {
        self.clients + self.unspoken + self.peers + self.log + self.others
    }
}

/// Returns the most descriptors that a node with this configuration keeps open.
pub fn descriptors(config: &Config) -> u64 {
    DescriptorNeed::of(config).total()
}

/// Checks that the configuration fits the process's limit. Returns the number of clients for each shard, which is lower
/// than the default if only that fits.
///
/// # Errors
/// If it does not fit. The error says what to change.
pub(crate) fn check(config: &Config, limit: Limit) -> Result<usize, EngineError> {
    let (need @ DescriptorNeed { shards, clients, unspoken, peers, log, others }, most) =
        (DescriptorNeed::of(config), limit.now.max(limit.most));
    let total = need.total();
    let fitting = most.saturating_sub(total - clients) / shards;
    if total <= most {
        return Ok(config.limits.client_connections);
    } else if fitting >= CLIENTS_MIN && *config.origin("limits.client_connections") == Origin::Default {
        return Ok(fitting as usize); // below the default
    }
    let left = most.saturating_sub(total - clients - unspoken);
    let fitting = match left / shards {
        // Clients get three quarters, as with the defaults.
        64.. => format!(
            "set [limits] client_connections = {} and unspoken_connections = {}, or",
            (left - left / 4) / shards,
            left / 4
        ),
        _ => "no number of clients fits beside the WAL:".to_owned(),
    };
    let why = format!(
        "this configuration needs {total} file descriptors, and this process may have {most}: {fitting} raise the limit (ulimit -Hn, or LimitNOFILE= in a systemd unit). The need: {clients} for clients, {unspoken} for connections that have not identified themselves, {peers} for refusals and peers, {log} for the WAL, {others} for others"
    );
    Err(EngineError::Host { why })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn refused(config: &Config, most: u64) -> Option<String> {
        check(config, Limit { now: 256.min(most), most }).err().map(|error| error.to_string())
    }

    #[test]
    fn the_default_number_of_clients_gives_way_to_the_limit_and_a_set_one_does_not() {
        let (mut config, limit) = (Config::single("data"), |most| Limit { now: 256, most });
        config.node.shards = 32;
        assert_eq!(check(&config, limit(524_288)).ok(), Some(1024));
        assert_eq!(check(&config, limit(20_000)).ok(), Some(284));
        config.set("limits.client_connections", "1000").unwrap();
        assert!(check(&config, limit(20_000)).is_err());
    }

    #[test]
    fn a_configuration_that_does_not_fit_is_refused_with_one_that_does() {
        let mut config = Config::single("data");
        (config.limits.client_connections, config.limits.unspoken_connections) = (1024, 512);
        assert_eq!(refused(&config, 4096), None);
        let why = refused(&config, 1024).expect("1024 clients do not fit 1024 descriptors");
        let number = |key: &str| -> usize {
            let rest = why.split(key).nth(1).unwrap_or_else(|| panic!("{key} in {why}"));
            rest.chars().take_while(char::is_ascii_digit).collect::<String>().parse().unwrap()
        };
        config.limits.client_connections = number("client_connections = ");
        config.limits.unspoken_connections = number("unspoken_connections = ");
        assert!(config.limits.client_connections > 100);
        assert_eq!(refused(&config, 1024), None, "what it says fits");
        assert!(refused(&config, 256).is_some_and(|why| why.contains("no number of clients")));
    }
}
