//! Prints the results of a benchmark as a table or as JSON.

use serde::Serialize;
use std::io::{self, Write};

#[derive(Clone, Copy, PartialEq, Eq, Debug, clap::ValueEnum)]
enum Format {
    /// A table
    Text,
    /// One JSON object on each line
    Json,
}

/// The `--output` flag.
#[derive(Clone, Copy, Debug, clap::Args)]
pub(crate) struct OutputArgs {
    /// Format of the output
    #[arg(short, long, value_enum, default_value_t = Format::Text)]
    output: Format,
}

impl OutputArgs {
    /// Prints one line for each result. In a table, each column is as wide as its widest cell.
    pub(crate) fn print<T: Serialize, const N: usize>(
        self,
        results: &[T],
        header: [&str; N],
        row: impl Fn(&T) -> [String; N],
    ) -> io::Result<()> {
        let mut stdout = io::stdout().lock();
        if self.output == Format::Json {
            return results
                .iter()
                .try_for_each(|result| writeln!(stdout, "{}", serde_json::to_string(result)?));
        }
        let rows = Vec::from_iter([header.map(String::from)].into_iter().chain(results.iter().map(row)));
        let widths: [usize; N] =
            std::array::from_fn(|column| rows.iter().map(|row| row[column].len()).max().unwrap_or(0));
        rows.iter().try_for_each(|row| {
            let cells = Vec::from_iter(row.iter().zip(widths).map(|(cell, width)| format!("{cell:width$}")));
            writeln!(stdout, "{}", cells.join("  ").trim_end())
        })
    }
}
