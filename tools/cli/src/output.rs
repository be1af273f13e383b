//! Output on stdout: lines for people, or one JSON object on each line for programs.

use serde::Serialize;
use std::io::{BufWriter, IsTerminal, StdoutLock, Write};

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
    #[arg(short, long, value_enum, default_value_t = Output::Text)]
    pub(crate) output: Output,
}

impl OutputArgs {
    /// Prints a single answer, as JSON or as text.
    pub(crate) fn print(self, json: &impl Serialize, text: impl std::fmt::Display) -> std::io::Result<()> {
        let mut out = Printer::new();
        match self.output {
            Output::Json => out.object(json)?,
            Output::Text => out.line(text)?,
        }
        out.flush()
    }

    /// Prints the line that sums up the earlier ones. JSON has none, because programs count for themselves.
    pub(crate) fn sum_up(self, text: impl std::fmt::Display) -> std::io::Result<()> {
        if self.output == Output::Text { self.print(&(), text) } else { Ok(()) }
    }
}

/// Buffered stdout. Call [`Printer::flush`] after output that a reader waits for.
pub(crate) struct Printer {
    stdout: BufWriter<StdoutLock<'static>>,
    is_terminal: bool,
}

impl Printer {
    pub(crate) fn new() -> Printer {
        Printer {
            stdout: BufWriter::new(std::io::stdout().lock()),
            is_terminal: std::io::stdout().is_terminal(),
        }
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

    /// Whether the bytes of records and values must be [`escaped`], because a terminal would obey them.
    pub(crate) fn is_terminal(&self) -> bool {
        self.is_terminal
    }

    pub(crate) fn flush(&mut self) -> std::io::Result<()> {
        self.stdout.flush()
    }
}

/// Shortens a run of items that fail for the same reason to two lines.
#[derive(Default)]
pub(crate) struct Failures {
    /// The last item, if it has failed, and the reason.
    last: Option<(String, String)>,
    /// The items of the run that have no line yet.
    repeats: u64,
}

impl Failures {
    /// Takes the name of the next item and the reason of its failure, or `None` for a success and at the end. Returns
    /// the lines to print.
    pub(crate) fn next(&mut self, failed: Option<(String, String)>) -> Vec<String> {
        let before = std::mem::replace(&mut self.last, failed);
        if before.as_ref().zip(self.last.as_ref()).is_some_and(|(before, now)| before.1 == now.1) {
            self.repeats += 1;
            return Vec::new();
        }
        let repeats = std::mem::take(&mut self.repeats);
        let run = before
            .filter(|_| repeats > 0)
            .map(|(item, _)| format!("  the same for {repeats} more, up to {item}"));
        run.into_iter().chain(self.last.iter().map(|(item, why)| format!("{item}: {why}"))).collect()
    }
}

/// Ignores a broken pipe, because a reader that has left (`| head`) is no failure.
pub(crate) fn ignore_broken_pipe(written: std::io::Result<()>) -> std::io::Result<()> {
    written.or_else(|error| if error.kind() == std::io::ErrorKind::BrokenPipe { Ok(()) } else { Err(error) })
}

/// Any bytes as one line of text. Control characters other than tabs, and bytes that are not UTF-8, become `\n` or `\xff`.
pub(crate) fn escaped(bytes: &[u8]) -> String {
    let mut text = String::with_capacity(bytes.len());
    for chunk in bytes.utf8_chunks() {
        for c in chunk.valid().chars() {
            match c.is_control() && c != '\t' {
                true => text.extend(c.to_string().as_bytes().escape_ascii().map(char::from)),
                false => text.push(c),
            }
        }
        text.extend(chunk.invalid().escape_ascii().map(char::from));
    }
    text
}

/// Milliseconds since 1970 as a time that [`crate::flag::time`] reads: `2026-03-01T12:00:00.000Z`.
pub(crate) fn iso_time(ms: u64) -> String {
    let time = i64::try_from(ms).ok().and_then(chrono::DateTime::from_timestamp_millis);
    time.map_or_else(|| format!("@{ms}"), |time| time.to_rfc3339_opts(chrono::SecondsFormat::Millis, true))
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
    fn escaped_bytes_have_no_control_characters() {
        assert_eq!(escaped("grün \"a\"".as_bytes()), "grün \"a\"");
        assert_eq!(escaped(b"\x1b[2J\n\xff\xc2\x9b"), r"\x1b[2J\n\xff\xc2\x9b");
    }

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
