//! Handling of SIGINT, SIGTERM and SIGHUP: an interrupted command removes its temporary files.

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

/// Held by the thread that ends the process, until the process has ended.
static ENDING: Mutex<()> = Mutex::new(());

/// Lets one thread report the result of the command and end the process. Any other thread waits here for the
/// end: an interruption makes the work of the command fail, and that failure is not the result.
pub(crate) fn begin_end() -> MutexGuard<'static, ()> {
    ENDING.lock().unwrap_or_else(PoisonError::into_inner)
}

/// On an interruption, calls `leave` and exits with the code that it returns.
pub(crate) fn on_interruption(leave: impl Fn() -> Exit + Send + 'static) -> Result<(), Failure> {
    tidelog_io::signals::on_termination(move |_| {
        let _ending = begin_end();
        let exit = leave();
        logging::flush();
        std::process::exit(exit.number().into());
    })
    .map_err(Failure::failed)
}

/// When the reader of stdout is gone, calls `leave` and exits with the code that it returns. Without this, a command
/// that seldom prints would notice only at its next line.
pub(crate) fn on_reader_gone(leave: impl FnOnce() -> Exit + Send + 'static) -> Result<(), Failure> {
    let watch = move || {
        let stdout = std::io::stdout();
        // No events are requested, so the poll reports only that the other end of the pipe was closed.
        let mut ends = [PollFd::new(stdout.as_fd(), PollFlags::empty())];
        while matches!(poll(&mut ends, PollTimeout::NONE), Ok(_) | Err(Errno::EINTR)) {
            if ends[0].revents().is_some_and(|came| came.intersects(PollFlags::POLLERR | PollFlags::POLLHUP))
            {
                let _ending = begin_end();
                let exit = leave();
                logging::flush();
                std::process::exit(exit.number().into());
            }
        }
    };
    std::thread::Builder::new().name("reader".into()).spawn(watch).map(drop).map_err(Failure::failed)
}

/// The number of retries of a removal, and the pause before each. A killed thread or process may still finish an
/// operation on a file.
const STEPS: u32 = 50;
const STEP: Duration = Duration::from_millis(20);

/// Removes a file, or a directory with all its content. Succeeds if the path does not exist.
pub(crate) fn remove(path: &Path) -> Result<(), Error> {
    let once = || {
        let removed = if path.is_dir() { std::fs::remove_dir_all(path) } else { std::fs::remove_file(path) };
        removed.or_else(|error| if error.kind() == ErrorKind::NotFound { Ok(()) } else { Err(error) })
    };
    let mut removed = once();
    for _ in 0..STEPS {
        if removed.is_ok() {
            break;
        }
        std::thread::park_timeout(STEP);
        removed = once();
    }
    removed
}

/// The actions of an interruption.
struct Actions {
    by_age: BTreeMap<u64, Box<dyn FnOnce() + Send>>,
    /// The number of actions so far. The first one installs the signal handler.
    count: u64,
}

static ACTIONS: Mutex<Actions> = Mutex::new(Actions { by_age: BTreeMap::new(), count: 0 });
/// The name under which the program only removes its files.
const SWEEP: &str = "tidelog-sweep";
/// The directories that the actions have named for [`sweep`].
static LITTERED: Mutex<Vec<PathBuf>> = Mutex::new(Vec::new());

fn actions() -> MutexGuard<'static, Actions> {
    ACTIONS.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Keeps an action of [`undo`] registered.
#[must_use = "dropping it withdraws the action"]
pub(crate) struct Undo(u64);

impl Drop for Undo {
    fn drop(&mut self) {
        actions().by_age.remove(&self.0);
    }
}

/// On an interruption while the guard lives, calls `action` and exits with code 1. The newest action runs first.
pub(crate) fn undo(action: impl FnOnce() + Send + 'static) -> Result<Undo, Failure> {
    let mut registered = actions();
    if registered.count == 0 {
        on_interruption(|| {
            // On a terminal, the cursor may be behind a progress bar.
            let start = if std::io::stderr().is_terminal() { "\n" } else { "" };
            logging::say(&format!("{start}error: interrupted before the end"));
            let mut registered = actions();
            std::mem::take(&mut registered.by_age).into_values().rev().for_each(|action| action());
            // The lock is never released, so the command cannot begin anything that needs undoing.
            std::mem::forget(registered);
            let dirs = LITTERED.lock().unwrap_or_else(PoisonError::into_inner);
            if dirs.is_empty() { Exit::Failed } else { end_with_sweep(&dirs) }
        })?;
    }
    registered.count += 1;
    let age = registered.count;
    registered.by_age.insert(age, Box::new(action));
    Ok(Undo(age))
}

/// On an interruption, removes the files in `dir` that are named after this process, and exits with code 1.
pub(crate) fn clean_up_on_interrupt(dir: PathBuf) -> Result<(), Failure> {
    clean_up_guard(dir).map(std::mem::forget)
}

/// As [`clean_up_on_interrupt`], while the guard lives.
pub(crate) fn clean_up_guard(dir: PathBuf) -> Result<Undo, Failure> {
    undo(move || LITTERED.lock().unwrap_or_else(PoisonError::into_inner).push(dir))
}

/// Replaces this process by a new start of the program, with the same id. That ends the threads of a measurement, which would otherwise create files
/// again after their removal.
fn end_with_sweep(dirs: &[PathBuf]) -> Exit {
    logging::flush();
    let error = std::process::Command::new("/proc/self/exe").arg0(SWEEP).args(dirs).exec();
    tracing::debug!(%error, "the files are removed while the measurement runs");
    sweep(dirs)
}

/// Does the work of a process that [`end_with_sweep`] has started, if this is one.
pub(crate) fn sweep_if_asked() -> Option<Exit> {
    let mut arguments = std::env::args_os();
    arguments.next().filter(|name| name == SWEEP)?;
    let _logging = logging::Logging::begin(tracing::Level::WARN);
    Some(sweep(&Vec::from_iter(arguments.map(PathBuf::from))))
}

/// Removes the files in `dirs` that are named after this process.
fn sweep(dirs: &[PathBuf]) -> Exit {
    let names = dirs.iter().flat_map(std::fs::read_dir).flatten().flatten();
    for path in names.filter(|entry| is_own(&entry.file_name().to_string_lossy())).map(|e| e.path()) {
        if let Err(error) = remove(&path) {
            logging::say(&format!("  next: remove {}: {error}", path.display()));
        }
    }
    Exit::Failed
}

/// Whether a file belongs to this process: a measurement names its files after its process.
fn is_own(name: &str) -> bool {
    let process = std::process::id();
    let of_bench = name.strip_prefix("bench-").is_some_and(|rest| {
        rest == format!("{process}.data")
            || rest.starts_with(&format!("{process}-")) && rest.ends_with(".scratch")
    });
    of_bench || tidelog_io::is_left_by_probe(name) && name.contains(&format!("-{process}-"))
}
