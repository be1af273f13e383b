//! Checks the file descriptors that a node needs for clients, WALs and peers against the limit of the process.
//!
//! A WAL that cannot open its next file stops the node. A configuration with more connections than fit beside the WAL
//! is therefore refused before anything is opened. The check leaves room for the process's other descriptors, which it
//! does not know.

use tidelog::EngineError;
use tidelog::config::Config;
use tidelog::internal::Options;
use tidelog::internal::transport::connections_max;
use tidelog_io::Limit;

/// Descriptors for ring, listener, lock, snapshots and standard streams, and for the embedding program.
const OTHERS: u64 = 96;
/// The most segments that a WAL keeps open, not counting spare ones.
const SEGMENTS_MAX: u64 = 512;

/// Returns the most descriptors that one WAL keeps open with this configuration.
fn log(config: &Config) -> u64 {
    let segments = config.wal.budget.div_ceil(config.wal.segment_size.max(1)).min(SEGMENTS_MAX);
    segments + config.wal.spare_segments as u64
}

/// Checks that the configuration fits the process's limit.
///
/// # Errors
/// If it does not. The error says what to change.
pub(crate) fn check(config: &Config, limit: Limit) -> Result<(), EngineError> {
    let limits = &config.limits;
    let (clients, unspoken) = (limits.client_connections as u64, limits.unspoken_connections as u64);
    // The shards share the clients equally, and each has its own WAL and its own peers.
    let shards = u64::from(Options::from(config).shards_of_new());
    let peers = (connections_max(config) as u64 - clients - unspoken) * shards;
    let (connections, log) = (clients + unspoken + peers, log(config) * shards);
    let (need, most) = (connections + log + OTHERS, limit.now.max(limit.most));
    if need <= most {
        return Ok(());
    }
    let left = most.saturating_sub(need - clients - unspoken);
    let fitting = match left {
        // Clients get three quarters, as with the defaults.
        64.. => format!(
            "set [limits] client_connections = {} and unspoken_connections = {}, or",
            left - left / 4,
            left / 4
        ),
        _ => "no number of clients fits beside the WAL:".to_owned(),
    };
    let why = format!(
        "this configuration needs {need} file descriptors, and this process may have {most}: {fitting} raise the limit (ulimit -Hn, or LimitNOFILE= in a systemd unit). The need: {clients} for clients, {unspoken} for connections that have not identified themselves, {} for refusals and peers, {log} for the WAL, {OTHERS} for others",
        connections - clients - unspoken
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
