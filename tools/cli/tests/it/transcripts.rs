//! Compares the help and common usage errors with the transcripts in `tests/transcripts`.
//!
//! A line that begins with `$ tidelog` is a command. Its stdout and stderr follow, and then its exit code unless that
//! is 0. To add a case, add such a line. `cargo xtask pages` rewrites the output in all transcripts.

use crate::command::{TIDELOG_BIN, run};
use snapbox::Data;
use std::path::Path;
use std::process::Command;

fn check_transcript(name: &str) {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/transcripts").join(name);
    let expected = std::fs::read_to_string(&path).expect("the transcript");
    let home = tempfile::tempdir().expect("a temporary directory");
    let mut actual = String::new();
    for line in expected.lines().filter(|line| line.starts_with("$ tidelog")) {
        let words = shlex::split(line).expect("balanced quotes");
        let mut command = Command::new(TIDELOG_BIN);
        // The help shows the values of environment variables, and wraps at the width of the terminal.
        command.args(&words[2..]).env_clear().env("HOME", home.path()).env("COLUMNS", "100");
        let output = run(command.current_dir(home.path()), Vec::new());
        actual += &format!("{line}\n");
        // The list of missing features depends on the build.
        let printed = output.stdout.lines().chain(output.stderr.lines());
        for printed_line in printed.filter(|line| !line.starts_with("Features that this build lacks")) {
            actual += &format!("{}\n", printed_line.trim_end());
        }
        if output.code != 0 {
            actual += &format!("[exit code {}]\n", output.code);
        }
        actual += "\n";
    }
    snapbox::assert_data_eq!(actual.trim_end().to_owned() + "\n", Data::read_from(&path, None).raw());
}

#[test]
fn help_matches_transcript() {
    check_transcript("help.txt");
}

#[test]
fn usage_errors_match_transcript() {
    check_transcript("usage-errors.txt");
}
