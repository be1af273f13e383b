//! The interactive screen of `top`, for a terminal of at least 80 × 24.

use super::sample::Sample;
use super::tables::{NODE_COLUMNS, Section, View, sections};
use crate::failure::{Exit, Failure};
use crossbeam_channel::Receiver;
use ratatui::Frame;
use ratatui::crossterm::event::{self, Event, KeyCode, KeyModifiers};
use ratatui::layout::{
    Constraint::{Fill, Length},
    Layout, Rect,
};
use ratatui::style::Stylize;
use ratatui::text::{Line, Text};
use ratatui::widgets::{Row, Table};
use std::time::Duration;

/// How long to wait for a key press before checking for a new sample and redrawing.
const INPUT_POLL_TIMEOUT: Duration = Duration::from_millis(100);
/// The maximum number of findings (problems that the health check has found) in the header.
const FINDING_LINES_MAX: usize = 3;
/// The number of rows that are reserved for the other tables, even if there are many nodes or shards.
const SECTION_ROWS_MIN: u16 = 5;

/// Shows the samples until the user quits, and restores the terminal.
pub(super) fn show(
    first_sample: Sample,
    samples: &Receiver<Result<Sample, Failure>>,
    view: View,
) -> Result<Exit, Failure> {
    let result = event_loop(first_sample, samples, Screen { view, first_row: 0, first_section: 0 });
    drop(ratatui::try_restore());
    result
}

fn event_loop(
    mut sample: Sample,
    samples: &Receiver<Result<Sample, Failure>>,
    mut screen: Screen,
) -> Result<Exit, Failure> {
    tidelog_io::signals::on_termination(|_| {
        drop(ratatui::try_restore());
        drop(ratatui::crossterm::execute!(std::io::stdout(), ratatui::crossterm::cursor::Show));
        std::process::exit(0)
    })
    .map_err(Failure::failed)?;
    let mut terminal = ratatui::try_init()?;
    loop {
        sample = samples.try_recv().unwrap_or(Ok(sample))?;
        terminal.draw(|frame| screen.draw(&sample, frame))?;
        if event::poll(INPUT_POLL_TIMEOUT)?
            && let Event::Key(key) = event::read()?
        {
            match key.code {
                KeyCode::Char('q') | KeyCode::Esc => return Ok(Exit::Success),
                KeyCode::Char('c') if key.modifiers.contains(KeyModifiers::CONTROL) => {
                    return Ok(Exit::Success);
                }
                KeyCode::Char('s') => screen.view.show_shards = !screen.view.show_shards,
                KeyCode::Tab => screen.first_section += 1,
                KeyCode::Down => screen.first_row += 1,
                KeyCode::Up => screen.first_row = screen.first_row.saturating_sub(1),
                _ => {}
            }
        }
    }
}

struct Screen {
    view: View,
    /// The scroll position: the index of the first visible row of the node table.
    first_row: usize,
    /// The index of the table that comes directly below that of the nodes. The others follow as far as they fit.
    first_section: usize,
}

impl Screen {
    fn draw(&mut self, sample: &Sample, frame: &mut Frame<'_>) {
        let summary = Line::from(sample.health.summary());
        let mut header = vec![
            Line::from(sample.cluster.to_string()).bold(),
            if sample.health.healthy { summary.green() } else { summary.red() },
        ];
        header.extend(
            sample
                .health
                .findings
                .iter()
                .take(FINDING_LINES_MAX)
                .map(|finding| Line::from(finding.to_string()).yellow()),
        );
        let nodes = self.view.node_rows(sample);
        let header_rows = header.len() as u16;
        // The 6 fixed lines are three spacers, two table headers and the key help.
        let available_rows = frame.area().height.saturating_sub(header_rows + 6 + SECTION_ROWS_MIN).max(1);
        let visible_rows = nodes.len().min(available_rows.into());
        self.first_row = self.first_row.min(nodes.len() - visible_rows);
        let key_help = format!(
            "q quit   s shards   tab next table   ↑↓ rows {} to {} of {}",
            self.first_row + 1,
            self.first_row + visible_rows,
            nodes.len()
        );
        let layout =
            Layout::vertical([Length(header_rows), Length(visible_rows as u16 + 1), Fill(1), Length(1)]);
        let [top, middle, mut bottom, footer] = layout.spacing(1).areas(frame.area());
        frame.render_widget(Text::from(header), top);
        frame.render_widget(table(&NODE_COLUMNS, nodes.into_iter().skip(self.first_row)), middle);
        let mut sections = sections(sample);
        self.first_section %= sections.len().max(1);
        sections.rotate_left(self.first_section);
        for Section { columns, rows } in sections {
            let height = bottom.height.min(rows.len() as u16 + 1);
            frame.render_widget(table(columns, rows.into_iter()), Rect { height, ..bottom });
            let used_height = bottom.height.min(height + 1);
            bottom = Rect { y: bottom.y + used_height, height: bottom.height - used_height, ..bottom };
        }
        frame.render_widget(key_help.dim(), footer);
    }
}

fn table(columns: &[(&str, u16)], rows: impl Iterator<Item = Vec<String>>) -> Table<'static> {
    let cell = |(column, text): (usize, String)| {
        if column == 0 { Line::from(text) } else { Line::from(text).right_aligned() }
    };
    let row = |cells: Vec<String>| Row::new(cells.into_iter().enumerate().map(cell));
    let titles = row(columns.iter().map(|(title, _)| title.to_string()).collect());
    Table::new(rows.map(row), columns.iter().map(|(_, width)| *width)).header(titles.reversed())
}

#[cfg(test)]
mod tests {
    use super::super::tables::tests::busy_sample;
    use super::*;
    use ratatui::{Terminal, backend::TestBackend};

    #[test]
    fn screen_fits_80_columns_and_scrolls() {
        let sample = busy_sample();
        // Renders the screen, scrolled past the end of the node table, and collapses all white space. The table has 8
        // rows: four nodes with one shard each.
        let screen = |width, height, first_section| {
            let mut terminal = Terminal::new(TestBackend::new(width, height)).unwrap();
            terminal
                .draw(|frame| {
                    Screen { view: View { show_shards: true }, first_row: 99, first_section }
                        .draw(&sample, frame)
                })
                .unwrap();
            Vec::from_iter(terminal.backend().to_string().split_whitespace()).join(" ")
        };
        for part in ["1 0 12.3k 768µs 768µs 0B - 0% 0 0B 511.5GiB", "orders 1 300 0B", "rows 1 to 8 of 8"] {
            assert!(screen(80, 24, 0).contains(part), "{part} in {}", screen(80, 24, 0));
        }
        assert!(screen(80, 24, 3).contains("Produce 200 1.0ms 1.0ms 1 MESSAGE_TOO_LARGE"));
        assert!(screen(60, 12, 0).contains("rows 8 to 8 of 8"));
    }
}
