//! Creates and builds the scratch copy: the source with every bug inserted as a runtime switch.
//!
//! A switch only wraps the original text and adds no lines. Switches can therefore be nested, and line numbers in
//! messages match those of the repository.

use crate::Result;
use crate::process;
use crate::source::{self, Source};
use crate::table::Bug;
use serde_json::Value;
use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

/// The environment variable that names the bug to switch on.
pub(crate) const SWITCH_ENV_VAR: &str = "TIDELOG_SEEDED_BUG";
/// The package of the simulator binary, which runs seeds.
const SIMULATOR_PACKAGE: &str = "tools/test/simulator";
const SIMULATOR_BINARY: &str = "tidelog-simulator";
/// The package whose integration tests contain the protocol fuzzer.
const FUZZER_PACKAGE: &str = "engine/consensus";
const BUILD_TIME_MAX: Duration = Duration::from_secs(3600);

/// The executables that the build produced.
pub(crate) struct Executables {
    /// The simulator binary, which runs seeds.
    pub(crate) simulator: PathBuf,
    /// Each test binary, and the directory of its package.
    pub(crate) tests: Vec<(PathBuf, PathBuf)>,
}

/// Writes the scratch copy below `work_dir`, and builds the simulator and the tests of the packages that the bugs refer
/// to. With `seeds_only`, it builds only the simulator and the protocol fuzzer, and optimises them as for a campaign.
pub(crate) fn build(work_dir: &Path, source: &Source, bugs: &[Bug], seeds_only: bool) -> Result<Executables> {
    let tree = work_dir.join("tree");
    sync_tree(&tree, &with_switches(source, bugs)?)?;
    let mut packages = BTreeSet::from([Path::new(SIMULATOR_PACKAGE)]);
    let mut cargo = Command::new(std::env::var_os("CARGO").unwrap_or("cargo".into()));
    cargo.current_dir(&tree).args(["build", "--locked", "--message-format=json", "--bin", SIMULATOR_BINARY]);
    if seeds_only {
        packages.insert(Path::new(FUZZER_PACKAGE));
        cargo.args(["--release", "--features=tidelog-simulator/testing", "--test=it"]);
    } else {
        for test in bugs.iter().filter_map(Bug::test) {
            packages.insert(source.package_of_test(test)?);
        }
        cargo.args(["--features=tidelog-simulator/enabled", "--tests"]);
    }
    cargo.arg("--target-dir").arg(work_dir.join("target"));
    for package in packages {
        let manifest: toml::Table = toml::from_slice(&source.files[&package.join("Cargo.toml")])?;
        let name = manifest.get("package").and_then(|package| package.get("name")?.as_str());
        cargo.args(["--package", name.ok_or(format!("{} is no package", package.display()))?]);
    }
    let log = work_dir.join("build.log");
    let build_outcome = process::run(&mut cargo, &log, BUILD_TIME_MAX)?;
    let mut simulator = None;
    let mut tests = Vec::new();
    let mut errors = String::new();
    for message in build_outcome.output.lines().filter_map(|line| serde_json::from_str::<Value>(line).ok()) {
        let path = |key: &str| message[key].as_str().map(PathBuf::from);
        if message["message"]["level"] == "error" {
            errors += message["message"]["rendered"].as_str().unwrap_or_default();
        } else if let (Some(executable), Some(manifest)) = (path("executable"), path("manifest_path")) {
            if message["profile"]["test"] == true {
                tests.push((executable, manifest.with_file_name("")));
            } else if message["target"]["name"] == SIMULATOR_BINARY {
                simulator = Some(executable);
            }
        }
    }
    match simulator.filter(|_| build_outcome.passed == Some(true)) {
        Some(simulator) => Ok(Executables { simulator, tests }),
        None => Err(format!("the copy with the bugs was not built; see {}\n{errors}", log.display()).into()),
    }
}

/// Returns the contents of all files, with the switches inserted.
fn with_switches(source: &Source, bugs: &[Bug]) -> Result<BTreeMap<PathBuf, Vec<u8>>> {
    // For each file: the byte offset of an insertion, its rank among insertions at the same offset, and its text.
    let mut insertions = BTreeMap::<&Path, Vec<(usize, isize, String)>>::new();
    for Bug { name, edits, .. } in bugs {
        for edit in edits {
            let (path, range) = source.find(edit).map_err(|error| format!("bugs.toml: {name}: {error}"))?;
            // A switch around an expression needs parentheses, but a switch around a statement does not.
            let (open, close) = if edit.text.trim_end().ends_with(';') { ("", "") } else { ("(", ")") };
            let faulty = edit.faulty.replace('\n', " ");
            let prefix = format!("{open}if seeded_bug({name:?}) {{ {faulty} }} else {{ ");
            // When switches are nested, the switch around the longer text opens first and closes last.
            let length = range.len().cast_signed();
            let file_insertions = insertions.entry(path).or_default();
            file_insertions.push((range.start, isize::MAX - length, prefix));
            file_insertions.push((range.end, length, format!(" }}{close}")));
        }
    }
    let switch_function = format!(
        "\nfn seeded_bug(name: &str) -> bool {{
            static ON: std::sync::OnceLock<String> = std::sync::OnceLock::new();
            ON.get_or_init(|| std::env::var({SWITCH_ENV_VAR:?}).unwrap_or_default()) == name
        }}\n"
    );
    let mut files = source.files.clone();
    for (path, mut insertions) in insertions {
        let bytes = files.get_mut(path).expect("the text was found in this file");
        insertions.sort();
        for (offset, _, text) in insertions.into_iter().rev() {
            bytes.splice(offset..offset, text.bytes());
        }
        bytes.extend(switch_function.bytes());
    }
    Ok(files)
}

/// Makes `tree` contain exactly these files. An unchanged file keeps its modification time, so that it is not rebuilt.
fn sync_tree(tree: &Path, files: &BTreeMap<PathBuf, Vec<u8>>) -> Result<()> {
    for (path, bytes) in files {
        let path = tree.join(path);
        if !std::fs::read(&path).is_ok_and(|existing| existing == *bytes) {
            std::fs::create_dir_all(path.with_file_name(""))?;
            std::fs::write(path, bytes)?;
        }
    }
    for path in source::list_files(tree)?.iter().filter(|path| !files.contains_key(*path)) {
        std::fs::remove_file(tree.join(path))?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nested_switches_preserve_line_numbers() {
        let bug = |name: &str, text: &str, faulty: &str| -> Bug {
            let edits = format!("[{{ text = {text:?}, faulty = {faulty:?} }}]");
            let row =
                format!("name = {name:?}\nrule = ''\ninvariants = [1]\ncaught_by = 'seeds'\nedits = {edits}");
            toml::from_str(&row).unwrap()
        };
        let path = PathBuf::from("net/server/src/a.rs");
        let source = Source::new([(path.clone(), b"a\n.b();".to_vec())].into());
        let bugs = [bug("inner", "a", "c\n.d"), bug("outer", "a.b();", "")];
        let written =
            String::from_utf8(with_switches(&source, &bugs).unwrap().remove(&path).unwrap()).unwrap();
        let first_line = r#"if seeded_bug("outer") {  } else { (if seeded_bug("inner") { c .d } else { a })"#;
        assert_eq!(Vec::from_iter(written.lines().take(2)), [first_line, ".b(); }"]);
    }
}
