//! The journal of a campaign: a file from which the campaign can be continued, however it was stopped.
//!
//! The file has one JSON object on each line, and is only appended to. Each *part* of the campaign (one start of the
//! simulator) begins with a line that names its build and its options, and then has one line for each seed that has
//! ended. A last line without a newline was torn by a kill, so it is dropped and its seed runs again.

use super::build::Build;
use crate::report::{SeedReport, Summary};
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::fs::File;
use std::io::{self, BufRead, BufReader, Write};
use std::path::Path;

/// What all seeds of one part of a campaign have in common.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Part {
    pub(crate) build: Build,
    /// The options of the replay command, apart from the seed.
    pub(crate) options: String,
    /// Whether those options force a switch.
    pub(crate) has_overrides: bool,
}

#[derive(Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
enum Line {
    Part(Part),
    Seed(Box<SeedReport>),
}

/// A journal that is open for appending. No other campaign can open it meanwhile.
pub(crate) struct Journal {
    file: File,
    /// The faults and marks that this part has named. Later lines omit their counts of zero, which are most of a report.
    written_names: [BTreeSet<String>; 2],
}

impl Journal {
    /// Returns the summary of the seeds so far. A campaign may be appending to the journal meanwhile.
    pub(crate) fn read(path: &Path) -> io::Result<Summary> {
        Ok(replay(&File::open(path)?)?.summary)
    }

    /// Opens or creates a journal, and begins a new part in it. Also returns the summary of the earlier parts.
    pub(crate) fn open(path: &Path, part: &Part) -> io::Result<(Journal, Summary)> {
        let file = File::options().read(true).append(true).create(true).open(path)?;
        file.try_lock()
            .map_err(|error| io::Error::other(format!("another campaign may be using it: {error}")))?;
        let Contents { summary, options, intact_bytes } = replay(&file)?;
        if let Some(options) = options.filter(|options| *options != part.options) {
            let described =
                if options.is_empty() { "no options".into() } else { format!("the options `{options}`") };
            let message = format!("its seeds ran with {described}. Do the same, or use another journal");
            return Err(io::Error::other(message));
        }
        file.set_len(intact_bytes)?;
        let mut journal = Journal { file, written_names: Default::default() };
        journal.append(&Line::Part(part.clone()))?;
        Ok((journal, summary))
    }

    /// Records a seed. A failure is flushed to the disk, because it may have taken hours to find.
    pub(crate) fn add(&mut self, report: &SeedReport) -> io::Result<()> {
        let mut report = Box::new(report.clone());
        for (counts, written_names) in
            [&mut report.faults, &mut report.marks].into_iter().zip(&mut self.written_names)
        {
            counts.retain(|name, count| written_names.insert(name.clone()) || *count > 0);
        }
        let has_failed = report.failure.is_some();
        self.append(&Line::Seed(report))?;
        if has_failed { self.file.sync_data() } else { Ok(()) }
    }

    fn append(&mut self, line: &Line) -> io::Result<()> {
        self.file.write_all((serde_json::to_string(line)? + "\n").as_bytes())
    }
}

#[derive(Default)]
struct Contents {
    summary: Summary,
    /// The options of the parts, if there is one.
    options: Option<String>,
    /// The length of the complete lines.
    intact_bytes: u64,
}

fn replay(file: &File) -> io::Result<Contents> {
    if !file.metadata()?.is_file() {
        return Err(io::Error::other("it is not a regular file"));
    }
    let mut contents = Contents::default();
    let mut reader = BufReader::new(file);
    for number in 1_u64.. {
        let mut line = Vec::new();
        reader.read_until(b'\n', &mut line)?;
        // Any other unterminated text is not from a journal, and must not be truncated.
        let is_torn = line.last() != Some(&b'\n') && (number > 1 || line.starts_with(b"{\"part\":"));
        if line.is_empty() || is_torn {
            break;
        }
        match serde_json::from_slice(&line) {
            Ok(Line::Part(part)) => {
                contents.summary.begin_part(&part);
                contents.options = Some(part.options);
            }
            Ok(Line::Seed(report)) => contents.summary.add(&report),
            Err(error) => {
                return Err(io::Error::other(format!("line {number} is not from a journal: {error}")));
            }
        }
        contents.intact_bytes += line.len() as u64;
    }
    Ok(contents)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn part(checksum: &str) -> Part {
        Part { build: Build { checksum: checksum.into(), commit: "unknown".into() }, ..Part::default() }
    }

    fn report(seed: u64, faults: &[(&str, u64)]) -> SeedReport {
        let faults = faults.iter().map(|(name, count)| ((*name).to_owned(), *count)).collect();
        SeedReport { faults, ..SeedReport::passed(seed) }
    }

    #[test]
    fn journal_continues_after_being_cut_at_any_byte_of_its_last_line() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("journal");
        let (mut journal, mut expected) = Journal::open(&path, &part("a")).unwrap();
        expected.begin_part(&part("a"));
        for report in
            [report(0, &[("x", 0), ("y", 0)]), report(1, &[("x", 2), ("y", 0)]), SeedReport::failed(2, 7)]
        {
            journal.add(&report).unwrap();
            expected.add(&report);
        }
        let intact_bytes = path.metadata().unwrap().len() as usize;
        journal.add(&report(3, &[])).unwrap();
        let bytes = std::fs::read(&path).unwrap();
        for length in intact_bytes..bytes.len() {
            // A new file each time, because a process that another test starts may briefly inherit the lock.
            let path = dir.path().join(length.to_string());
            std::fs::write(&path, &bytes[..length]).unwrap();
            let (mut journal, summary) = Journal::open(&path, &part("a")).unwrap();
            assert_eq!(summary, expected);
            journal.add(&report(3, &[])).unwrap();
            assert_eq!(Journal::read(&path).unwrap().seeds, 4);
        }
    }

    #[test]
    fn journal_rejects_second_campaign_other_options_and_foreign_file() {
        let dir = tempfile::tempdir().unwrap();
        let [path, copy] = ["journal", "copy"].map(|name| dir.path().join(name));
        let _open = Journal::open(&path, &part("a")).unwrap();
        assert!(Journal::open(&path, &part("a")).is_err());
        std::fs::copy(&path, &copy).unwrap();
        assert!(Journal::open(&copy, &Part { options: "--seconds 5".into(), ..part("a") }).is_err());
        std::fs::write(&copy, "notes").unwrap();
        assert!(Journal::open(&copy, &part("a")).is_err());
        assert_eq!(std::fs::read(&copy).unwrap(), b"notes");
    }

    #[test]
    fn later_build_need_not_fire_fault_that_it_no_longer_has() {
        let mut summary = Summary::default();
        summary.begin_part(&part("a"));
        summary.add(&report(0, &[("fired", 1), ("old name", 0)]));
        summary.begin_part(&part("b"));
        summary.add(&report(1, &[("fired", 0), ("new name", 0)]));
        assert_eq!(summary.faults, [("fired".into(), 1), ("new name".into(), 0)].into());
    }
}
