//! `tidelog bench report`: renders result files as one HTML page, or as individual SVG files.
//!
//! A result file has one report for each run. A report names the system that was measured, its workload and its *shape*
//! (the parameters of the load).

use super::prepare_to_write;
use crate::failure::{Exit, Failure};
use crate::output::{Output, OutputArgs, Printer};
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use tidelog_runner::merge::merge;
use tidelog_runner::page::Page;
use tidelog_runner::results::write_atomically;
use tidelog_runner::{Report, Results};

pub(crate) const EXAMPLES: &str = "Examples:
  tidelog bench report sweep.json --out sweep.html
  tidelog bench report before.json after.json --out both.html
  tidelog bench report load1.json load2.json load3.json --out all.html --save all.json
  tidelog bench report report/report.json --svg plots --only timeline

Result files are written by a benchmark's --save flag and by `tidelog demo`. Runs with the same workload and load are \
shown side by side. If two files have runs with the same name and load, the file name is added to tell them apart.

Runs of several load generators that had the same --start-at are merged into one, by adding up their latency \
histograms. The exit code is 1 if such a run is listed twice, used different settings, started more than 100 ms late, \
or had a clock more than 100 ms off the cluster's.";

/// The maximum number of reports on one page.
const REPORTS_MAX: usize = 2000;

#[derive(Debug, clap::Args)]
#[command(group = clap::ArgGroup::new("target").required(true).multiple(true))]
pub(crate) struct Args {
    /// Result files
    #[arg(value_name = "FILE", required = true)]
    files: Vec<PathBuf>,
    /// Write a self-contained HTML page to this file
    #[arg(long, value_name = "FILE.html", group = "target")]
    out: Option<PathBuf>,
    /// Write each plot as an SVG file into this directory. The plots work on light and dark backgrounds
    #[arg(long, value_name = "DIR", group = "target")]
    svg: Option<PathBuf>,
    /// Write the runs, after merging, to this result file
    #[arg(long, value_name = "FILE", group = "target")]
    save: Option<PathBuf>,
    /// Write only the SVG files whose names contain this text
    #[arg(long, value_name = "TEXT", requires = "svg")]
    only: Option<String>,
    /// Title of the page
    #[arg(long, value_name = "TEXT", default_value = "Tidelog benchmark")]
    title: String,
    #[command(flatten)]
    output: OutputArgs,
}

pub(crate) fn run(args: Args) -> Result<Exit, Failure> {
    let loaded = args.files.iter().map(|path| Ok((path.as_path(), Results::load(path)?.reports)));
    let mut files: Vec<_> = loaded.collect::<Result<_, Failure>>()?;
    let merged_reports = take_and_merge_simultaneous_runs(&mut files)?;
    let reports = [concat_reports(files), merged_reports].concat();
    if reports.len() > REPORTS_MAX {
        let message =
            format!("the files have {} reports, and a page has at most {REPORTS_MAX}", reports.len());
        return Err(Failure::usage(message).advise("pass fewer files"));
    }
    args.out.as_deref().map(|out| prepare_to_write(out, Page::PREFIX)).transpose()?;
    if let Some(save) = &args.save {
        let existing_file = save.canonicalize().ok();
        if existing_file.is_some() && args.files.iter().any(|path| path.canonicalize().ok() == existing_file)
        {
            return Err(Failure::usage(format!("--save would overwrite the input file {}", save.display()))
                .advise("choose another file name"));
        }
        prepare_to_write(save, Results::PREFIX)?;
        Results::new(reports.clone()).save(save)?;
    }

    let page = Page::new(&args.title, &reports);
    let mut output_files = Vec::from_iter(args.out.map(|path| (path, page.html())));
    if let Some(dir) = &args.svg {
        let only = args.only.as_deref().unwrap_or("");
        let plots: Vec<_> = page.plots().iter().filter(|plot| plot.name.contains(only)).collect();
        if plots.is_empty() {
            let names: Vec<&str> = page.plots().iter().map(|plot| plot.name.as_str()).collect();
            return Err(match names[..] {
                [] => Failure::usage("the reports have nothing to plot")
                    .advise("use --out to write their tables as an HTML page"),
                _ => Failure::usage(format!("no plot has {only:?} in its name"))
                    .advise(format!("choose from {}", names.join(", "))),
            });
        }
        std::fs::create_dir_all(dir)
            .map_err(|e| Failure::failed(format!("cannot create {}: {e}", dir.display())))?;
        output_files
            .extend(plots.iter().map(|plot| (dir.join(format!("{}.svg", plot.name)), plot.svg.clone())));
    }

    output_files.iter().try_for_each(|(path, text)| write_atomically(path, text.as_bytes()))?;
    let mut out = Printer::new();
    for (path, text) in &output_files {
        match args.output.output {
            Output::Json => {
                out.object(&serde_json::json!({"file": path.to_string_lossy(), "size_bytes": text.len()}))?
            }
            _ => out.line(path.display())?,
        }
    }
    out.flush()?;
    Ok(Exit::Success)
}

