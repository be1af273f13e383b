//! Starts a node with everything that its configuration asks for, or says what this build cannot provide.

use crate::embedded::{MachineFactory, Opening, no_machines};
use crate::hosting::UnstartedShard;
use crate::internal::Options;
use crate::internal::engine::{Prepared, fit_to_host, prepare_without_network};
use crate::seeds::SeedsFile;
use crate::{Config, EngineError};
use std::sync::Arc;

/// Starts a node, alone or as a member of a cluster, with all the ports that `config` names: the one for peers and
/// clients, `admin.listen` and `kafka.listen`. They stay open until the node is closed. `tidelog serve` makes this call.
///
/// The call itself only checks the configuration and locks the data directory. The [`Opening`] completes when the WAL
/// has been recovered. It does not wait for other nodes; [`Engine::wait_serving`](crate::Engine::wait_serving) does.
///
/// The data directory must exist ([`init`]), unless `node.create` is set, as by [`Config::single`], or the node
/// [joins](Config::join) a running cluster. The [tutorial](crate::tutorial) shows each case.
///
/// # Errors
/// The [`Opening`] fails if the data directory or the certificates cannot be used, the WAL cannot be recovered, an
/// address is in use or not allowed by `security.mode`, or a setting needs a [cargo feature](crate#cargo-features) that
/// is not enabled.
///
/// # Examples
/// ```no_run
/// let engine = tidelog::open(tidelog::Config::load("node.toml")?).wait()?; // in async code, use .await
/// println!("listening on {:?}", engine.ready().address);
/// engine.ended().wait()?;
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
pub fn open(config: Config) -> Opening {
    open_with(config, no_machines())
}

/// Starts a node like [`open`], and runs a [`StateMachine`](crate::StateMachine) on each partition for which `machines`
/// returns one. [`machines`](crate::machines) builds that argument from a closure. The [front
/// page](crate#a-replicated-state-machine) has an example.
///
/// # Errors
/// As [`open`].
pub fn open_with(config: Config, machines: MachineFactory) -> Opening {
    Opening::on_threads(prepare(config, machines))
}

/// Prepares a node like [`open_with`], but lets the application run the shards on its own threads or executors. Returns
/// the future of the engine, and the shards in order. [`Shard`](crate::hosting::Shard) has an example. The admin port
/// and the Kafka port still have threads of their own.
///
/// # Errors
/// As [`open`], except that errors during recovery are reported through the [`Opening`]. The application decides where
/// its threads run and how they wait, so `node.cpus`, `io.polled` and an `io.spin` above the default are errors too.
pub fn hosted(
    config: Config,
    machines: MachineFactory,
) -> Result<(Opening, Vec<UnstartedShard>), EngineError> {
    let thread_settings = [
        ("node.cpus", !config.node.cpus.is_empty()),
        ("io.polled", config.io.polled),
        ("io.spin", config.io.spin > Config::single("").io.spin),
    ];
    if let Some((key, _)) = thread_settings.into_iter().find(|(_, is_set)| *is_set) {
        let origin = config.origin(key);
        let reason = format!(
            "{key} ({origin}) cannot apply to shards that run on the application's threads. Reset it to its default, or use tidelog::open_with"
        );
        return Err(EngineError::Config { reason });
    }
    prepare(config, machines)
}

/// Creates the data directory of a node without starting it, as the command `tidelog init` does. Call it once for each
/// node of a new cluster. It is separate from [`open`] so that nodes whose volumes are not mounted cannot bootstrap a
/// second, empty cluster. After [`Config::join`], the directory is that of a node that joins a running cluster.
///
/// # Errors
/// If the directory already belongs to a node, is not empty, or cannot be written.
///
/// # Examples
/// ```
/// # let dir = tempfile::tempdir()?;
/// let config = tidelog::Config::single(dir.path());
/// tidelog::init(&config)?;
/// assert!(tidelog::init(&config).is_err(), "a directory is created once");
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
pub fn init(config: &Config) -> Result<(), EngineError> {
    crate::internal::directory::init(config)?;
    if config.joins { SeedsFile::of(config).write(&config.seeds) } else { Ok(()) }
}

/// The ports that are optional in a build: the name of the cargo feature and of the configuration's section, and
/// whether this build has it.
const OPTIONAL_PORTS: [(&str, bool); 2] =
    [("admin", cfg!(feature = "admin")), ("kafka", cfg!(feature = "kafka"))];

fn check_features(config: &Config, ports: [(&str, bool); 2]) -> Result<(), EngineError> {
    let is_configured = [config.admin.listen.is_some(), config.kafka.listen.is_some()];
    let missing = ports.into_iter().zip(is_configured).find(|((_, is_built), is_set)| *is_set && !is_built);
    let Some(((name, _), _)) = missing else { return Ok(()) };
    let reason = format!(
        "this build cannot serve {name}.listen. Enable the cargo feature `{name}` of the crate tidelog, or remove the key"
    );
    Err(EngineError::Config { reason })
}

fn prepare(mut config: Config, machines: MachineFactory) -> Result<Prepared, EngineError> {
    check_features(&config, OPTIONAL_PORTS)?;
    config.warning_lines().iter().for_each(|warning| tracing::warn!("{warning}"));
    if Options::HAS_TEST_HOOKS
        && let Ok(hooks) = std::env::var("TIDELOG_TEST_HOOKS")
    {
        config.apply_test_hooks(&hooks).map_err(|reason| EngineError::Config { reason })?;
    }
    fit_to_host(&mut config);
    let seeds_file = SeedsFile::of(&config);
    let stored_seeds = seeds_file.read();
    config.seeds.extend(stored_seeds.iter().flatten().cloned());
    // The directory is locked before the other ports are bound, because for a node that is started twice the lock is
    // the more helpful error.
    let (opening, shards) = if config.needs_network() {
        tidelog_net::internal::prepare(config.clone(), machines)?
    } else {
        prepare_without_network(&config, machines)?
    };
    #[cfg(feature = "admin")]
    if let Some(port) = tidelog_admin::Port::bind(&config)? {
        opening.attach(Arc::new(port));
    }
    #[cfg(feature = "kafka")]
    if let Some(port) = tidelog_kafka::Port::bind(&config)? {
        opening.attach(Arc::new(port));
    }
    if stored_seeds.is_some() {
        opening.attach(Arc::new(seeds_file));
    }
    Ok((opening, shards))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn port_that_the_build_lacks_is_an_error() {
        let mut config = Config::single("unused");
        assert!(check_features(&config, [("admin", false), ("kafka", false)]).is_ok());
        config.set("kafka.listen", "127.0.0.1:0").unwrap();
        assert!(check_features(&config, [("admin", false), ("kafka", true)]).is_ok());
        let error = check_features(&config, [("admin", true), ("kafka", false)]).unwrap_err().to_string();
        assert!(error.contains("kafka.listen") && error.contains("feature `kafka`"), "{error}");
    }
}
