//! Intercepts the system calls with which a thread modifies files, so that a test can simulate power loss for code that
//! does not use [`Io`](crate::Io).
//!
//! The thread gets a seccomp filter that suspends it before each such call (`seccomp_unotify(2)`, Linux 5.5). This
//! needs no privileges. Threads that it spawns inherit the filter.

use crate::sys::{self, check};
use core::time::Duration;
use std::io;
use std::os::fd::{AsFd, AsRawFd, FromRawFd, OwnedFd, RawFd};

/// A system call that is about to be made.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum FileCall {
    /// The call writes to a file other than the standard streams, or changes a file's length or name.
    Change,
    /// The call fsyncs the file with this descriptor. With `None`, it may sync any file.
    Sync(Option<RawFd>),
}

const WRITES: [libc::c_long; 7] = [
    libc::SYS_write,
    libc::SYS_writev,
    libc::SYS_pwrite64,
    libc::SYS_pwritev,
    libc::SYS_pwritev2,
    libc::SYS_ftruncate,
    libc::SYS_fallocate,
];
const NAME_CHANGES: &[libc::c_long] = &[
    libc::SYS_renameat2,
    libc::SYS_unlinkat,
    libc::SYS_linkat,
    libc::SYS_renameat,
    #[cfg(target_arch = "x86_64")]
    libc::SYS_rename,
    #[cfg(target_arch = "x86_64")]
    libc::SYS_unlink,
];
const SYNCS: [libc::c_long; 2] = [libc::SYS_fsync, libc::SYS_fdatasync];
/// The syncs that are not limited to the file of one descriptor.
const UNTARGETED_SYNCS: [libc::c_long; 3] = [libc::SYS_msync, libc::SYS_syncfs, libc::SYS_sync];

/// Runs `work` on its own thread, and calls `on_call` on this thread before each of its [`FileCall`]s. Syncs are
/// reported but not executed. If `work` leaves a thread running, that thread's file calls fail afterwards.
///
/// # Errors
/// If the kernel rejects the filter, in which case `work` is not called.
pub fn watch_file_calls<T: Send>(
    work: impl FnOnce() -> T + Send,
    mut on_call: impl FnMut(FileCall),
) -> io::Result<T> {
    let (listener_tx, listener_rx) = std::sync::mpsc::channel();
    std::thread::scope(|scope| {
        let thread = scope.spawn(move || {
            let filter = install_filter();
            let is_installed = filter.is_ok();
            drop(listener_tx.send(filter));
            is_installed.then(work)
        });
        let listener = listener_rx.recv().map_err(io::Error::other)??;
        while !thread.is_finished() {
            if sys::is_readable(listener.as_fd(), Duration::from_millis(10)) {
                handle_notification(&listener, &mut on_call);
            }
        }
        let outcome = thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic));
        Ok(outcome.expect("the filter was installed"))
    })
}

/// Installs the filter, and returns the descriptor that gets its notifications.
fn install_filter() -> io::Result<OwnedFd> {
    // A classic BPF instruction. If a comparison is true, it skips the next `skip_if_true` instructions.
    let instruction = |code: u32, skip_if_true: usize, k: u32| libc::sock_filter {
        code: code as u16,
        jt: skip_if_true as u8,
        jf: 0,
        k,
    };
    let calls = [&WRITES[..], NAME_CHANGES, &SYNCS, &UNTARGETED_SYNCS].concat();
    // Load the system call number, which is the first field of the filter's input.
    let mut instructions = vec![instruction(libc::BPF_LD | libc::BPF_W | libc::BPF_ABS, 0, 0)];
    // A match skips the remaining comparisons and the `ALLOW`, and so reaches the `USER_NOTIF`.
    for (i, call) in calls.iter().enumerate() {
        instructions.push(instruction(
            libc::BPF_JMP | libc::BPF_JEQ | libc::BPF_K,
            calls.len() - i,
            *call as u32,
        ));
    }
    instructions.extend(
        [libc::SECCOMP_RET_ALLOW, libc::SECCOMP_RET_USER_NOTIF]
            .map(|action| instruction(libc::BPF_RET, 0, action)),
    );
    let program = libc::sock_fprog { len: instructions.len() as u16, filter: instructions.as_mut_ptr() };
    // SAFETY: no memory is passed to `prctl`. `program` and its instructions are valid during the call, and the kernel
    // copies them.
    let listener = unsafe {
        check(libc::prctl(libc::PR_SET_NO_NEW_PRIVS, 1, 0, 0, 0)).and_then(|_| {
            let flags = libc::SECCOMP_FILTER_FLAG_NEW_LISTENER;
            check(libc::syscall(libc::SYS_seccomp, libc::SECCOMP_SET_MODE_FILTER, flags, &raw const program)
                as RawFd)
        })
    };
    // SAFETY: the kernel has just opened this descriptor, and nothing else owns it.
    listener.map(|fd| unsafe { OwnedFd::from_raw_fd(fd) }).map_err(io::Error::from_raw_os_error)
}

/// Handles one seccomp notification, and lets the suspended thread continue.
fn handle_notification(listener: &OwnedFd, on_call: &mut impl FnMut(FileCall)) {
    // SAFETY: the structure consists of integers, and the kernel requires it to be zeroed.
    let mut notification: libc::seccomp_notif = unsafe { core::mem::zeroed() };
    // SAFETY: `notification` is valid for writing during the call. The call fails if a signal has interrupted the thread.
    if unsafe { libc::ioctl(listener.as_raw_fd(), libc::SECCOMP_IOCTL_NOTIF_RECV, &raw mut notification) }
        != 0
    {
        return;
    }
    let number = libc::c_long::from(notification.data.nr);
    let fd = notification.data.args[0] as RawFd;
    let is_sync = SYNCS.contains(&number) || UNTARGETED_SYNCS.contains(&number);
    if is_sync {
        on_call(FileCall::Sync(SYNCS.contains(&number).then_some(fd)));
    } else if NAME_CHANGES.contains(&number) || fd > libc::STDERR_FILENO {
        on_call(FileCall::Change);
    }
    // Without `CONTINUE`, the kernel skips the call and returns `val`, so a sync appears to succeed.
    let flags = if is_sync { 0 } else { libc::SECCOMP_USER_NOTIF_FLAG_CONTINUE as u32 };
    let mut response = libc::seccomp_notif_resp { id: notification.id, val: 0, error: 0, flags };
    // SAFETY: `response` is valid during the call. If the thread was interrupted meanwhile, it repeats its call.
    unsafe { libc::ioctl(listener.as_raw_fd(), libc::SECCOMP_IOCTL_NOTIF_SEND, &raw mut response) };
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::io::Write;

    #[test]
    fn file_calls_are_reported_before_they_run() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("file");
        let mut calls = Vec::new();
        let work = || {
            let mut file = std::fs::File::create(&path).unwrap();
            file.write_all(b"abc")
                .and_then(|()| file.sync_data())
                .and_then(|()| std::fs::remove_file(&path))
                .unwrap();
            file.as_raw_fd()
        };
        // Record each call with the length that the file has just before it.
        let fd = watch_file_calls(work, |call| calls.push((call, path.metadata().unwrap().len()))).unwrap();
        assert_eq!(calls, [(FileCall::Change, 0), (FileCall::Sync(Some(fd)), 3), (FileCall::Change, 3)]);
    }
}
