//! A result file: the reports of one or more runs, as one JSON document.

use crate::error::BenchError;
use crate::report::Report;
use serde::{Deserialize, Serialize};
use std::fs;
use std::io::{Read, Write};
use std::path::{Path, PathBuf};

/// The value of the field `format`.
pub const FORMAT: &str = "tidelog-bench/1";
/// The maximum size of a result file that can be loaded.
const FILE_BYTES_MAX: u64 = 256 << 20;

/// The contents of a result file. A rate sweep is stored as several reports that differ only in the offered rate.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub struct Results {
    format: String,
    /// The reports, in the order in which they were measured.
    pub reports: Vec<Report>,
}

impl Results {
    /// The prefix of every file that [`Results::save`] writes.
    pub const PREFIX: &str = r#"{"format":"tidelog-bench/"#;

    /// Wraps `reports` for saving.
    pub fn new(reports: Vec<Report>) -> Results {
        Results { format: FORMAT.to_owned(), reports }
    }

    /// Reads a result file. The result has at least one report, and each report has at least one round and its totals
    /// filled in.
    ///
    /// # Errors
    /// If the file cannot be read, is corrupt, or has a different format.
    pub fn load(path: &Path) -> Result<Results, BenchError> {
        let mut bytes = Vec::new();
        fs::File::open(path)
            .and_then(|file| file.take(FILE_BYTES_MAX).read_to_end(&mut bytes))
            .map_err(|source| BenchError::File { operation: "cannot read", path: path.to_owned(), source })?;
        Results::parse(&bytes).map_err(|reason| BenchError::Results { path: path.to_owned(), reason })
    }

    fn parse(bytes: &[u8]) -> Result<Results, String> {
        let parse_error = |error: serde_json::Error| format!("it is corrupt or not JSON ({error})");
        let document: serde_json::Value = serde_json::from_slice(bytes).map_err(parse_error)?;
        match document.get("format").and_then(|format| format.as_str()) {
            Some(FORMAT) => {}
            Some(other) => return Err(format!("its format is {other:?}, but this version reads {FORMAT:?}")),
            None => return Err("it has no field \"format\"".to_owned()),
        }
        // The text is parsed again, so that an error has a line and a column.
        let mut results: Results = serde_json::from_slice(bytes).map_err(parse_error)?;
        if results.reports.is_empty() {
            return Err("it has no report".to_owned());
        }
        for (index, report) in results.reports.iter_mut().enumerate() {
            let has_workload = document["reports"][index].get("workload").is_some();
            let required_fields = [
                ("workload", has_workload),
                ("name", !report.name.is_empty()),
                ("rounds", !report.rounds.is_empty()),
            ];
            if let Some((field, _)) = required_fields.iter().find(|(_, is_present)| !is_present) {
                return Err(format!("report {} has no {field:?}", index + 1));
            }
            report.fill_missing_totals();
        }
        Ok(results)
    }

    /// Writes the file atomically, using [`write_atomically`].
    ///
    /// # Errors
    /// If the file cannot be written.
    pub fn save(&self, path: &Path) -> Result<(), BenchError> {
        let text = serde_json::to_string(self).expect("all map keys of a report are strings");
        write_atomically(path, (text + "\n").as_bytes())
    }
}

/// Writes a file atomically, so that `path` has either its old content or all of `bytes`, and no temporary file is left
/// behind. A path that is not a regular file, such as `/dev/stdout`, is written in place.
///
/// # Errors
/// If the file cannot be written.
pub fn write_atomically(path: &Path, bytes: &[u8]) -> Result<(), BenchError> {
    if is_special_file(path) {
        return fs::write(path, bytes).map_err(|source| write_error(path, source));
    }
    let temp_path = temp_path_for(path);
    let result = fs::File::create(&temp_path)
        .and_then(|mut file| file.write_all(bytes).and_then(|()| file.sync_all()))
        .and_then(|()| fs::rename(&temp_path, path));
    result.map_err(|source| {
        drop(fs::remove_file(&temp_path));
        write_error(path, source)
    })
}

/// Checks that [`write_atomically`] can create `path`, so that a bad path fails before a long measurement rather than
/// after it.
///
/// # Errors
/// If `path` is a directory, or no file can be created in its parent directory.
pub fn check_writable(path: &Path) -> Result<(), BenchError> {
    if path.is_dir() || path.as_os_str().as_encoded_bytes().ends_with(b"/") {
        return Err(write_error(path, std::io::ErrorKind::IsADirectory.into()));
    }
    if is_special_file(path) {
        return Ok(());
    }
    let temp_path = temp_path_for(path);
    fs::File::create(&temp_path)
        .and_then(|_| fs::remove_file(&temp_path))
        .map_err(|source| write_error(path, source))
}

/// Whether `path` is a symlink, a device or a pipe, which a rename would replace.
fn is_special_file(path: &Path) -> bool {
    fs::symlink_metadata(path).is_ok_and(|file| !file.is_file())
}

fn temp_path_for(path: &Path) -> PathBuf {
    path.with_file_name(format!("bench-{}-draft.scratch", std::process::id()))
}

fn write_error(path: &Path, source: std::io::Error) -> BenchError {
    BenchError::File { operation: "cannot write", path: path.to_owned(), source }
}

#[cfg(test)]
mod tests {
    use super::*;

    const THIRD_PARTY_FILE: &str = r#"{"format": "tidelog-bench/1", "reports": [{"workload": "append", "name": "competitor",
        "shape": {"writers": 4, "payload_bytes": 100}, "rounds": [
        {"seconds": 1, "records": 10, "records_per_s": 10, "latency_us": {"p50": 5, "max": 9}},
        {"seconds": 1, "records": 30, "records_per_s": 30, "latency_us": {"p50": 7, "max": 8}}]}]}"#;

    #[test]
    fn minimal_third_party_file_loads_and_round_trips() {
        let results = Results::parse(THIRD_PARTY_FILE.as_bytes()).unwrap();
        let report = &results.reports[0];
        assert_eq!(
            (report.records, report.seconds, report.records_per_s, report.bytes_per_s),
            (40, 2.0, 20.0, 2000.0)
        );
        assert_eq!((report.latency_us.p50, report.latency_us.max), (6.0, 9.0));
        assert_eq!(report.metric_names(), ["records_per_s", "p50_us"]);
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
    fn parse_error_names_each_problem() {
        let file_with_replacement = |old: &str, new: &str| THIRD_PARTY_FILE.replace(old, new);
        for (text, reason) in [
            (THIRD_PARTY_FILE[..100].to_owned(), "corrupt or not JSON"),
            (String::new(), "corrupt or not JSON"),
            ("[1]".to_owned(), "no field \"format\""),
            (file_with_replacement("bench/1", "bench/2"), "its format is \"tidelog-bench/2\""),
            (file_with_replacement("append", "dance"), "unknown variant `dance`"),
            (file_with_replacement("\"workload\"", "\"load\""), "report 1 has no \"workload\""),
            (file_with_replacement("\"rounds\"", "\"laps\""), "report 1 has no \"rounds\""),
            (file_with_replacement("\"records\": 10", "\"records\": -1"), "line 3"),
            (r#"{"format": "tidelog-bench/1", "reports": []}"#.to_owned(), "no report"),
        ] {
            let message = Results::parse(text.as_bytes()).unwrap_err();
            assert!(message.contains(reason), "{reason:?} is not in {message:?}");
        }
    }
}
