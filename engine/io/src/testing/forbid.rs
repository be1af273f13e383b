//! A seccomp filter that makes a system call fail, for testing the resulting errors.

use crate::sys::check;

/// The system call that creates an io_uring.
pub const IO_URING_SETUP: libc::c_long = libc::SYS_io_uring_setup;

/// Makes a system call fail with `errno` on this thread and in the processes that it starts, like the seccomp filter of
/// a container runtime. This cannot be undone, so use a short-lived thread.
///
/// # Panics
/// If the kernel rejects the filter.
pub fn forbid(call: libc::c_long, errno: i32) {
    // A classic BPF instruction. A comparison skips `skip_if_true` or `skip_if_false` further instructions.
    let statement = |code: u32, (skip_if_true, skip_if_false): (u8, u8), k: u32| libc::sock_filter {
        code: code as u16,
        jt: skip_if_true,
        jf: skip_if_false,
        k,
    };
    // Load the system call number. If it equals `call`, fail with `errno`; otherwise allow the call.
    let mut filter = [
        statement(libc::BPF_LD | libc::BPF_W | libc::BPF_ABS, (0, 0), 0),
        statement(libc::BPF_JMP | libc::BPF_JEQ | libc::BPF_K, (0, 1), call as u32),
        statement(libc::BPF_RET | libc::BPF_K, (0, 0), libc::SECCOMP_RET_ERRNO | errno as u32),
        statement(libc::BPF_RET | libc::BPF_K, (0, 0), libc::SECCOMP_RET_ALLOW),
    ];
    let program = libc::sock_fprog { len: filter.len() as u16, filter: filter.as_mut_ptr() };
    // SAFETY: no memory is passed.
    let no_new_privs = check(unsafe { libc::prctl(libc::PR_SET_NO_NEW_PRIVS, 1, 0, 0, 0) });
    // SAFETY: the program and its statements live in this stack frame, which outlives the call. The kernel copies them.
    let installed = check(unsafe { libc::prctl(libc::PR_SET_SECCOMP, libc::SECCOMP_MODE_FILTER, &program) });
    assert!(
        no_new_privs.is_ok() && installed.is_ok(),
        "the kernel rejected the seccomp filter: {no_new_privs:?}, {installed:?}"
    );
}
