//! Signals: handling termination requests for this process, and sending signals to other processes.

use crate::IoError;
use crate::sys::{self, Errno, check, misuse, retry_on_eintr};
use std::io::{PipeWriter, Write};
use std::os::fd::{AsRawFd, FromRawFd, OwnedFd, RawFd};
use std::os::unix::process::CommandExt;
use std::process::Command;
use std::sync::atomic::{AtomicI32, Ordering};

/// The eventfd to which the handler writes, or -1 if there is none.
static SIGNAL_EVENTFD: AtomicI32 = AtomicI32::new(-1);

extern "C" fn handle_signal(_signal: libc::c_int) {
    let fd = SIGNAL_EVENTFD.load(Ordering::Relaxed);
    let increment = 1u64.to_ne_bytes();
    // SAFETY: write(2) is async-signal-safe, and `increment` is valid for reading its 8 bytes. errno is restored
    // afterwards.
    unsafe {
        let errno = libc::__errno_location();
        let saved_errno = *errno;
        libc::write(fd, increment.as_ptr().cast(), increment.len());
        *errno = saved_errno;
    }
}

fn signal_error(errno: Errno, subject: &'static str) -> IoError {
    misuse("signal", subject, std::io::Error::from_raw_os_error(errno).to_string())
}

/// Calls `callback` on a dedicated thread whenever the process receives SIGTERM, SIGINT or SIGHUP, passing the number
/// of such signals so far. These signals then have no other effect. Call this once per process. If SIGHUP is already
/// ignored it stays ignored, so that a process started with `nohup` outlives its terminal.
///
/// # Errors
/// If it has been called before, or no file descriptor is available.
pub fn on_termination(callback: impl Fn(u64) + Send + 'static) -> Result<(), IoError> {
    // SAFETY: no memory is passed.
    let fd = check(unsafe { libc::eventfd(0, libc::EFD_CLOEXEC) }).map_err(|e| signal_error(e, "eventfd"))?;
    // SAFETY: the descriptor is new and has no other owner.
    let fd = unsafe { OwnedFd::from_raw_fd(fd) };
    SIGNAL_EVENTFD
        .compare_exchange(-1, fd.as_raw_fd(), Ordering::AcqRel, Ordering::Acquire)
        .map_err(|_| misuse("signal", "termination", "a signal handler is already installed"))?;
    // Leak the descriptor, because the signal handler uses it for the rest of the process's lifetime.
    let fd = std::mem::ManuallyDrop::new(fd).as_raw_fd();
    std::thread::Builder::new()
        .name("signals".into())
        .spawn(move || {
            let mut count = 0;
            loop {
                count += wait_for_signals(fd);
                callback(count);
            }
        })
        .map_err(|error| signal_error(error.raw_os_error().unwrap_or(libc::EAGAIN), "thread"))?;
    for signal in [libc::SIGTERM, libc::SIGINT, libc::SIGHUP] {
        // SAFETY: an all-zero sigaction is a valid value.
        let mut action: libc::sigaction = unsafe { std::mem::zeroed() };
        // SAFETY: nothing is changed; `action` is valid for writing during the call.
        check(unsafe { libc::sigaction(signal, std::ptr::null(), &mut action) })
            .map_err(|errno| signal_error(errno, "handler"))?;
        if signal == libc::SIGHUP && action.sa_sigaction == libc::SIG_IGN {
            continue;
        }
        // SAFETY: as above.
        action = unsafe { std::mem::zeroed() };
        action.sa_sigaction = handle_signal as extern "C" fn(libc::c_int) as usize;
        action.sa_flags = libc::SA_RESTART;
        // SAFETY: the handler is async-signal-safe; `action` is valid for reading during the call.
        check(unsafe { libc::sigaction(signal, &action, std::ptr::null_mut()) })
            .map_err(|errno| signal_error(errno, "handler"))?;
    }
    Ok(())
}

/// Blocks until at least one signal has arrived, and returns how many did.
fn wait_for_signals(fd: RawFd) -> u64 {
    let mut count = [0u8; 8];
    let read_result = retry_on_eintr(|| {
        // SAFETY: `count` is valid for writing its 8 bytes during the call.
        sys::check_size(unsafe { libc::read(fd, count.as_mut_ptr().cast(), count.len()) })
    });
    assert_eq!(read_result, Ok(8), "the descriptor is an eventfd and is never closed");
    u64::from_ne_bytes(count)
}

/// A signal to send to another process.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Signal {
    /// Requests a clean stop (SIGTERM).
    Terminate,
    /// Reports that the terminal was closed (SIGHUP).
    HangUp,
    /// Kills the process at once (SIGKILL).
    Kill,
    /// Suspends the process (SIGSTOP).
    Pause,
    /// Resumes the process (SIGCONT).
    Resume,
}

/// Sends a signal to the process `pid`.
///
/// # Errors
/// If the process does not exist, or this process may not signal it.
pub fn send(pid: u32, signal: Signal) -> Result<(), IoError> {
    let number = match signal {
        Signal::Terminate => libc::SIGTERM,
        Signal::HangUp => libc::SIGHUP,
        Signal::Kill => libc::SIGKILL,
        Signal::Pause => libc::SIGSTOP,
        Signal::Resume => libc::SIGCONT,
    };
    // `kill` would interpret 0 and negative numbers as process groups.
    let pid = libc::pid_t::try_from(pid).ok().filter(|pid| *pid > 0);
    let pid = pid.ok_or_else(|| misuse("signal", "process", "invalid process id"))?;
    // SAFETY: no memory is passed.
    check(unsafe { libc::kill(pid, number) }).map(drop).map_err(|errno| signal_error(errno, "process"))
}

/// Makes the child spawned by `command` write its pid to `pipe` as a little-endian `u64` before it calls exec. The
/// process that reads the pipe can then signal the child, even if the child's parent dies first. If the write fails,
/// the child does not exec.
pub fn report_pid_before_exec(command: &mut Command, mut pipe: PipeWriter) {
    let write_id = move || pipe.write_all(&u64::from(std::process::id()).to_le_bytes());
    // SAFETY: the closure calls only getpid(2) and write(2), which are async-signal-safe, and allocates nothing.
    unsafe { command.pre_exec(write_id) };
}
