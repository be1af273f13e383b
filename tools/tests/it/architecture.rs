//! `docs/architecture.md` agrees with the repository: its table of edges with the manifests, and every file
//! and folder that it names is there.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

type Edges = BTreeMap<String, BTreeSet<String>>;

fn root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).parent().expect("the repository").to_path_buf()
}

fn text(path: &str) -> String {
    std::fs::read_to_string(root().join(path)).unwrap_or_else(|error| panic!("{path}: {error}"))
}

/// Returns the parts of a text that are enclosed by pairs of `mark`.
fn between(text: &str, mark: char) -> impl Iterator<Item = &str> {
    text.split(mark).skip(1).step_by(2)
}

/// The dependencies of each member of the workspace on other members, those of its tests aside.
fn manifests() -> Edges {
    let workspace = text("Cargo.toml");
    let (_, members) = workspace.split_once("members = [").expect("the members");
    let (members, _) = members.split_once(']').expect("the end of the members");
    between(members, '"')
        .map(|member| {
            let manifest = text(&format!("{member}/Cargo.toml"));
            let (mut section, mut name, mut uses) = ("", "", BTreeSet::new());
            for line in manifest.lines() {
                match line.split_once([' ', '.', '=']) {
                    _ if line.starts_with('[') => section = line,
                    Some(("name", _)) if section == "[package]" => {
                        name = between(line, '"').next().expect("a name")
                    }
                    Some((key, _)) if section == "[dependencies]" && key.starts_with("tidelog") => {
                        uses.insert(key.to_owned());
                    }
                    _ => {}
                }
            }
            (name.to_owned(), uses)
        })
        .collect()
}

#[test]
fn the_edges_between_crates_are_those_of_the_manifests() {
    let page = text("docs/architecture.md");
    let (_, table) = page.split_once("| Crate | Depends on |\n").expect("the table of edges");
    let rows = table.lines().skip(1).take_while(|line| line.starts_with('|'));
    let documented: Edges = rows
        .map(|row| {
            let mut names = between(row, '`').map(str::to_owned);
            (names.next().expect("a crate"), names.collect())
        })
        .collect();
    let found = manifests();
    assert!(
        found.len() > 10 && found["tidelog-wal"].contains("tidelog-io"),
        "the manifests are read: {found:?}"
    );
    assert_eq!(documented, found, "left: docs/architecture.md; right: the manifests");
}

#[test]
fn every_file_that_the_page_names_is_there() {
    let page = text("docs/architecture.md");
    let folders = ["engine/", "net/", "bench/", "tools/", "docs/"];
    let prose = page.split("```").step_by(2);
    let named: BTreeSet<&str> = prose
        .flat_map(|prose| between(prose, '`'))
        .filter(|name| folders.iter().any(|folder| name.starts_with(folder)))
        .collect();
    assert!(named.len() > 30, "the names are found: {named:?}");
    let missing: Vec<_> = named.into_iter().filter(|name| !root().join(name).exists()).collect();
    assert!(missing.is_empty(), "docs/architecture.md names what is not there: {missing:?}");
}
