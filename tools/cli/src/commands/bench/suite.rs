//! `tidelog bench suite`: all workloads on one host, within a given time.

use super::node::NodeArgs;
use super::prepare_to_write;
use super::workload::{Workload, knee_line, note_lines, shards_lines};
use crate::failure::{Exit, Failure};
use crate::output::{Output, OutputArgs, Printer};
use crate::progress::Bar;
use clap::Parser;
use std::ffi::OsString;
use std::path::PathBuf;
use tidelog_runner::page::Page;
use tidelog_runner::results::write_whole;
use tidelog_runner::{Report, Results, clock};

pub(super) const EXAMPLES: &str = "Examples:
  tidelog bench suite --dir .
  tidelog bench suite --dir . --profile nvme --minutes 3 --save nvme.json

Each step is a command of `tidelog bench`, which is printed so that you can repeat it. Exit code 1 if a step failed; the \
files then have the other steps.";

#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Directory on the disk that is measured. The data of the nodes is removed afterwards
    #[arg(long, value_name = "DIR")]
    dir: PathBuf,
    /// Approximate time of the whole suite. It takes at least one or two minutes
    #[arg(long, value_name = "M", default_value_t = 10.0)]
    minutes: f64,
    /// The result file
    #[arg(long, value_name = "FILE", default_value = "tidelog-bench.json")]
    save: PathBuf,
    /// The HTML page. Default: the result file's name with .html
    #[arg(long, value_name = "FILE")]
    out: Option<PathBuf>,
    #[command(flatten)]
    output: OutputArgs,
    #[command(flatten)]
    node: NodeArgs,
}

/// The steps, each with its number of runs. `SIZE` stands for a size that shrinks in a short suite.
const STEPS: &[(&str, f64)] = &[
    ("append --closed 1", 1.0),
    ("append --closed 1 --baseline raw", 1.0),
    ("append --closed 16", 1.0),
    ("append --closed 16 --baseline raw", 1.0),
    ("append --closed 256", 1.0),
    ("append --closed 256 --baseline raw", 1.0),
    ("append --pipelined 4096 --writer --payload 128B", 1.0),
    ("sweep", SWEEP_RUNS),
    ("shards", 1.5),
    ("read --scan SIZE", 1.0),
    ("mixed --scan SIZE", 1.0),
    ("recovery --size SIZE", 1.0),
    ("append --nodes 3 --closed 1", 1.0),
    ("append --nodes 3 --closed 16", 1.0),
    ("append --nodes 3 --pipelined 1024", 1.0),
    ("append --nodes 3 --pipelined 4096 --writer --payload 128B", 1.0),
    ("sweep --nodes 3", SWEEP_RUNS),
    ("read --nodes 3 --level linearizable", 1.0),
    ("read --nodes 3 --level stale", 1.0),
    ("tail --nodes 3", 1.0),
    ("failover", 1.0),
    ("failover --freeze", 1.0),
];
/// A sweep has about twelve runs, each a third as long as the others.
const SWEEP_RUNS: f64 = 4.0;
/// The share of a run's time that is measured. The rest goes to the raw device, the warm-ups and the start.
const MEASURED_SHARE: f64 = 0.55;

/// The command line of one step.
#[derive(Parser)]
struct Step {
    #[command(subcommand)]
    workload: Workload,
}

impl Args {
    /// Returns the words of a step that takes about `seconds` for each run.
    fn words(&self, step: &str, seconds: f64) -> Vec<OsString> {
        let (share, rounds) = if step.starts_with("sweep") || step == "shards" {
            (MEASURED_SHARE / 3.0, 3.0)
        } else {
            (MEASURED_SHARE, 5.0)
        };
        let round = (seconds * share / rounds).max(0.1);
        let size = format!("{:.0}MiB", (self.minutes * 51.2).clamp(8.0, 512.0));
        // A short suite has no time to wait for the reuse of segments.
        let settle = if step.starts_with("append") && self.minutes >= 5.0 { seconds.max(0.0) } else { 0.0 };
        let line = format!(
            "{} --settle {settle:.0} --seconds {:.1} --warmup {:.2}",
            step.replace("SIZE", &size),
            round * rounds,
            round / 6.0
        );
        let mut words: Vec<OsString> = line.split(' ').map(OsString::from).collect();
        let mut flag = |name: &str, value: OsString| words.extend([name.into(), value]);
        flag("--dir", self.dir.clone().into());
        self.node.config.iter().for_each(|path| flag("--config", path.into()));
        self.node.profile.iter().for_each(|profile| flag("--profile", profile.into()));
        self.node.set.iter().for_each(|(key, value)| flag("--set", format!("{key}={value}").into()));
        words
    }
}

