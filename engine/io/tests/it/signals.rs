//! Termination signals. The test runs in its own process, because signal handlers are process-wide.

use rusty_fork::rusty_fork_test;
use std::sync::mpsc;
use tidelog_io::signals::{Signal, on_termination, send};

rusty_fork_test! {
    #[test]
    fn every_request_to_stop_is_heard() {
        send_signals();
    }
}

fn send_signals() {
    let (asked, heard) = mpsc::channel();
    on_termination(move |times| {
        let _gone = asked.send(times);
    })
    .expect("the first");
    assert!(on_termination(|_| {}).is_err(), "the second");
    // Under `nohup` a SIGHUP is ignored, and stays so.
    let status = std::fs::read_to_string("/proc/self/status").expect("Linux");
    let ignored = status.lines().find_map(|line| line.strip_prefix("SigIgn:")).expect("a mask").trim();
    let hears_hang_up = u64::from_str_radix(ignored, 16).expect("a number") & 1 == 0;
    let second = if hears_hang_up { Signal::HangUp } else { Signal::Terminate };
    for (times, signal) in (1..).zip([Signal::Terminate, second, Signal::Terminate]) {
        send(std::process::id(), signal).expect("our own process");
        assert_eq!(heard.recv(), Ok(times));
    }
    assert!(send(0, Signal::Kill).is_err(), "0 is a whole group");
    assert!(send(u32::MAX, Signal::Kill).is_err(), "-1 is everybody");
}

/// The program reads the pipe itself, and its parent writes nothing.
#[test]
fn a_process_is_announced_before_its_program_begins() {
    let (input, pipe) = std::io::pipe().unwrap();
    let mut command = std::process::Command::new("cat");
    tidelog_io::signals::announce(&mut command, pipe);
    let child = command.stdin(input).stdout(std::process::Stdio::piped()).spawn().unwrap();
    drop(command);
    assert_eq!(u64::from(child.id()).to_le_bytes(), *child.wait_with_output().unwrap().stdout);
}
