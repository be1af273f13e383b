//! The checks before a node starts. A start and `tidelog doctor` run the same list.
//!
//! The checks change nothing on the disk. They do not read the WAL, so recovery can still refuse a node.

use super::{MakeTransport, back_end};
use crate::config::Config;
use crate::model::error::Error;
use crate::model::options::Options;
use crate::node::directory_checks;
use tidelog_io::{BackEnd, Io, IoOptions, IoPlan, open_back_end};
use tidelog_types::ShardId;

/// The results of the checks that a start goes on to use.
pub(super) struct StartChecks {
    pub(super) io: Box<dyn Io>,
    pub(super) shards: u32,
}

/// Returns every reason for which a node with this configuration would not start now.
pub fn refusals(config: &Config, transport: &MakeTransport) -> Vec<Error> {
    let check = || {
        let mut all = Vec::new();
        let mut collect = |error| {
            all.push(error);
            Ok(())
        };
        let ended = run(config, &Options::from(config), &back_end::io_plan(config), transport, &mut collect);
        all.extend(ended.err());
        all
    };
    on_own_thread(check).unwrap_or_else(|error| vec![error])
}

/// Calls `checks` on a thread that has all cores of the process, whichever the calling thread has.
pub(super) fn on_own_thread<T: Send>(checks: impl FnOnce() -> T + Send) -> Result<T, Error> {
    let run = || {
        tidelog_io::unpin();
        checks()
    };
    std::thread::scope(|scope| match std::thread::Builder::new().spawn_scoped(scope, run) {
        Ok(thread) => Ok(thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))),
        Err(error) => Err(Error::Host { why: format!("cannot start a thread: {error}") }),
    })
}

/// Runs the checks. `refuse` gets each refusal, and ends the checks by returning an error.
pub(super) fn run(
    config: &Config,
    options: &Options,
    plan: &IoPlan,
    transport: &MakeTransport,
    refuse: &mut dyn FnMut(Error) -> Result<(), Error>,
) -> Result<StartChecks, Error> {
    let is_reachable = config.advertised().is_some();
    if !is_reachable {
        let why = format!(
            "node {} is not among [cluster] nodes and has no address: set [node] listen, or start it with `tidelog serve --listen`",
            options.node
        );
        refuse(Error::Config { why })?;
    }
    options.check_cores().or_else(&mut *refuse)?;
    // The kernel releases locked memory late, and the shards need it.
    let mut trial = plan.clone();
    trial.options.registered_bytes = 0;
    let mut io = trial.open().or_else(|error| {
        refuse(Error::Host { why: error.to_string() })?;
        open_back_end(BackEnd::Blocking, &IoOptions::small()).map_err(|e| Error::Host { why: e.to_string() })
    })?;
    // A node that is started twice also finds its address taken, so the lock is the refusal to report.
    options.data_dir.check_unlocked()?;
    let shards = directory_checks::inspect(&mut *io, options).and_then(|found| match found {
        Some(identity) => Ok(identity.shard_count),
        None => directory_checks::may_create(options).map(|()| options.shards_of_new()),
    });
    let shards = shards.or_else(|error| refuse(error).map(|()| options.shards_of_new()))?;
    config.check_shards(shards).or_else(|error| refuse(Error::Config { why: error.to_string() }))?;
    if is_reachable {
        let listen = |shard| transport(&options.of_shard(ShardId(shard), shards))?.check_address(&mut *io);
        (0..shards).try_for_each(listen).or_else(refuse)?;
    }
    Ok(StartChecks { io, shards })
}