fn parse(words: Vec<OsString>) -> Result<Workload, Failure> {
    Ok(Step::try_parse_from([OsString::from("bench")].into_iter().chain(words))
        .map_err(Failure::usage)?
        .workload)
}

pub(super) fn run(args: &Args) -> Result<Exit, Failure> {
    if !(args.minutes > 0.0 && args.minutes <= 1440.0) {
        return Err(Failure::usage("--minutes must be more than 0 and at most 1440"));
    }
    let page = args.out.clone().unwrap_or_else(|| args.save.with_extension("html"));
    if page == args.save {
        return Err(
            Failure::usage("the result file and the page have the same name").advise("give another --out")
        );
    }
    prepare_to_write(&args.save, Results::HEAD)?;
    prepare_to_write(&page, Page::HEAD)?;
    let (began, bar) = (clock::now(), Bar::new());
    let (mut reports, mut lines, mut failed) = (Vec::new(), Vec::new(), 0);
    for (at, (step, _)) in STEPS.iter().enumerate() {
        // The time that is left is shared anew, so a slow start of nodes does not lengthen the suite.
        let left = args.minutes * 60.0 - clock::now().since(began).as_secs_f64();
        let words = args.words(step, left / STEPS[at..].iter().map(|(_, runs)| runs).sum::<f64>());
        let command = words.join(" ".as_ref());
        bar.say(&format!("\nstep {} of {}: tidelog bench {}", at + 1, STEPS.len(), command.display()));
        let result = match parse(words)?.measure(&bar) {
            Ok((made, _)) => {
                let result = summary(&made);
                reports.extend(made);
                result
            }
            Err(failure) if at == 0 => return Err(failure),
            Err(failure) => {
                failure.report();
                failed += 1;
                "failed".to_owned()
            }
        };
        lines.push(format!("{}\n    {result}", step.replace(" SIZE", "")));
    }
    drop(bar);
    lines.extend(note_lines(&reports));
    let results = Results::new(reports);
    let html = Page::new("Tidelog benchmark suite", &results.reports).html();
    let written = results.save(&args.save).and_then(|()| write_whole(&page, html.as_bytes()));
    let mut out = Printer::new();
    match args.output.output {
        Output::Json => results.reports.iter().try_for_each(|report| out.object(report))?,
        Output::Text => {
            out.line("Each figure is the median (lowest to highest) of its rounds.")?;
            lines.iter().try_for_each(|line| out.line(line))?;
            if written.is_ok() {
                out.line(format_args!("results  {}\npage     {}", args.save.display(), page.display()))?;
            }
        }
    }
    out.flush()?;
    written?;
    match failed {
        0 => Ok(Exit::Done),
        _ => {
            Err(Failure::failed(format!("{failed} of {} steps failed: their errors are above", STEPS.len())))
        }
    }
}

/// Returns the result of a step as one line.
fn summary(reports: &[Report]) -> String {
    let [report] = reports else {
        let shards = shards_lines(reports);
        return if shards.is_empty() { knee_line(reports) } else { shards.join("; ") };
    };
    let figures = report.figures().into_iter().filter(|name| !name.starts_with("cpu_"));
    let figures = figures.filter_map(|name| Some(format!("{name} {}", report.spread(&name)?)));
    let errors = (report.errors > 0).then(|| format!("{} errors", report.errors));
    figures.chain(report.shortfall().or(errors)).collect::<Vec<_>>().join("; ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_step_is_a_valid_command() {
        let node = NodeArgs {
            profile: vec!["laptop".into()],
            set: vec![("a".into(), "b".into())],
            config: Some("c".into()),
        };
        let output = OutputArgs { output: Output::Text };
        let args =
            Args { dir: "a dir".into(), minutes: 10.0, save: "r.json".into(), out: None, output, node };
        for (step, _) in STEPS {
            assert!(parse(args.words(step, -1.0)).is_ok(), "{step}");
        }
    }
}
