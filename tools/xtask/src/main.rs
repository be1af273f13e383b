//! `cargo xtask`: one entry point for the commands that contributors run.
//!
//! Each task is a script in `tools/xtask/scripts` or a Cargo command. This program only lists and starts the tasks. It
//! has no dependencies, so it compiles quickly.

use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Command, ExitCode};

enum Action {
    /// Runs the script that has the task's name.
    Script,
    /// Runs Cargo with these arguments, which are separated by spaces.
    Cargo(&'static str),
}

struct Task {
    /// The task's name, followed by its arguments.
    usage: &'static str,
    help: &'static str,
    action: Action,
}

const fn script(usage: &'static str, help: &'static str) -> Task {
    Task { usage, help, action: Action::Script }
}

const fn cargo(usage: &'static str, help: &'static str, arguments: &'static str) -> Task {
    Task { usage, help, action: Action::Cargo(arguments) }
}

const TASKS: &[Task] = &[
    script("ci", "Run everything that must pass before a merge (needs root)"),
    script(
        "long [MINUTES [STEP...]]",
        "Run the long searches, chaos tests and packaging checks (needs root)",
    ),
    script("sim [FILTER...]", "Run the simulator's scenarios and the searches that `cargo test` leaves out"),
    script("seeds [OPTIONS]", "Run the cluster simulator, for example with --seed 7 --log"),
    script("features", "Test the optional features: S3, encrypted backups and the screen of `top`"),
    script("system [FILTER...]", "Run the tests with real processes and disks (needs root)"),
    script("lint [--quick]", "Check formatting, clippy, scripts, links, dependencies and rustdoc"),
    cargo(
        "bugs [NAME...]",
        "Check that the tests catch the seeded bugs",
        "run --locked --package tidelog-mutations --",
    ),
    cargo(
        "cost [--write]",
        "Count the instructions and system calls for each record, and compare them with the committed figures",
        "run --locked --release --package tidelog-cost --",
    ),
    cargo(
        "size [--write]",
        "Count the tokens, commands and settings of the product, and compare them with the committed figures",
        "run --locked --quiet --package tidelog-size --",
    ),
    script("pages", "Write the generated pages of the documentation, and the CLI transcripts"),
    script("book", "Build the documentation as a book, with the rustdoc, in target/book"),
    script("crates", "Build every public crate from its package alone"),
    script("dist [OPTIONS]", "Build the release archives and their checksums in target/archives"),
];

impl Task {
    fn name(&self) -> &'static str {
        self.usage.split(' ').next().unwrap_or_default()
    }

    fn command(&self) -> Command {
        match self.action {
            Action::Script => {
                Command::new(Path::new(env!("CARGO_MANIFEST_DIR")).join("scripts").join(self.name()))
            }
            Action::Cargo(arguments) => {
                let mut cargo = Command::new(env!("CARGO"));
                cargo.args(arguments.split(' '));
                cargo
            }
        }
    }
}

fn help() -> String {
    let tasks = TASKS.iter().map(|task| format!("  {:<26}{}\n", task.usage, task.help));
    format!(
        "Usage: cargo xtask TASK [ARGUMENTS]\n\n{}\nExample: cargo xtask seeds --seeds 0..20",
        String::from_iter(tasks)
    )
}

fn main() -> ExitCode {
    let mut arguments = std::env::args_os().skip(1);
    let name = arguments.next().unwrap_or_else(|| "--help".into());
    if name == "--help" || name == "-h" {
        println!("{}", help());
        return ExitCode::SUCCESS;
    }
    let Some(task) = TASKS.iter().find(|task| name == task.name()) else {
        eprintln!("error: there is no task {name:?}\n\n{}", help());
        return ExitCode::from(2);
    };
    let mut command = task.command();
    // Cargo sets these variables to describe the xtask package. Remove them, because a build script that reads one
    // would otherwise be rerun.
    let is_cargo_package_var =
        |name: &str| name.starts_with("CARGO_PKG_") || name.starts_with("CARGO_MANIFEST_");
    for (name, _) in std::env::vars_os().filter(|(name, _)| name.to_str().is_some_and(is_cargo_package_var)) {
        command.env_remove(name);
    }
    eprintln!("error: cannot start the task {}: {}", task.name(), command.args(arguments).exec());
    ExitCode::FAILURE
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::PermissionsExt;

    #[test]
    fn every_task_starts_an_executable_file() {
        for task in TASKS {
            let mode =
                Path::new(task.command().get_program()).metadata().map(|file| file.permissions().mode());
            assert!(mode.is_ok_and(|mode| mode & 0o111 != 0), "{}", task.name());
        }
    }
}
