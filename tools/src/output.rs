//! Output on stdout: lines for people, or one JSON object on each line for programs.

use serde::Serialize;
use std::io::{BufWriter, StdoutLock, Write};

/// The format of the output.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, clap::ValueEnum)]
pub(crate) enum Output {
    /// Readable lines.
    #[default]
    Text,
    /// One JSON object on each line, for programs. Names of fields contain the unit.
    Json,
}

/// The `--output` flag.
#[derive(Clone, Copy, Debug, clap::Args)]
pub(crate) struct OutputArgs {
    /// Format of the output
    #[arg(long, value_enum, default_value_t = Output::Text)]
    pub(crate) output: Output,
}

/// Buffered stdout. Call [`Printer::flush`] after output that a reader waits for.
pub(crate) struct Printer {
    stdout: BufWriter<StdoutLock<'static>>,
}

impl Printer {
    pub(crate) fn new() -> Printer {
        Printer { stdout: BufWriter::new(std::io::stdout().lock()) }
    }

    /// Writes a line of text.
    pub(crate) fn line(&mut self, line: impl std::fmt::Display) -> std::io::Result<()> {
        writeln!(self.stdout, "{line}")
    }

    /// Writes a table, each column as wide as its widest cell. A row may end early.
    pub(crate) fn table(
        &mut self,
        head: &[&str],
        rows: impl IntoIterator<Item = Vec<String>>,
    ) -> std::io::Result<()> {
        let rows =
            Vec::from_iter([head.iter().map(|title| title.to_string()).collect()].into_iter().chain(rows));
        let width = |column: usize| {
            rows.iter().filter_map(|row| row.get(column)).map(|cell| cell.chars().count()).max()
        };
        let widths = Vec::from_iter((0..head.len()).filter_map(width));
        rows.iter().try_for_each(|row| {
            let cells = Vec::from_iter(row.iter().zip(&widths).map(|(cell, width)| format!("{cell:width$}")));
            self.line(cells.join("  ").trim_end())
        })
    }

    /// Writes an object as one line of JSON.
    pub(crate) fn object(&mut self, object: &impl Serialize) -> std::io::Result<()> {
        serde_json::to_writer(&mut self.stdout, object)?;
        self.stdout.write_all(b"\n")
    }

    /// Stdout itself, for bytes.
    pub(crate) fn writer(&mut self) -> &mut impl Write {
        &mut self.stdout
    }

    pub(crate) fn flush(&mut self) -> std::io::Result<()> {
        self.stdout.flush()
    }
}

/// Ignores a broken pipe, because a reader that has left (`| head`) is no failure.
pub(crate) fn unless_gone(written: std::io::Result<()>) -> std::io::Result<()> {
    written.or_else(|error| if error.kind() == std::io::ErrorKind::BrokenPipe { Ok(()) } else { Err(error) })
}

/// Formats a number with its noun: `1 record`, `2 records`.
pub(crate) fn count(number: u64, noun: &str) -> String {
    format!("{number} {noun}{}", if number == 1 { "" } else { "s" })
}

/// A size for people, with one decimal at most: `131.9MiB`.
pub(crate) fn about(bytes: u64) -> String {
    let units = [("GiB", 30), ("MiB", 20), ("KiB", 10)];
    let Some((unit, shift)) = units.into_iter().find(|(_, shift)| bytes >> shift > 0) else {
        return format!("{bytes}B");
    };
    // Round down, so that a size just below the next unit stays in its own.
    let tenths = (u128::from(bytes) * 10) >> shift;
    match tenths % 10 {
        0 => format!("{}{unit}", tenths / 10),
        tenth => format!("{}.{tenth}{unit}", tenths / 10),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers_read_well() {
        assert_eq!((count(1, "record"), count(0, "record")), ("1 record".into(), "0 records".into()));
        let sizes =
            [(0, "0B"), (1023, "1023B"), (4096, "4KiB"), (135_152 << 10, "131.9MiB"), (3 << 29, "1.5GiB")];
        for (bytes, text) in sizes {
            assert_eq!(about(bytes), text);
        }
        assert_eq!(about(u64::MAX), "17179869183.9GiB");
    }
}
