//! The checks that run before a node starts. Startup and `tidelog doctor` run the same checks.
//!
//! The checks change nothing on disk. They do not read the WAL, so a node that passes them can still fail during
//! recovery.

use super::{MakeTransport, back_end};
use crate::config::Config;
use crate::model::error::Error;
use crate::model::options::Options;
use crate::node::directory_checks;
use tidelog_io::{BackEnd, Io, IoOptions, IoPlan, open_back_end};
use tidelog_types::ShardId;

/// The results of the checks, which the rest of the startup uses.
pub(super) struct StartChecks {
    pub(super) io: Box<dyn Io>,
    pub(super) shard_count: u32,
}

/// Returns every error that would prevent a node with this configuration from starting now.
pub fn startup_errors(config: &Config, transport: &MakeTransport) -> Vec<Error> {
    let check = || {
        let mut errors = Vec::new();
        let mut collect = |error| {
            errors.push(error);
            Ok(())
        };
        let outcome =
            run(config, &Options::from(config), &back_end::io_plan(config), transport, &mut collect);
        errors.extend(outcome.err());
        errors
    };
    on_unpinned_thread(check).unwrap_or_else(|error| vec![error])
}

/// Calls `checks` on a new thread that may run on all cores of the process, even if the calling thread is pinned.
pub(super) fn on_unpinned_thread<T: Send>(checks: impl FnOnce() -> T + Send) -> Result<T, Error> {
    let run = || {
        tidelog_io::unpin();
        checks()
    };
    std::thread::scope(|scope| match std::thread::Builder::new().spawn_scoped(scope, run) {
        Ok(thread) => Ok(thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))),
        Err(error) => Err(Error::Host { reason: format!("cannot start a thread: {error}") }),
    })
}

/// Runs the checks. `on_failure` is called for each failed check, and aborts the remaining checks by returning an
/// error.
pub(super) fn run(
    config: &Config,
    options: &Options,
    plan: &IoPlan,
    transport: &MakeTransport,
    on_failure: &mut dyn FnMut(Error) -> Result<(), Error>,
) -> Result<StartChecks, Error> {
    let has_address = config.advertised_address().is_some();
    if !has_address {
        let reason = format!(
            "node {} is not listed in [cluster] nodes and has no address: set [node] listen, or start it with \
             `tidelog serve --listen`",
            options.node
        );
        on_failure(Error::Config { reason })?;
    }
    options.check_cores().or_else(&mut *on_failure)?;
    let mut io = plan.open().or_else(|error| {
        on_failure(Error::Host { reason: error.to_string() })?;
        open_back_end(BackEnd::Blocking, &IoOptions::small())
            .map_err(|e| Error::Host { reason: e.to_string() })
    })?;
    // A node that is started twice would also find its address in use, but the directory lock is the more helpful
    // error.
    options.data_dir.check_unlocked()?;
    let shard_count = directory_checks::inspect(&mut *io, options).and_then(|identity| match identity {
        Some(identity) => Ok(identity.shard_count),
        None => directory_checks::check_may_create(options).map(|()| options.shard_count_for_new_dir()),
    });
    let shard_count =
        shard_count.or_else(|error| on_failure(error).map(|()| options.shard_count_for_new_dir()))?;
    config
        .check_shards(shard_count)
        .or_else(|error| on_failure(Error::Config { reason: error.to_string() }))?;
    if has_address {
        let check_listen_address =
            |shard| transport(&options.for_shard(ShardId(shard), shard_count))?.check_address(&mut *io);
        (0..shard_count).try_for_each(check_listen_address).or_else(on_failure)?;
    }
    Ok(StartChecks { io, shard_count })
}
