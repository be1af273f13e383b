//! Termination signals. The test runs in its own process, because signal handlers are process-wide.

use rusty_fork::rusty_fork_test;
use std::sync::mpsc;
use tidelog_io::signals::{Signal, on_termination, send};

rusty_fork_test! {
    #[test]
    fn every_termination_signal_is_reported() {
        send_signals();
    }
}

fn send_signals() {
    let (count_tx, count_rx) = mpsc::channel();
    // The handler receives the number of termination signals so far.
    on_termination(move |count| {
        let _send_result = count_tx.send(count);
    })
    .expect("the first registration succeeds");
    assert!(on_termination(|_| {}).is_err(), "a second registration must fail");
    // Under `nohup`, SIGHUP is ignored and stays ignored, so the test sends SIGTERM in its place. SIGHUP is the lowest
    // bit of the mask of ignored signals.
    let status = std::fs::read_to_string("/proc/self/status").expect("/proc/self/status is readable");
    let ignored_mask = status
        .lines()
        .find_map(|line| line.strip_prefix("SigIgn:"))
        .expect("the status has a SigIgn line")
        .trim();
    let handles_sighup = u64::from_str_radix(ignored_mask, 16).expect("the mask is hexadecimal") & 1 == 0;
    let second_signal = if handles_sighup { Signal::HangUp } else { Signal::Terminate };
    for (count, signal) in (1..).zip([Signal::Terminate, second_signal, Signal::Terminate]) {
        send(std::process::id(), signal).expect("a process may signal itself");
        assert_eq!(count_rx.recv(), Ok(count));
    }
    assert!(send(0, Signal::Kill).is_err(), "pid 0 would signal the whole process group");
    assert!(send(u32::MAX, Signal::Kill).is_err(), "pid -1 would signal every process");
}

/// The child's pid must be written to the pipe before exec. The pipe is also the standard input of the child (`cat`),
/// and neither the parent nor `cat` writes to it, so the output of `cat` is exactly what was written before exec.
#[test]
fn child_reports_pid_before_exec() {
    let (pipe_reader, pipe_writer) = std::io::pipe().unwrap();
    let mut command = std::process::Command::new("cat");
    tidelog_io::signals::report_pid_before_exec(&mut command, pipe_writer);
    let child = command.stdin(pipe_reader).stdout(std::process::Stdio::piped()).spawn().unwrap();
    // Close the parent's write end, which `command` owns, so that `cat` reaches the end of its input.
    drop(command);
    assert_eq!(u64::from(child.id()).to_le_bytes(), *child.wait_with_output().unwrap().stdout);
}
