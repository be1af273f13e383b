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
    on_termination(move |count| {
        let _send_result = count_tx.send(count);
    })
    .expect("the first registration succeeds");
    assert!(on_termination(|_| {}).is_err(), "a second registration must fail");
    // Under `nohup`, SIGHUP is ignored and stays ignored.
    let status = std::fs::read_to_string("/proc/self/status").expect("Linux");
    let ignored = status.lines().find_map(|line| line.strip_prefix("SigIgn:")).expect("a mask").trim();
    let handles_sighup = u64::from_str_radix(ignored, 16).expect("a number") & 1 == 0;
    let second = if handles_sighup { Signal::HangUp } else { Signal::Terminate };
    for (count, signal) in (1..).zip([Signal::Terminate, second, Signal::Terminate]) {
        send(std::process::id(), signal).expect("our own process");
        assert_eq!(count_rx.recv(), Ok(count));
    }
    assert!(send(0, Signal::Kill).is_err(), "pid 0 would signal the whole process group");
    assert!(send(u32::MAX, Signal::Kill).is_err(), "pid -1 would signal every process");
}

/// The child (`cat`) reads the pipe itself and the parent writes nothing, so the output must have been written before
/// exec.
#[test]
fn child_reports_pid_before_exec() {
    let (input, pipe) = std::io::pipe().unwrap();
    let mut command = std::process::Command::new("cat");
    tidelog_io::signals::report_pid_before_exec(&mut command, pipe);
    let child = command.stdin(input).stdout(std::process::Stdio::piped()).spawn().unwrap();
    drop(command);
    assert_eq!(u64::from(child.id()).to_le_bytes(), *child.wait_with_output().unwrap().stdout);
}
