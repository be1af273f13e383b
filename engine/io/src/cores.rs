//! CPU affinity of threads.

use crate::IoError;
use crate::sys::{Errno, check, misuse};
use std::mem;
use std::sync::OnceLock;

fn affinity_error(errno: Errno, subject: impl ToString) -> IoError {
    misuse("pin", subject, std::io::Error::from_raw_os_error(errno).to_string())
}

/// Returns the cores that this thread may run on, in ascending order.
///
/// # Errors
/// If the system call fails.
pub fn cores() -> Result<Vec<usize>, IoError> {
    let set = affinity_of(0).map_err(|errno| affinity_error(errno, "this thread"))?;
    let set_size = libc::CPU_SETSIZE as usize;
    // SAFETY: every queried core is below the size of the set.
    Ok((0..set_size).filter(|core| unsafe { libc::CPU_ISSET(*core, &set) }).collect())
}

/// Pins the calling thread to `core`.
///
/// # Errors
/// If the core does not exist, or this thread is not allowed to run on it.
pub fn pin_to_core(core: usize) -> Result<(), IoError> {
    if core >= libc::CPU_SETSIZE as usize {
        return Err(affinity_error(libc::EINVAL, format_args!("core {core}")));
    }
    // SAFETY: an all-zero set is a valid, empty set.
    let mut set: libc::cpu_set_t = unsafe { mem::zeroed() };
    // SAFETY: the core is below the size of the set.
    unsafe { libc::CPU_SET(core, &mut set) };
    // SAFETY: `set` is valid for reading during the call.
    check(unsafe { libc::sched_setaffinity(0, mem::size_of_val(&set), &set) })
        .map(drop)
        .map_err(|errno| affinity_error(errno, format_args!("core {core}")))
}

/// The CPU affinity of the main thread when the process started.
static INITIAL_CORES: OnceLock<libc::cpu_set_t> = OnceLock::new();

/// The loader calls this before `main`, because `main` may pin its own thread.
#[used]
#[unsafe(link_section = ".init_array")]
static RECORD_INITIAL_CORES: extern "C" fn() = {
    extern "C" fn record() {
        if let Ok(set) = affinity_of(0) {
            INITIAL_CORES.get_or_init(|| set);
        }
    }
    record
};

/// Returns the CPU affinity of a thread. Thread 0 means the calling thread.
fn affinity_of(thread: libc::pid_t) -> Result<libc::cpu_set_t, Errno> {
    // SAFETY: an all-zero set is a valid, empty set.
    let mut set: libc::cpu_set_t = unsafe { mem::zeroed() };
    // SAFETY: `set` is valid for writing during the call.
    check(unsafe { libc::sched_getaffinity(thread, mem::size_of_val(&set), &mut set) }).map(|_| set)
}

/// Lets the calling thread run on every core of the process. This is needed because a thread inherits the affinity of
/// its creator, which may be pinned. The process's cores are those of its main thread or, if that thread is pinned to
/// one core, those that it had at startup. If the system call fails, the affinity stays unchanged.
///
/// # Examples
/// ```
/// let all = tidelog_io::cores()?;
/// tidelog_io::pin_to_core(all[0])?; // this is the main thread
/// tidelog_io::unpin();
/// assert_eq!(tidelog_io::cores()?, all);
/// # Ok::<(), tidelog_io::IoError>(())
/// ```
pub fn unpin() {
    // The process id is also the id of the main thread.
    let result = affinity_of(std::process::id().cast_signed()).and_then(|main_thread_cores| {
        // SAFETY: the set is initialised, and only read.
        let is_pinned = unsafe { libc::CPU_COUNT(&main_thread_cores) } == 1;
        let set = INITIAL_CORES.get().filter(|_| is_pinned).unwrap_or(&main_thread_cores);
        // SAFETY: `set` is valid for reading during the call.
        check(unsafe { libc::sched_setaffinity(0, mem::size_of_val(set), set) })
    });
    if result.is_err() {
        tracing::debug!("cannot unpin a background thread; it keeps the CPU affinity of its parent");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pin_restricts_affinity_and_unpin_restores_it() {
        std::thread::spawn(|| {
            let all_cores = cores().unwrap();
            let last_core = *all_cores.last().unwrap();
            pin_to_core(last_core).unwrap();
            assert_eq!(cores().unwrap(), [last_core]);
            let child = std::thread::spawn(|| {
                let inherited_cores = cores().unwrap();
                unpin();
                (inherited_cores, cores().unwrap())
            });
            assert_eq!(child.join().unwrap(), (vec![last_core], all_cores.clone()));
            // This core is beyond the size of a CPU set.
            assert!(pin_to_core(1 << 20).is_err());
            // The highest core that a CPU set can name is rejected too, unless this machine has it.
            assert!(pin_to_core(1023).is_err() || all_cores.contains(&1023));
        })
        .join()
        .unwrap();
    }
}
