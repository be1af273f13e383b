//! Output on stdout: human-readable text, or one JSON object per line for scripts.

use serde::Serialize;
use std::io::{BufWriter, IsTerminal, StdoutLock, Write};

/// The format of the output.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, clap::ValueEnum)]
pub(crate) enum Output {
    /// Human-readable text
    #[default]
    Text,
    /// One JSON object per line, for scripts. Field names include their unit, such as `_ms` or `_bytes`
    Json,
}

/// The `--output` flag.
#[derive(Clone, Copy, Debug, clap::Args)]
pub(crate) struct OutputArgs {
    /// Output format
    #[arg(short, long, value_enum, value_name = "FORMAT", default_value_t = Output::Text)]
    pub(crate) output: Output,
}

impl OutputArgs {
    /// Prints a single result, as JSON or as text.
    pub(crate) fn print(self, json: &impl Serialize, text: impl std::fmt::Display) -> std::io::Result<()> {
        let mut out = Printer::new();
        match self.output {
            Output::Json => out.object(json)?,
            Output::Text => out.line(text)?,
        }
        out.flush()
    }

    /// Prints a list, as one JSON object for each item or as a table. An empty list prints nothing, so that a script
    /// can test for that. Control characters in the cells are escaped, because clients choose many of the names.
    pub(crate) fn print_table<T: Serialize>(
        self,
        header: &[&str],
        items: &[T],
        cells_of: impl Fn(&T) -> Vec<String>,
    ) -> std::io::Result<()> {
        let mut out = Printer::new();
        let row_of = |item| cells_of(item).iter().map(|cell| escaped(cell.as_bytes())).collect();
        match self.output {
            Output::Json => items.iter().try_for_each(|item| out.object(item))?,
            Output::Text if items.is_empty() => {}
            Output::Text => out.table(header, items.iter().map(row_of))?,
        }
        out.flush()
    }

    /// Prints a summary of the preceding lines. JSON output has no summary, because scripts can count the objects
    /// themselves.
    pub(crate) fn print_summary(self, text: impl std::fmt::Display) -> std::io::Result<()> {
        if self.output == Output::Text { self.print(&(), text) } else { Ok(()) }
    }
}

/// A lease id, a fencing token or the version of a key in JSON, where it is a string of digits.
///
/// These numbers grow by 2^48 with each recovery epoch, and many JSON parsers keep only 53 bits of a number. A script
/// would then pass back a rounded value, and could revoke another client's lease.
#[derive(Clone, Copy, Debug)]
pub(crate) struct JsonId(pub(crate) u64);

impl Serialize for JsonId {
    fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(&self.0)
    }
}

/// Buffered stdout. Call [`Printer::flush`] after any output that a reader may be waiting for.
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

    /// Writes a table in which each column is as wide as its widest cell. Rows may have fewer cells than the header.
    pub(crate) fn table(
        &mut self,
        header: &[&str],
        rows: impl IntoIterator<Item = Vec<String>>,
    ) -> std::io::Result<()> {
        let rows =
            Vec::from_iter([header.iter().map(|title| title.to_string()).collect()].into_iter().chain(rows));
        let width = |column: usize| {
            rows.iter().filter_map(|row| row.get(column)).map(|cell| cell.chars().count()).max()
        };
        let widths = Vec::from_iter((0..header.len()).filter_map(width));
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

    /// Returns the underlying writer, for raw bytes.
    pub(crate) fn writer(&mut self) -> &mut impl Write {
        &mut self.stdout
    }

    /// Whether stdout is a terminal. If so, the bytes of records and values must be [`escaped`], because the terminal
    /// would interpret control sequences.
    pub(crate) fn is_terminal(&self) -> bool {
        self.is_terminal
    }

    pub(crate) fn flush(&mut self) -> std::io::Result<()> {
        self.stdout.flush()
    }
}

/// Collapses consecutive items that fail for the same reason into two lines of output.
#[derive(Default)]
pub(crate) struct FailureCollapser {
    /// The name of the previous item and the reason for its failure, or `None` if it succeeded.
    last_failure: Option<(String, String)>,
    /// The number of repeats of the current reason that have not been printed yet.
    repeats: u64,
}

impl FailureCollapser {
    /// Records the outcome of the next item and returns the lines to print. `failure` is the item's name and the reason
    /// for its failure. Pass `None` for a success, and once more after the last item.
    pub(crate) fn record(&mut self, failure: Option<(String, String)>) -> Vec<String> {
        let previous = std::mem::replace(&mut self.last_failure, failure);
        if previous
            .as_ref()
            .zip(self.last_failure.as_ref())
            .is_some_and(|(previous, current)| previous.1 == current.1)
        {
            self.repeats += 1;
            return Vec::new();
        }
        let repeats = std::mem::take(&mut self.repeats);
        let repeat_line = previous
            .filter(|_| repeats > 0)
            .map(|(item, _)| format!("  same error for {repeats} more, up to {item}"));
        repeat_line
            .into_iter()
            .chain(self.last_failure.iter().map(|(item, reason)| format!("{item}: {reason}")))
            .collect()
    }
}

/// Ignores a broken pipe, because a reader that exits early (`| head`) is not a failure.
pub(crate) fn ignore_broken_pipe(result: std::io::Result<()>) -> std::io::Result<()> {
    result.or_else(|error| if error.kind() == std::io::ErrorKind::BrokenPipe { Ok(()) } else { Err(error) })
}

/// Renders arbitrary bytes as one line of text. Control characters other than tabs, and invalid UTF-8, are escaped as
/// in `\n` or `\xff`.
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

/// Formats milliseconds since the Unix epoch in a form that [`crate::flag::time`] parses: `2026-03-01T12:00:00.000Z`.
pub(crate) fn iso_time(ms: u64) -> String {
    let time = i64::try_from(ms).ok().and_then(chrono::DateTime::from_timestamp_millis);
    time.map_or_else(|| format!("@{ms}"), |time| time.to_rfc3339_opts(chrono::SecondsFormat::Millis, true))
}

/// Formats a cell of a table that may have no value.
pub(crate) fn or_dash(value: Option<impl ToString>) -> String {
    value.map_or("-".into(), |value| value.to_string())
}

/// Formats a number with its noun: `1 record`, `2 records`.
pub(crate) fn count(number: u64, noun: &str) -> String {
    format!("{number} {noun}{}", if number == 1 { "" } else { "s" })
}

/// Formats a human-readable size with at most one decimal: `131.9MiB`.
pub(crate) fn human_size(bytes: u64) -> String {
    let units = [("GiB", 30), ("MiB", 20), ("KiB", 10)];
    let Some((unit, shift)) = units.into_iter().find(|(_, shift)| bytes >> shift > 0) else {
        return format!("{bytes}B");
    };
    // Round down, so that a size just below the next unit is not shown as 1024 of the smaller unit.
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
    fn counts_and_sizes_are_human_readable() {
        assert_eq!((count(1, "record"), count(0, "record")), ("1 record".into(), "0 records".into()));
        let sizes =
            [(0, "0B"), (1023, "1023B"), (4096, "4KiB"), (135_152 << 10, "131.9MiB"), (3 << 29, "1.5GiB")];
        for (bytes, text) in sizes {
            assert_eq!(human_size(bytes), text);
        }
        assert_eq!(human_size(u64::MAX), "17179869183.9GiB");
    }
}
