//! Measures the size of the product: the tokens of each crate, and the numbers of commands and settings.
//!
//! CI compares the result with the checked-in `figures.txt`, so a commit that grows the product has to show that in its
//! diff. The commands and settings are counted in their reference pages, which tests keep complete, so that this
//! program does not have to compile the product.

mod figures;
mod tokens;

use figures::{Figures, TOKENS};
use std::fs;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

type Result<T> = std::result::Result<T, Box<dyn std::error::Error>>;

const USAGE: &str = "\
usage: cargo xtask size [--write]

Prints the size of the product, and exits with 1 if tools/size/figures.txt is out of date.

  --write   updates that file instead";
const FIGURES_PATH: &str = "tools/size/figures.txt";
/// The directories whose crates users run or link. Each is a crate, or has crates as its subdirectories.
const PRODUCT_DIRS: [&str; 8] = [
    "engine",
    "net",
    "bench/runner",
    "tools/cli",
    "tools/backup",
    "tools/launcher",
    "tools/adapters",
    "tools/test/testing",
];

fn main() -> ExitCode {
    let arguments = Vec::from_iter(std::env::args().skip(1));
    let repository = Path::new(env!("CARGO_MANIFEST_DIR")).join("../..");
    let result = match &arguments[..] {
        [] => check(&repository),
        [flag] if flag == "--write" => write(&repository),
        [flag] if flag == "--help" => {
            println!("{USAGE}");
            Ok(())
        }
        _ => {
            eprintln!("{USAGE}");
            return ExitCode::from(2);
        }
    };
    if let Err(error) = result {
        eprintln!("error: {error}");
        return ExitCode::FAILURE;
    }
    ExitCode::SUCCESS
}

fn check(repository: &Path) -> Result<()> {
    let figures = measure(repository)?;
    println!("{figures}# {} tokens in all", figures.total_tokens());
    let differences = figures.differences(&Figures::parse(&read(repository, FIGURES_PATH)?)?);
    if differences.is_empty() {
        return Ok(());
    }
    let advice =
        "If the change is worth its size, run `cargo xtask size --write`, and commit the file with it.";
    Err(format!("{FIGURES_PATH} is out of date:\n  {}\n{advice}", differences.join("\n  ")).into())
}

fn write(repository: &Path) -> Result<()> {
    Ok(fs::write(repository.join(FIGURES_PATH), measure(repository)?.to_string())?)
}

fn measure(repository: &Path) -> Result<Figures> {
    let mut figures = Figures::default();
    figures.push("commands", "tidelog", count_commands(&read(repository, "docs/reference/cli.md")?));
    figures.push(
        "settings",
        "tidelog",
        count_settings(&read(repository, "docs/reference/configuration.md")?),
    );
    for dir in product_crates(repository)? {
        let roots = ["src/lib.rs", "src/main.rs"].map(|root| dir.join(root));
        let counts = roots.iter().filter(|root| root.exists()).map(|root| tokens::count_crate(root));
        figures.push(TOKENS, &dir.strip_prefix(repository)?.to_string_lossy(), counts.sum::<Result<u64>>()?);
    }
    Ok(figures)
}

fn read(repository: &Path, path: &str) -> Result<String> {
    fs::read_to_string(repository.join(path)).map_err(|error| format!("cannot read {path}: {error}").into())
}

/// Returns the directories of the product's crates, in sorted order.
fn product_crates(repository: &Path) -> Result<Vec<PathBuf>> {
    let mut dirs = Vec::new();
    for dir in PRODUCT_DIRS.map(|dir| repository.join(dir)) {
        for entry in fs::read_dir(&dir)? {
            dirs.push(entry?.path());
        }
        dirs.push(dir);
    }
    dirs.retain(|dir| dir.join("Cargo.toml").exists() && dir.join("src").exists());
    dirs.sort();
    Ok(dirs)
}

/// Returns the headings of a page that consist of code, without their backticks.
fn code_headings(page: &str) -> impl Iterator<Item = &str> {
    page.lines().filter_map(|line| {
        line.strip_prefix("##")?.trim_start_matches('#').strip_prefix(" `")?.strip_suffix('`')
    })
}

/// Counts the commands that do something, and not the groups of commands such as `tidelog log`.
fn count_commands(page: &str) -> u64 {
    let commands = Vec::from_iter(code_headings(page));
    let is_group = |command: &str| commands.iter().any(|other| other.starts_with(&format!("{command} ")));
    commands.iter().filter(|command| !is_group(command)).count() as u64
}

fn count_settings(page: &str) -> u64 {
    code_headings(page).count() as u64
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn groups_and_other_headings_are_not_counted() {
        let commands = "## Flags\n## `tidelog log`\n### `tidelog log list`\n## `tidelog lo`\n`tidelog top`";
        assert_eq!(count_commands(commands), 2);
        assert_eq!(count_settings("## [wal]\n### `wal.cache`\n### `wal.sync`\n## Constraints"), 2);
    }
}
