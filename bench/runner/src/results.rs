//! A result file: the reports of one or more runs, as one JSON document.

use crate::error::BenchError;
use crate::report::Report;
use serde::{Deserialize, Serialize};
use std::fs;
use std::io::{Read, Write};
use std::path::{Path, PathBuf};

/// The value of the field `format`.
pub const FORMAT: &str = "tidelog-bench/1";
/// The size of the largest file that is read.
const FILE_BYTES_MAX: u64 = 256 << 20;

/// The content of a result file. A sweep is several reports that differ only in the offered rate.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub struct Results {
    format: String,
    /// The reports, in the order in which they were made.
    pub reports: Vec<Report>,
}

impl Results {
    /// The beginning of every file that [`Results::save`] writes.
    pub const HEAD: &str = r#"{"format":"tidelog-bench/"#;

    /// Collects reports.
    pub fn new(reports: Vec<Report>) -> Results {
        Results { format: FORMAT.to_owned(), reports }
    }

    /// Reads a result file. It has at least one report, and each report has a round and its totals.
    ///
    /// # Errors
    /// If the file cannot be read, is damaged, or has another format.
    pub fn load(path: &Path) -> Result<Results, BenchError> {
        let mut bytes = Vec::new();
        fs::File::open(path)
            .and_then(|file| file.take(FILE_BYTES_MAX).read_to_end(&mut bytes))
            .map_err(|source| BenchError::File { what: "cannot read", path: path.to_owned(), source })?;
        Results::parse(&bytes).map_err(|why| BenchError::Results { path: path.to_owned(), why })
    }

    fn parse(bytes: &[u8]) -> Result<Results, String> {
        let damaged = |error: serde_json::Error| format!("it is damaged or not JSON ({error})");
        let document: serde_json::Value = serde_json::from_slice(bytes).map_err(damaged)?;
        match document.get("format").and_then(|format| format.as_str()) {
            Some(FORMAT) => {}
            Some(other) => return Err(format!("its format is {other:?}, and this program reads {FORMAT:?}")),
            None => return Err("it has no field \"format\"".to_owned()),
        }
        // The text is parsed again, so that an error has a line and a column.
        let mut results: Results = serde_json::from_slice(bytes).map_err(damaged)?;
        if results.reports.is_empty() {
            return Err("it has no report".to_owned());
        }
        for (at, report) in results.reports.iter_mut().enumerate() {
            let named = document["reports"][at].get("workload").is_some();
            let present = [
                ("workload", named),
                ("name", !report.name.is_empty()),
                ("rounds", !report.rounds.is_empty()),
            ];
            if let Some((field, _)) = present.iter().find(|(_, present)| !present) {
                return Err(format!("report {} has no {field:?}", at + 1));
            }
            report.complete();
        }
        Ok(results)
    }

    /// Writes the file with [`write_whole`].
    ///
    /// # Errors
    /// If the file cannot be written.
    pub fn save(&self, path: &Path) -> Result<(), BenchError> {
        let text = serde_json::to_string(self).expect("a report has string keys");
        write_whole(path, (text + "\n").as_bytes())
    }
}

/// Writes a file atomically: `path` has either its old content or all of `bytes`, and no other file stays. A path that
/// is not a regular file, such as `/dev/stdout`, is written in place.
///
/// # Errors
/// If the file cannot be written.
pub fn write_whole(path: &Path, bytes: &[u8]) -> Result<(), BenchError> {
    if is_special(path) {
        return fs::write(path, bytes).map_err(|source| cannot_write(path, source));
    }
    let draft = draft_of(path);
    let written = fs::File::create(&draft)
        .and_then(|mut file| file.write_all(bytes).and_then(|()| file.sync_all()))
        .and_then(|()| fs::rename(&draft, path));
    written.map_err(|source| {
        drop(fs::remove_file(&draft));
        cannot_write(path, source)
    })
}

/// Checks that [`write_whole`] can create `path`, so that a wrong path fails before a long measurement.
///
/// # Errors
/// If `path` is a directory, or no file can be created beside it.
pub fn check_writable(path: &Path) -> Result<(), BenchError> {
    if path.is_dir() || path.as_os_str().as_encoded_bytes().ends_with(b"/") {
        return Err(cannot_write(path, std::io::ErrorKind::IsADirectory.into()));
    }
    if is_special(path) {
        return Ok(());
    }
    let draft = draft_of(path);
    fs::File::create(&draft)
        .and_then(|_| fs::remove_file(&draft))
        .map_err(|source| cannot_write(path, source))
}

/// Whether a rename would replace a link, a device or a pipe.
fn is_special(path: &Path) -> bool {
    fs::symlink_metadata(path).is_ok_and(|file| !file.is_file())
}

fn draft_of(path: &Path) -> PathBuf {
    path.with_file_name(format!("bench-{}-draft.scratch", std::process::id()))
}

fn cannot_write(path: &Path, source: std::io::Error) -> BenchError {
    BenchError::File { what: "cannot write", path: path.to_owned(), source }
}

#[cfg(test)]
mod tests {
    use super::*;

    const FOREIGN: &str = r#"{"format": "tidelog-bench/1", "reports": [{"workload": "append", "name": "rival",
        "shape": {"writers": 4, "payload_bytes": 100}, "rounds": [
        {"seconds": 1, "records": 10, "records_per_s": 10, "latency_us": {"p50": 5, "max": 9}},
        {"seconds": 1, "records": 30, "records_per_s": 30, "latency_us": {"p50": 7, "max": 8}}]}]}"#;

    #[test]
    fn a_foreign_file_needs_few_fields_and_survives_a_save() {
        let results = Results::parse(FOREIGN.as_bytes()).unwrap();
        let report = &results.reports[0];
        assert_eq!(
            (report.records, report.seconds, report.records_per_s, report.bytes_per_s),
            (40, 2.0, 20.0, 2000.0)
        );
        assert_eq!((report.latency_us.p50, report.latency_us.max), (6.0, 9.0));
        assert_eq!(report.figures(), ["records_per_s", "p50_us"]);
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("results.json");
        check_writable(&path).unwrap();
        results.save(&path).unwrap();
        assert_eq!(Results::load(&path).unwrap(), results);
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 1);
        assert!(check_writable(dir.path()).is_err() && check_writable(&path.join("below")).is_err());
        assert!(check_writable(&dir.path().join("missing/")).is_err());
    }

    #[test]
    fn each_defect_is_named() {
        let changed = |old: &str, new: &str| FOREIGN.replace(old, new);
        for (text, why) in [
            (FOREIGN[..100].to_owned(), "damaged or not JSON"),
            (String::new(), "damaged or not JSON"),
            ("[1]".to_owned(), "no field \"format\""),
            (changed("bench/1", "bench/2"), "its format is \"tidelog-bench/2\""),
            (changed("append", "dance"), "unknown variant `dance`"),
            (changed("\"workload\"", "\"load\""), "report 1 has no \"workload\""),
            (changed("\"rounds\"", "\"laps\""), "report 1 has no \"rounds\""),
            (changed("\"records\": 10", "\"records\": -1"), "line 3"),
            (r#"{"format": "tidelog-bench/1", "reports": []}"#.to_owned(), "no report"),
        ] {
            let said = Results::parse(text.as_bytes()).unwrap_err();
            assert!(said.contains(why), "{why:?} is not in {said:?}");
        }
    }
}
