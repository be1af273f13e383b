//! `tidelog top`: rates, latencies, lag and disks by node and shard, and the busiest logs.

mod sample;
mod screen;

use super::ClusterArgs;
use crate::failure::{Exit, Failure, allow_closed_stdout};
use crate::flag;
use crate::output::{Output, OutputArgs, Printer};
use crate::roll_call;
use crossbeam_channel::Receiver;
use ratatui::crossterm::event::{self, Event, KeyCode, KeyModifiers};
use sample::{Sample, Sampler};
use screen::View;
use std::io::IsTerminal;
use std::time::Duration;
use tidelog_runner::clock;

pub(crate) const EXAMPLES: &str = "Examples:
  tidelog top --cluster 127.0.0.1:7101
  tidelog top --count 1 --output json --cluster 127.0.0.1:7101

Keys: s shows or hides the shards, the arrows scroll, q ends. Without a terminal, or with --count, each sample is printed. \
Latencies are upper bounds, at most half too high. `lag` is the entries that a node has not confirmed to its leaders.";

/// The longest wait for a key before a new sample is drawn.
const LOOK: Duration = Duration::from_millis(100);

#[derive(clap::Args, Debug)]
pub(crate) struct Args {
    #[command(flatten)]
    cluster: ClusterArgs,
    /// The time between two samples, 2s or more
    #[arg(long, value_name = "D", default_value = "2s", value_parser = interval)]
    interval: Duration,
    /// Print this many samples, and end
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
    count: Option<u32>,
    /// Show a row for each shard
    #[arg(long)]
    shards: bool,
    #[command(flatten)]
    output: OutputArgs,
}

fn interval(text: &str) -> Result<Duration, String> {
    let long_enough = Some(flag::duration(text)?).filter(|time| time.as_secs() >= 2);
    long_enough
        .ok_or_else(|| "a shard reports about once a second, so the interval must be 2s or more".into())
}

pub(crate) fn run(args: Args) -> Result<Exit, Failure> {
    let client = args.cluster.connect()?;
    let ask = move || roll_call::members(&client, &args.cluster.cluster, roll_call::QUICK);
    let (mut sampler, first) = (Sampler::default(), ask()?);
    roll_call::require_answer(&first)?;
    let first = sampler.next(clock::now(), first);
    // A node that does not answer must not delay the keys.
    let (sender, samples) = crossbeam_channel::bounded(0);
    std::thread::spawn(move || {
        let mut ticks = crossbeam_channel::tick(args.interval).into_iter();
        ticks.try_for_each(|_| sender.send(ask().map(|lines| sampler.next(clock::now(), lines))).ok())
    });
    let (view, output) = (View { shards: args.shards, first_row: 0 }, args.output.output);
    if output == Output::Json || args.count.is_some() || !std::io::stdout().is_terminal() {
        return allow_closed_stdout(print(
            samples.iter().take(args.count.map_or(usize::MAX, |count| count as usize)),
            view,
            output,
        ));
    }
    let ended = watch(first, &samples, view);
    drop(ratatui::try_restore());
    ended
}

fn print(
    samples: impl Iterator<Item = Result<Sample, Failure>>,
    view: View,
    output: Output,
) -> Result<Exit, Failure> {
    let mut out = Printer::new();
    for sample in samples {
        match output {
            Output::Json => out.object(&sample?)?,
            Output::Text => view.print(&sample?, &mut out)?,
        }
        out.flush()?;
    }
    Ok(Exit::Done)
}

fn watch(
    mut sample: Sample,
    samples: &Receiver<Result<Sample, Failure>>,
    mut view: View,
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
        terminal.draw(|frame| view.draw(&sample, frame))?;
        if event::poll(LOOK)?
            && let Event::Key(key) = event::read()?
        {
            match key.code {
                KeyCode::Char('q') | KeyCode::Esc => return Ok(Exit::Done),
                KeyCode::Char('c') if key.modifiers.contains(KeyModifiers::CONTROL) => return Ok(Exit::Done),
                KeyCode::Char('s') => view.shards = !view.shards,
                KeyCode::Down => view.first_row += 1,
                KeyCode::Up => view.first_row = view.first_row.saturating_sub(1),
                _ => {}
            }
        }
    }
}
