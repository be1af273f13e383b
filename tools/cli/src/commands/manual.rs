//! `tidelog completions` and `tidelog man`: generate shell completions and man pages.

use crate::failure::{Exit, Failure};
use crate::output::{OutputArgs, count, ignore_broken_pipe};
use std::io::Write;
use std::path::{Path, PathBuf};

pub(crate) const COMPLETIONS_EXAMPLES: &str = "Examples:
  tidelog completions bash >tidelog.bash && source ./tidelog.bash
  tidelog completions zsh >_tidelog

The Debian package installs the completions for bash, zsh and fish.";
pub(crate) const MAN_EXAMPLES: &str = "Example:
  tidelog man pages/man1

To read a page, run `man -M pages tidelog-append`. The Debian package installs all pages.";

#[derive(Debug, clap::Args)]
pub(crate) struct CompletionsArgs {
    /// Shell to generate the completion script for
    #[arg(value_name = "SHELL")]
    shell: clap_complete::Shell,
}

#[derive(Debug, clap::Args)]
pub(crate) struct ManArgs {
    /// Directory to write the man pages to. It is created if it does not exist
    #[arg(value_name = "DIR")]
    dir: PathBuf,
    #[command(flatten)]
    output: OutputArgs,
}

pub(crate) fn completions(args: &CompletionsArgs, mut command: clap::Command) -> Result<Exit, Failure> {
    // Generate into a buffer, because the generator panics if a write fails.
    let mut script = Vec::new();
    clap_complete::generate(args.shell, &mut command, "tidelog", &mut script);
    ignore_broken_pipe(std::io::stdout().write_all(&script))?;
    Ok(Exit::Success)
}

pub(crate) fn man(args: &ManArgs, command: clap::Command) -> Result<Exit, Failure> {
    let (mut command, dir) = (command.disable_help_subcommand(true), args.dir.display());
    command.build();
    let page_count = std::fs::create_dir_all(&args.dir).and_then(|()| write_pages(&command, &args.dir));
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
    let mut visible_subcommands = command.get_subcommands().filter(|subcommand| !subcommand.is_hide_set());
    visible_subcommands.try_fold(1, |page_count, subcommand| Ok(page_count + write_pages(subcommand, dir)?))
}
