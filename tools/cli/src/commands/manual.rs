//! `tidelog generate`: generates shell completions and man pages.

use crate::failure::{Exit, Failure};
use crate::output::{OutputArgs, count, ignore_broken_pipe};
use clap_complete::Shell;
use std::io::Write;
use std::path::{Path, PathBuf};

pub(crate) const EXAMPLES: &str = "Examples:
  tidelog generate bash >tidelog.bash && source ./tidelog.bash
  tidelog generate zsh >_tidelog
  tidelog generate man --dir pages/man1

To read a page, run `man -M pages tidelog-append`. The Debian package installs the completions and all pages.";

#[derive(Clone, Copy, Debug, clap::ValueEnum)]
enum Kind {
    /// Print the completion script for bash
    Bash,
    /// Print the completion script for zsh
    Zsh,
    /// Print the completion script for fish
    Fish,
    /// Write a man page for each command
    Man,
}

#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// The kind of file to generate
    #[arg(value_enum)]
    kind: Kind,
    /// Directory to write the man pages to. It is created if it does not exist. Default: `man1`
    #[arg(long, value_name = "DIR")]
    dir: Option<PathBuf>,
    #[command(flatten)]
    output: OutputArgs,
}

pub(crate) fn run(args: &Args, command: clap::Command) -> Result<Exit, Failure> {
    match args.kind {
        Kind::Bash | Kind::Zsh | Kind::Fish if args.dir.is_some() => Err(Failure::usage(
            "--dir applies only to man pages, because a completion script is printed to stdout",
        )
        .advise("redirect the output, as in `tidelog generate bash >tidelog.bash`")),
        Kind::Bash => completions(Shell::Bash, command),
        Kind::Zsh => completions(Shell::Zsh, command),
        Kind::Fish => completions(Shell::Fish, command),
        Kind::Man => man(args, command),
    }
}

fn completions(shell: Shell, mut command: clap::Command) -> Result<Exit, Failure> {
    // Generate into a buffer, because the generator panics if a write fails.
    let mut script = Vec::new();
    clap_complete::generate(shell, &mut command, "tidelog", &mut script);
    ignore_broken_pipe(std::io::stdout().write_all(&script))?;
    Ok(Exit::Success)
}

fn man(args: &Args, command: clap::Command) -> Result<Exit, Failure> {
    let path = args.dir.as_deref().unwrap_or(Path::new("man1"));
    let dir = path.display();
    let mut command = command.disable_help_subcommand(true);
    command.build();
    let page_count = std::fs::create_dir_all(path).and_then(|()| write_pages(&command, path));
    let page_count =
        page_count.map_err(|error| Failure::failed(format!("cannot write to {dir}: {error}")))?;
    args.output.print(
        &serde_json::json!({ "pages": page_count }),
        format!("wrote {} to {dir}", count(page_count, "page")),
    )?;
    Ok(Exit::Success)
}

/// Writes the man pages of a command and of its subcommands, and returns how many were written.
fn write_pages(command: &clap::Command, dir: &Path) -> std::io::Result<u64> {
    let man = clap_mangen::Man::new(command.clone()).source(concat!("tidelog ", env!("CARGO_PKG_VERSION")));
    let mut page = Vec::new();
    man.render(&mut page)?;
    // The generator puts `after_help`, which holds the examples, into a section named EXTRA.
    let fix_line = |line: &str| match line {
        ".SH EXTRA" => ".SH EXAMPLES\n".to_owned(),
        "Example:" | "Examples:" => String::new(),
        // Use no-fill mode, because an example that is reflowed or hyphenated could not be pasted into a shell.
        _ if line.starts_with("  ") => format!(".nf\n{line}\n.fi\n"),
        _ => format!("{line}\n"),
    };
    std::fs::write(
        dir.join(man.get_filename()),
        String::from_utf8_lossy(&page).lines().map(fix_line).collect::<String>(),
    )?;
    command
        .get_subcommands()
        .try_fold(1, |page_count, subcommand| Ok(page_count + write_pages(subcommand, dir)?))
}
