//! The scratch copy: the source with all bugs as switches, and its one build.
//!
//! A switch is only inserted around the original text, and within its lines. So switches may be nested, and the
//! line numbers in messages are those of the repository.

use crate::Result;
use crate::process;
use crate::source::{self, Source};
use crate::table::Bug;
use serde_json::Value;
use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

/// The environment variable with the name of the bug that is switched on.
pub(crate) const SWITCH: &str = "TIDELOG_SEEDED_BUG";
/// The package with the program that runs seeds.
const SIMULATOR: &str = "tools/test/simulator";
const RUNNER: &str = "tidelog-simulator";
const BUILD_TIME_MAX: Duration = Duration::from_secs(3600);

/// The result of the build.
pub(crate) struct Programs {
    /// The program that runs seeds.
    pub(crate) runner: PathBuf,
    /// Each test program, and the folder of its package.
    pub(crate) tests: Vec<(PathBuf, PathBuf)>,
}

/// Writes the copy below `folder`, and builds the runner of seeds and the tests of the packages that the table needs.
pub(crate) fn build(folder: &Path, source: &Source, bugs: &[Bug]) -> Result<Programs> {
    let tree = folder.join("tree");
    write(&tree, &with_switches(source, bugs)?)?;
    let mut packages = BTreeSet::from([Path::new(SIMULATOR)]);
    for test in bugs.iter().filter_map(Bug::test) {
        packages.insert(source.package_of_test(test)?);
    }
    let mut cargo = Command::new(std::env::var_os("CARGO").unwrap_or("cargo".into()));
    cargo.current_dir(&tree).args([
        "build",
        "--locked",
        "--message-format=json",
        "--features=tidelog-simulator/enabled",
        "--tests",
        "--bin",
        RUNNER,
    ]);
    cargo.arg("--target-dir").arg(folder.join("target"));
    for package in packages {
        let manifest: toml::Table = toml::from_slice(&source.files[&package.join("Cargo.toml")])?;
        let name = manifest.get("package").and_then(|package| package.get("name")?.as_str());
        cargo.args(["--package", name.ok_or(format!("{} is no package", package.display()))?]);
    }
    let log = folder.join("build.log");
    let built = process::run(&mut cargo, &log, BUILD_TIME_MAX)?;
    let (mut runner, mut tests, mut errors) = (None, Vec::new(), String::new());
    for message in built.output.lines().filter_map(|line| serde_json::from_str::<Value>(line).ok()) {
        let path = |key: &str| message[key].as_str().map(PathBuf::from);
        if message["message"]["level"] == "error" {
            errors += message["message"]["rendered"].as_str().unwrap_or_default();
        } else if let (Some(program), Some(manifest)) = (path("executable"), path("manifest_path")) {
            if message["profile"]["test"] == true {
                tests.push((program, manifest.with_file_name("")));
            } else if message["target"]["name"] == RUNNER {
                runner = Some(program);
            }
        }
    }
    match runner.filter(|_| built.passed == Some(true)) {
        Some(runner) => Ok(Programs { runner, tests }),
        None => Err(format!("the copy with the bugs was not built; see {}\n{errors}", log.display()).into()),
    }
}

/// All files, with the switches.
fn with_switches(source: &Source, bugs: &[Bug]) -> Result<BTreeMap<PathBuf, Vec<u8>>> {
    // For each file: the place of an insertion, its rank among those at the same place, and its text.
    let mut insertions = BTreeMap::<&Path, Vec<(usize, isize, String)>>::new();
    for Bug { name, edits, .. } in bugs {
        for edit in edits {
            let (path, place) = source.find(edit).map_err(|error| format!("bugs.toml: {name}: {error}"))?;
            let (open, close) = if edit.text.trim_end().ends_with(';') { ("", "") } else { ("(", ")") };
            let faulty = edit.faulty.replace('\n', " ");
            let head = format!("{open}if seeded_bug({name:?}) {{ {faulty} }} else {{ ");
            // The longer text opens first and closes last.
            let (length, of_file) = (place.len().cast_signed(), insertions.entry(path).or_default());
            of_file.push((place.start, isize::MAX - length, head));
            of_file.push((place.end, length, format!(" }}{close}")));
        }
    }
    let function = format!(
        "\nfn seeded_bug(name: &str) -> bool {{
            static ON: std::sync::OnceLock<String> = std::sync::OnceLock::new();
            ON.get_or_init(|| std::env::var({SWITCH:?}).unwrap_or_default()) == name
        }}\n"
    );
    let mut files = source.files.clone();
    for (path, mut insertions) in insertions {
        let bytes = files.get_mut(path).expect("the text was found in this file");
        insertions.sort();
        for (at, _, text) in insertions.into_iter().rev() {
            bytes.splice(at..at, text.bytes());
        }
        bytes.extend(function.bytes());
    }
    Ok(files)
}

/// Makes `tree` hold these files and no others. An unchanged file keeps its time, so that it is not built again.
fn write(tree: &Path, files: &BTreeMap<PathBuf, Vec<u8>>) -> Result<()> {
    for (path, bytes) in files {
        let path = tree.join(path);
        if !std::fs::read(&path).is_ok_and(|before| before == *bytes) {
            std::fs::create_dir_all(path.with_file_name(""))?;
            std::fs::write(path, bytes)?;
        }
    }
    for path in source::list(tree)?.iter().filter(|path| !files.contains_key(*path)) {
        std::fs::remove_file(tree.join(path))?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn switches_are_nested_and_keep_the_lines() {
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
        let first = r#"if seeded_bug("outer") {  } else { (if seeded_bug("inner") { c .d } else { a })"#;
        assert_eq!(Vec::from_iter(written.lines().take(2)), [first, ".b(); }"]);
    }
}
