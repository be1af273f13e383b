//! CPU affinity and priority of threads.

use crate::IoError;
use crate::sys::{Errno, check, misuse};
use std::mem;
use std::sync::OnceLock;

fn refuse(errno: Errno, core: impl ToString) -> IoError {
    misuse("pin", core, std::io::Error::from_raw_os_error(errno).to_string())
}

/// The cores that this thread may run on, in order.
///
/// # Errors
/// If the system call fails.
pub fn cores() -> Result<Vec<usize>, IoError> {
    let set = cores_of(0).map_err(|errno| refuse(errno, "this thread"))?;
    let count = libc::CPU_SETSIZE as usize;
    // SAFETY: every core asked for is below the size of the set.
    Ok((0..count).filter(|core| unsafe { libc::CPU_ISSET(*core, &set) }).collect())
}

/// Pins the calling thread to `core`.
///
/// # Errors
/// If there is no such core, or it is not allowed.
pub fn pin_to_core(core: usize) -> Result<(), IoError> {
    if core >= libc::CPU_SETSIZE as usize {
        return Err(refuse(libc::EINVAL, format_args!("core {core}")));
    }
    // SAFETY: an all-zero set is a valid, empty set.
    let mut set: libc::cpu_set_t = unsafe { mem::zeroed() };
    // SAFETY: the core is below the size of the set.
    unsafe { libc::CPU_SET(core, &mut set) };
    // SAFETY: `set` is valid for reading during the call.
    check(unsafe { libc::sched_setaffinity(0, mem::size_of_val(&set), &set) })
        .map(drop)
        .map_err(|errno| refuse(errno, format_args!("core {core}")))
}

/// The cores of the main thread when the program was loaded.
static FIRST_CORES: OnceLock<libc::cpu_set_t> = OnceLock::new();

/// The loader calls this before `main`, which may pin its thread.
#[used]
#[unsafe(link_section = ".init_array")]
static NOTE_FIRST_CORES: extern "C" fn() = {
    extern "C" fn note() {
        if let Ok(set) = cores_of(0) {
            FIRST_CORES.get_or_init(|| set);
        }
    }
    note
};

/// The affinity of a thread. 0 is the calling one.
fn cores_of(thread: libc::pid_t) -> Result<libc::cpu_set_t, Errno> {
    // SAFETY: an all-zero set is a valid, empty set.
    let mut set: libc::cpu_set_t = unsafe { mem::zeroed() };
    // SAFETY: `set` is valid for writing during the call.
    check(unsafe { libc::sched_getaffinity(thread, mem::size_of_val(&set), &mut set) }).map(|_| set)
}

/// Lets the calling thread run on every core of the process. A thread inherits the affinity of its creator, which may
/// be pinned. The cores of the process are those of its main thread. If that is pinned to one core, they are the ones
/// with which the program began. If the system refuses, nothing changes.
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
    // The id of the process is that of its first thread.
    let done = cores_of(std::process::id().cast_signed()).and_then(|main| {
        // SAFETY: the set is initialised, and only read.
        let is_pinned = unsafe { libc::CPU_COUNT(&main) } == 1;
        let set = FIRST_CORES.get().filter(|_| is_pinned).unwrap_or(&main);
        // SAFETY: `set` is valid for reading during the call.
        check(unsafe { libc::sched_setaffinity(0, mem::size_of_val(set), set) })
    });
    if done.is_err() {
        tracing::debug!("a background thread keeps the cores of the thread that started it");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pinned_thread_has_one_core() {
        std::thread::spawn(|| {
            let all = cores().unwrap();
            let last = *all.last().unwrap();
            pin_to_core(last).unwrap();
            assert_eq!(cores().unwrap(), [last]);
            let started = std::thread::spawn(|| {
                let before = cores().unwrap();
                unpin();
                (before, cores().unwrap())
            });
            assert_eq!(started.join().unwrap(), (vec![last], all.clone()));
            assert!(pin_to_core(1 << 20).is_err());
            assert!(pin_to_core(1023).is_err() || all.contains(&1023));
        })
        .join()
        .unwrap();
    }
}
