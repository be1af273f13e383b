//! Handling of SIGINT, SIGTERM and SIGHUP: an interrupted command removes its temporary files.
//!
//! Sweeping a directory removes the temporary files in it whose names contain this process's id.

use crate::failure::{Exit, Failure};
use crate::logging;
use nix::errno::Errno;
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use std::collections::BTreeMap;
use std::io::{Error, ErrorKind, IsTerminal};
use std::os::fd::AsFd;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

/// Held by the thread that exits the process, and never released before the exit.
static EXIT_LOCK: Mutex<()> = Mutex::new(());

/// Lets exactly one thread report the command's result and exit the process. Any other thread blocks here until the
/// process exits, because a signal makes the command's work fail, and that failure must not be reported as the result.
pub(crate) fn lock_exit() -> MutexGuard<'static, ()> {
    EXIT_LOCK.lock().unwrap_or_else(PoisonError::into_inner)
}

/// On a termination signal, calls `cleanup` and exits with the code that it returns.
pub(crate) fn on_interrupt(cleanup: impl Fn() -> Exit + Send + 'static) -> Result<(), Failure> {
    tidelog_io::signals::on_termination(move |_| {
        let _exit_guard = lock_exit();
        let exit = cleanup();
        logging::flush();
        std::process::exit(exit.number().into());
    })
    .map_err(Failure::failed)
}

/// When the reader of stdout closes its end of the pipe, calls `cleanup` and exits with the code that it returns.
/// Otherwise a command that rarely prints would notice only when it writes its next line.
pub(crate) fn on_stdout_closed(cleanup: impl FnOnce() -> Exit + Send + 'static) -> Result<(), Failure> {
    let watch = move || {
        let stdout = std::io::stdout();
        // No events are requested, so the poll reports only that the other end of the pipe was closed.
        let mut poll_fds = [PollFd::new(stdout.as_fd(), PollFlags::empty())];
        while matches!(poll(&mut poll_fds, PollTimeout::NONE), Ok(_) | Err(Errno::EINTR)) {
            if poll_fds[0]
                .revents()
                .is_some_and(|events| events.intersects(PollFlags::POLLERR | PollFlags::POLLHUP))
            {
                let _exit_guard = lock_exit();
                let exit = cleanup();
                logging::flush();
                std::process::exit(exit.number().into());
            }
        }
    };
    std::thread::Builder::new().name("reader".into()).spawn(watch).map(drop).map_err(Failure::failed)
}

/// How many times a failed removal is retried, and the pause before each retry. Retries are needed because a killed
/// thread or process may still complete a file operation.
const REMOVE_RETRIES: u32 = 50;
const REMOVE_RETRY_INTERVAL: Duration = Duration::from_millis(20);

/// Removes a file, or a directory with all its content. Succeeds if the path does not exist.
pub(crate) fn remove(path: &Path) -> Result<(), Error> {
    let try_remove = || {
        let result = if path.is_dir() { std::fs::remove_dir_all(path) } else { std::fs::remove_file(path) };
        result.or_else(|error| if error.kind() == ErrorKind::NotFound { Ok(()) } else { Err(error) })
    };
    let mut result = try_remove();
    for _ in 0..REMOVE_RETRIES {
        if result.is_ok() {
            break;
        }
        std::thread::park_timeout(REMOVE_RETRY_INTERVAL);
        result = try_remove();
    }
    result
}

/// The cleanup actions to run when the process is interrupted.
struct CleanupActions {
    /// The registered actions. Ids increase in order of registration.
    by_id: BTreeMap<u64, Box<dyn FnOnce() + Send>>,
    /// The number of actions registered so far. The first registration installs the signal handler.
    registration_count: u64,
}

static CLEANUP_ACTIONS: Mutex<CleanupActions> =
    Mutex::new(CleanupActions { by_id: BTreeMap::new(), registration_count: 0 });
/// The `argv[0]` with which this executable only removes its temporary files. See `exec_sweep`.
const SWEEP_ARG0: &str = "tidelog-sweep";
/// The directories that the cleanup actions have queued for [`sweep`].
static SWEEP_DIRS: Mutex<Vec<PathBuf>> = Mutex::new(Vec::new());