/// Removes the runs from `files` that share their `--start-at` with another run, and returns one merged report for each
/// such start time.
fn take_and_merge_simultaneous_runs(files: &mut [(&Path, Vec<Report>)]) -> Result<Vec<Report>, Failure> {
    let start_of = |report: &Report| {
        let generator = report.generator.as_ref().filter(|generator| !generator.seconds.is_empty());
        generator.map(|generator| generator.start_at_ms)
    };
    let mut runs_by_start: BTreeMap<u64, Vec<(String, Report)>> = BTreeMap::new();
    for (path, reports) in files.iter() {
        for report in reports {
            if let Some(start) = start_of(report) {
                runs_by_start.entry(start).or_default().push((path.display().to_string(), report.clone()));
            }
        }
    }
    runs_by_start.retain(|_, runs| runs.len() > 1);
    for (_, reports) in files {
        reports.retain(|report| start_of(report).is_none_or(|start| !runs_by_start.contains_key(&start)));
    }
    runs_by_start.values().map(|runs| Ok(merge(runs)?)).collect()
}

/// Concatenates the reports of all files. If two files have the same subject under the same load, the file name is
/// appended to the subject's name to tell them apart.
fn concat_reports(files: Vec<(&Path, Vec<Report>)>) -> Vec<Report> {
    let mut ambiguous_names = std::collections::BTreeSet::new();
    for (index, (_, reports)) in files.iter().enumerate() {
        let earlier_reports = || files[..index].iter().flat_map(|(_, reports)| reports);
        let is_repeated = |a: &&Report| {
            earlier_reports().any(|b| (&a.name, a.workload, &a.shape) == (&b.name, b.workload, &b.shape))
        };
        ambiguous_names.extend(reports.iter().filter(is_repeated).map(|report| report.name.clone()));
    }
    let stems: std::collections::BTreeSet<_> = files.iter().map(|(path, _)| path.file_stem()).collect();
    let are_stems_distinct = stems.len() == files.len();
    let mut all_reports = Vec::new();
    for (path, mut reports) in files {
        let file = path.file_stem().filter(|_| are_stems_distinct).unwrap_or(path.as_os_str());
        for report in reports.iter_mut().filter(|report| ambiguous_names.contains(&report.name)) {
            report.name = format!("{} ({})", report.name, file.display());
        }
        all_reports.append(&mut reports);
    }
    all_reports
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn duplicate_subject_is_qualified_with_file_name() {
        // Takes the path and the only subject of each file, and returns the subjects' names on the page.
        let names = |files: [(&'static str, &str); 3]| {
            let file = |(path, name): (&'static str, &str)| {
                (Path::new(path), vec![Report { name: name.into(), ..Report::default() }])
            };
            concat_reports(files.map(file).to_vec()).into_iter().map(|report| report.name).collect::<Vec<_>>()
        };
        assert_eq!(
            names([("d/old.json", "t"), ("new.json", "t"), ("x.json", "e")]),
            ["t (old)", "t (new)", "e"]
        );
        assert_eq!(
            names([("a/r.json", "t"), ("b/r.json", "t"), ("x", "e")]),
            ["t (a/r.json)", "t (b/r.json)", "e"]
        );
    }
}
