//! `tidelog bench suite`: runs all workloads on one host, within a time budget.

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
use tidelog_runner::results::write_atomically;
use tidelog_runner::{Report, Results, clock};

pub(super) const EXAMPLES: &str = "Examples:
  tidelog bench suite --dir .
  tidelog bench suite --dir . --profile nvme --minutes 3 --save nvme.json

Each step is a `tidelog bench` command, which is printed so that you can repeat it on its own. If a step fails, the \
exit code is 1, and the result file and the page contain the other steps.";

#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Directory on the disk to measure. The nodes' data is deleted afterwards
    #[arg(long, value_name = "DIR")]
    dir: PathBuf,
    /// Approximate duration of the whole suite, in minutes. It takes at least one or two minutes
    #[arg(long, value_name = "MINUTES", default_value_t = 10.0)]
    minutes: f64,
    /// Write the results to this JSON file
    #[arg(long, value_name = "FILE", default_value = "tidelog-bench.json")]
    save: PathBuf,
    /// Write the HTML page to this file. Default: the name of the result file, with the extension .html
    #[arg(long, value_name = "FILE")]
    out: Option<PathBuf>,
    #[command(flatten)]
    output: OutputArgs,
    #[command(flatten)]
    node: NodeArgs,
}

/// The steps: the arguments of a `tidelog bench` command, and its share of the time budget, in units of one ordinary
/// run. `SIZE` is a placeholder for a data size that shrinks in a short suite.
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
    ("read --scan SIZE --stream", 1.0),
    ("read --scan SIZE --stream --closed 10", 1.0),
    ("mixed --scan SIZE", 1.0),
    ("recovery --size SIZE", 1.0),
    ("append --nodes 3 --closed 1", 1.0),
    ("append --nodes 3 --closed 16", 1.0),
    ("append --nodes 3 --pipelined 1024", 1.0),
    ("append --nodes 3 --pipelined 4096 --writer --payload 128B", 1.0),
    ("sweep --nodes 3", SWEEP_RUNS),
    ("read --nodes 3 --consistency linearizable", 1.0),
    ("read --nodes 3 --consistency stale", 1.0),
    ("tail --nodes 3", 1.0),
    ("tail --nodes 3 --tails 1 --rate 20", 1.0),
    ("tail --nodes 3 --tails 1 --rate 20 --follower", 1.0),
    ("failover", 1.0),
    ("failover --freeze", 1.0),
];
/// The time share of a sweep, which raises the append rate from run to run. It has about twelve runs, each a third as
/// long as an ordinary run.
const SWEEP_RUNS: f64 = 4.0;
/// The fraction of a run's time that is measured. The rest is spent on the raw-device baseline, the warm-ups and
/// startup.
const MEASURED_SHARE: f64 = 0.55;

/// The command line of one step.
#[derive(Parser)]
struct Step {
    #[command(subcommand)]
    workload: Workload,
}

impl Args {
    /// Returns the command-line arguments of a step, given that an ordinary run should take about `seconds`.
    fn step_args(&self, step: &str, seconds: f64) -> Vec<OsString> {
        // `sweep` and `shards` consist of several shorter runs. The numbers of rounds are the workloads' defaults.
        let (measured_share, rounds) = if step.starts_with("sweep") || step == "shards" {
            (MEASURED_SHARE / 3.0, 3.0)
        } else {
            (MEASURED_SHARE, 5.0)
        };
        let round_seconds = (seconds * measured_share / rounds).max(0.1);
        // 512 MiB for the default of 10 minutes, and proportionally less for a shorter suite.
        let size = format!("{:.0}MiB", (self.minutes * 51.2).clamp(8.0, 512.0));
        // `--settle` runs the load before the measurement until the WAL reuses its segments. A short suite has no time
        // for that.
        let settle_seconds =
            if step.starts_with("append") && self.minutes >= 5.0 { seconds.max(0.0) } else { 0.0 };
        let line = format!(
            "{} --settle {settle_seconds:.0} --seconds {:.1} --warmup {:.2}",
            step.replace("SIZE", &size),
            round_seconds * rounds,
            round_seconds / 6.0
        );
        let mut argv: Vec<OsString> = line.split(' ').map(OsString::from).collect();
        let mut push_flag = |name: &str, value: OsString| argv.extend([name.into(), value]);
        push_flag("--dir", self.dir.clone().into());
        self.node.config.iter().for_each(|path| push_flag("--config", path.into()));
        self.node.profile.iter().for_each(|profile| push_flag("--profile", profile.into()));
        self.node.set.iter().for_each(|(key, value)| push_flag("--set", format!("{key}={value}").into()));
        argv
    }
}

