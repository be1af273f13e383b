//! CPU affinity and priority of threads.

use crate::IoError;
use crate::sys::{Errno, check, misuse};
use std::mem;

fn refuse(errno: Errno, core: impl ToString) -> IoError {
    misuse("pin", core, std::io::Error::from_raw_os_error(errno).to_string())
}

/// The cores that this thread may run on, in order.
///
/// # Errors
/// If the system call fails.
pub fn cores() -> Result<Vec<usize>, IoError> {
    // SAFETY: an all-zero set is a valid, empty set.
    let mut set: libc::cpu_set_t = unsafe { mem::zeroed() };
    // SAFETY: `set` is valid for writing during the call.
    check(unsafe { libc::sched_getaffinity(0, mem::size_of_val(&set), &mut set) })
        .map_err(|errno| refuse(errno, "this thread"))?;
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

/// Lets the calling thread run on every core that the process's main thread may use. A thread inherits the affinity of
/// its creator, which may be pinned. If the system refuses, nothing changes.
pub fn unpin() {
    // SAFETY: an all-zero set is a valid, empty set.
    let mut set: libc::cpu_set_t = unsafe { mem::zeroed() };
    let bytes = mem::size_of_val(&set);
    // SAFETY: `set` is valid for writing during the first call, and for reading during the second. The id of
    // the process is that of its first thread.
    let done = unsafe {
        check(libc::sched_getaffinity(libc::getpid(), bytes, &mut set))
            .and_then(|_| check(libc::sched_setaffinity(0, bytes, &set)))
    };
    if done.is_err() {
        tracing::debug!("a background thread keeps the cores of the thread that started it");
    }
}

/// Lowers the calling thread's priority and unpins it, for background work. The thread still gets the processor time
/// that others leave. If the system refuses, nothing changes.
pub fn give_way() {
    unpin();
    const NICE: libc::c_int = 10;
    // SAFETY: no memory is passed. On Linux, process 0 is the calling thread.
    let given = unsafe {
        let now = libc::getpriority(libc::PRIO_PROCESS, 0);
        libc::setpriority(libc::PRIO_PROCESS, 0, now.max(NICE))
    };
    if given != 0 {
        tracing::debug!("a background thread keeps the usual priority");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_thread_that_gives_way_does_so_alone() {
        // SAFETY: no memory is passed.
        let nice = || unsafe { libc::getpriority(libc::PRIO_PROCESS, 0) };
        let before = nice();
        let other = std::thread::spawn(move || {
            give_way();
            nice()
        });
        assert_eq!((other.join().unwrap(), nice()), (10.max(before), before));
    }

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