fn lock_actions() -> MutexGuard<'static, CleanupActions> {
    CLEANUP_ACTIONS.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Keeps an action of [`register_cleanup`] registered until it is dropped.
#[must_use = "dropping the guard unregisters the action"]
pub(crate) struct CleanupGuard(u64);

impl Drop for CleanupGuard {
    fn drop(&mut self) {
        lock_actions().by_id.remove(&self.0);
    }
}

/// Registers `action` until the guard is dropped. On an interrupt, the registered actions run, newest first, and the
/// process exits with code 1.
pub(crate) fn register_cleanup(action: impl FnOnce() + Send + 'static) -> Result<CleanupGuard, Failure> {
    let mut actions = lock_actions();
    if actions.registration_count == 0 {
        on_interrupt(|| {
            // On a terminal, the cursor may be at the end of a progress bar, so start a new line.
            let prefix = if std::io::stderr().is_terminal() { "\n" } else { "" };
            logging::eprint_line(&format!("{prefix}error: interrupted before the end"));
            let mut actions = lock_actions();
            std::mem::take(&mut actions.by_id).into_values().rev().for_each(|action| action());
            // The lock is never released, so that the command cannot start anything else that would need cleanup.
            std::mem::forget(actions);
            let dirs = SWEEP_DIRS.lock().unwrap_or_else(PoisonError::into_inner);
            if dirs.is_empty() { Exit::Failed } else { exec_sweep(&dirs) }
        })?;
    }
    actions.registration_count += 1;
    let id = actions.registration_count;
    actions.by_id.insert(id, Box::new(action));
    Ok(CleanupGuard(id))
}

/// On an interrupt, removes the files in `dir` that are named after this process id, and exits with code 1.
pub(crate) fn sweep_on_interrupt(dir: PathBuf) -> Result<(), Failure> {
    sweep_guard(dir).map(std::mem::forget)
}

/// Like [`sweep_on_interrupt`], but only until the guard is dropped.
pub(crate) fn sweep_guard(dir: PathBuf) -> Result<CleanupGuard, Failure> {
    register_cleanup(move || SWEEP_DIRS.lock().unwrap_or_else(PoisonError::into_inner).push(dir))
}

/// Re-executes this program, keeping the process id, to sweep `dirs`. The `exec` kills the benchmark's threads, which
/// would otherwise create new files after the sweep.
fn exec_sweep(dirs: &[PathBuf]) -> Exit {
    logging::flush();
    let error = std::process::Command::new("/proc/self/exe").arg0(SWEEP_ARG0).args(dirs).exec();
    tracing::debug!(%error, "exec failed; removing temporary files while the benchmark is still running");
    sweep(dirs)
}

/// Runs the sweep if this process was started by [`exec_sweep`], and returns `None` otherwise.
pub(crate) fn sweep_if_requested() -> Option<Exit> {
    let mut arguments = std::env::args_os();
    arguments.next().filter(|name| name == SWEEP_ARG0)?;
    let _logging = logging::Logging::init(tracing::Level::WARN);
    Some(sweep(&Vec::from_iter(arguments.map(PathBuf::from))))
}

/// Removes the files in `dirs` that are named after this process id.
fn sweep(dirs: &[PathBuf]) -> Exit {
    let entries = dirs.iter().flat_map(std::fs::read_dir).flatten().flatten();
    for path in
        entries.filter(|entry| belongs_to_process(&entry.file_name().to_string_lossy())).map(|e| e.path())
    {
        if let Err(error) = remove(&path) {
            logging::eprint_line(&format!(
                "  next: remove {} manually, because the cleanup failed: {error}",
                path.display()
            ));
        }
    }
    Exit::Failed
}

/// Whether a file belongs to this process. Benchmarks and I/O probes put the process id into their file names.
fn belongs_to_process(name: &str) -> bool {
    let pid = std::process::id();
    let is_bench_file = name.strip_prefix("bench-").is_some_and(|suffix| {
        suffix == format!("{pid}.data")
            || suffix.starts_with(&format!("{pid}-")) && suffix.ends_with(".scratch")
    });
    is_bench_file || tidelog_io::is_probe_leftover(name) && name.contains(&format!("-{pid}-"))
}