fn parse_workload(argv: Vec<OsString>) -> Result<Workload, Failure> {
    Ok(Step::try_parse_from([OsString::from("bench")].into_iter().chain(argv))
        .map_err(Failure::usage)?
        .workload)
}

pub(super) fn run(args: &Args) -> Result<Exit, Failure> {
    if !(args.minutes > 0.0 && args.minutes <= 1440.0) {
        return Err(Failure::usage("--minutes must be more than 0 and at most 1440"));
    }
    let page_path = args.out.clone().unwrap_or_else(|| args.save.with_extension("html"));
    if page_path == args.save {
        return Err(Failure::usage("the result file and the page have the same name")
            .advise("choose another name with --out"));
    }
    prepare_to_write(&args.save, Results::PREFIX)?;
    prepare_to_write(&page_path, Page::PREFIX)?;
    let (started_at, bar) = (clock::now(), Bar::new());
    let (mut reports, mut lines, mut failed_steps) = (Vec::new(), Vec::new(), 0);
    for (index, (step, _)) in STEPS.iter().enumerate() {
        // The remaining time is divided again at each step, so that nodes that start slowly do not lengthen the suite.
        let remaining_seconds = args.minutes * 60.0 - clock::now().since(started_at).as_secs_f64();
        let argv = args
            .step_args(step, remaining_seconds / STEPS[index..].iter().map(|(_, runs)| runs).sum::<f64>());
        let command = argv.join(" ".as_ref());
        bar.println(&format!("\nstep {} of {}: tidelog bench {}", index + 1, STEPS.len(), command.display()));
        let result = match parse_workload(argv)?.measure(&bar) {
            Ok((step_reports, _)) => {
                let result = summary(&step_reports);
                reports.extend(step_reports);
                result
            }
            // If even the first step fails, the setup is probably wrong, so the other steps are not tried.
            Err(failure) if index == 0 => return Err(failure),
            Err(failure) => {
                failure.report();
                failed_steps += 1;
                "failed".to_owned()
            }
        };
        lines.push(format!("{}\n    {result}", step.replace(" SIZE", "")));
    }
    drop(bar);
    lines.extend(note_lines(&reports));
    let results = Results::new(reports);
    let html = Page::new("Tidelog benchmark suite", &results.reports).html();
    let write_result = results.save(&args.save).and_then(|()| write_atomically(&page_path, html.as_bytes()));
    let mut out = Printer::new();
    match args.output.output {
        Output::Json => results.reports.iter().try_for_each(|report| out.object(report))?,
        Output::Text => {
            out.line("Each figure is the median (lowest to highest) of its rounds.")?;
            lines.iter().try_for_each(|line| out.line(line))?;
            if write_result.is_ok() {
                out.line(format_args!("results  {}\npage     {}", args.save.display(), page_path.display()))?;
            }
        }
    }
    out.flush()?;
    write_result?;
    match failed_steps {
        0 => Ok(Exit::Success),
        _ => Err(Failure::failed(format!(
            "{failed_steps} of {} steps failed; see the errors above",
            STEPS.len()
        ))),
    }
}

/// Returns the result of a step as one line.
fn summary(reports: &[Report]) -> String {
    let [report] = reports else {
        let shards = shards_lines(reports);
        return if shards.is_empty() { knee_line(reports) } else { shards.join("; ") };
    };
    let figures = report.metric_names().into_iter().filter(|name| !name.starts_with("cpu_"));
    let figures = figures.filter_map(|name| Some(format!("{name} {}", report.spread(&name)?)));
    let errors = (report.errors > 0).then(|| format!("{} errors", report.errors));
    figures.chain(report.shortfall_warning().or(errors)).collect::<Vec<_>>().join("; ")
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
            // The time is negative when the suite has overrun its budget.
            assert!(parse_workload(args.step_args(step, -1.0)).is_ok(), "{step}");
        }
    }
}
