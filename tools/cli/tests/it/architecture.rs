//! Checks that the documentation agrees with the repository. In `docs/internals/architecture.md`, the table of crate
//! dependencies must match the manifests, the table of layers must match the engine's imports, and every file and
//! folder that is named must exist. The tests that `docs/internals/guarantee-tests.md` cites must exist too, and so must
//! every page that any file refers to.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

/// For each crate, the names of the workspace crates that it depends on.
type Dependencies = BTreeMap<String, BTreeSet<String>>;

fn repo_root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).ancestors().nth(2).expect("the repository").to_path_buf()
}

fn read_file(path: &str) -> String {
    std::fs::read_to_string(repo_root().join(path)).unwrap_or_else(|error| panic!("{path}: {error}"))
}

/// Returns the parts of `text` that are enclosed in pairs of `delimiter`.
fn enclosed_parts(text: &str, delimiter: char) -> impl Iterator<Item = &str> {
    text.split(delimiter).skip(1).step_by(2)
}

/// Returns each workspace member's dependencies on other members, excluding dev-dependencies.
fn manifest_dependencies() -> Dependencies {
    let workspace = read_file("Cargo.toml");
    let (_, members) = workspace.split_once("members = [").expect("Cargo.toml lists the workspace members");
    let (members, _) = members.split_once(']').expect("the list of members is closed");
    let expand_glob = |member: &str| match member.strip_suffix('*') {
        Some(folder) => {
            let entries = std::fs::read_dir(repo_root().join(folder)).expect("a folder");
            entries
                .map(|entry| format!("{folder}{}", entry.expect("an entry").file_name().display()))
                .collect()
        }
        None => vec![member.to_owned()],
    };
    enclosed_parts(members, '"')
        .flat_map(expand_glob)
        .map(|member| {
            let manifest = read_file(&format!("{member}/Cargo.toml"));
            let mut section = "";
            let mut name = "";
            let mut dependencies = BTreeSet::new();
            for line in manifest.lines() {
                // The first word of the line is the TOML key.
                match line.split_once([' ', '.', '=']) {
                    _ if line.starts_with('[') => section = line,
                    Some(("name", _)) if section == "[package]" => {
                        name = enclosed_parts(line, '"').next().expect("a name")
                    }
                    Some((key, _)) if section == "[dependencies]" && key.starts_with("tidelog") => {
                        dependencies.insert(key.to_owned());
                    }
                    _ => {}
                }
            }
            (name.to_owned(), dependencies)
        })
        .collect()
}

#[test]
fn documented_crate_dependencies_match_manifests() {
    let page = read_file("docs/internals/architecture.md");
    let (_, table) = page.split_once("| Crate | Depends on |\n").expect("the table of dependencies");
    let rows = table.lines().skip(1).take_while(|line| line.starts_with('|'));
    let documented: Dependencies = rows
        .map(|row| {
            let mut names = enclosed_parts(row, '`').map(str::to_owned);
            (names.next().expect("a crate"), names.collect())
        })
        .collect();
    let actual = manifest_dependencies();
    assert!(
        actual.len() > 10 && actual["tidelog-wal"].contains("tidelog-io"),
        "the manifests were not parsed correctly: {actual:?}"
    );
    assert_eq!(documented, actual, "left: docs/internals/architecture.md; right: the manifests");
}

#[test]
fn paths_named_in_architecture_page_exist() {
    let page = read_file("docs/internals/architecture.md");
    let folders = ["engine/", "net/", "bench/", "tools/", "docs/"];
    // Every other part is a code block, which is skipped.
    let prose = page.split("```").step_by(2);
    let paths: BTreeSet<&str> = prose
        .flat_map(|prose| enclosed_parts(prose, '`'))
        .filter(|name| folders.iter().any(|folder| name.starts_with(folder)))
        .collect();
    assert!(paths.len() > 30, "too few paths were found: {paths:?}");
    let missing: Vec<_> = paths.into_iter().filter(|name| !repo_root().join(name).exists()).collect();
    assert!(missing.is_empty(), "docs/internals/architecture.md names paths that do not exist: {missing:?}");
}

/// Splits source text into words, `::` and single characters. Comment lines and the unit test module are skipped.
fn tokenize(source: &str) -> Vec<&str> {
    let code = source.split("\n#[cfg(test)]\nmod tests {").next().unwrap_or_default();
    let mut tokens = Vec::new();
    for line in code.lines().map(str::trim).filter(|line| !line.starts_with("//")) {
        let mut rest = line;
        while let Some(first_char) = rest.chars().next() {
            let word_len = rest.find(|c: char| !c.is_alphanumeric() && c != '_').unwrap_or(rest.len());
            let token_len = if rest.starts_with("::") { 2 } else { word_len.max(first_char.len_utf8()) };
            tokens.push(&rest[..token_len]);
            rest = rest[token_len..].trim_start();
        }
    }
    tokens
}

/// Expands the path or `use` tree at the start of `tokens` into `paths`, and returns the tokens after it. An alias from
/// `as` becomes the last segment.
fn expand_use_tree<'a>(
    tokens: &'a [&'a str],
    mut path: Vec<&'a str>,
    paths: &mut Vec<Vec<&'a str>>,
) -> &'a [&'a str] {
    match tokens {
        [] | ["}", ..] => tokens,
        ["{", rest @ ..] => {
            let mut rest = expand_use_tree(rest, path.clone(), paths);
            while let [",", next @ ..] = rest {
                rest = expand_use_tree(next, path.clone(), paths);
            }
            rest.get(1..).unwrap_or_default()
        }
        [segment, "::" | "as", rest @ ..] => {
            path.push(segment);
            expand_use_tree(rest, path, paths)
        }
        [segment, rest @ ..] => {
            path.push(segment);
            paths.push(path);
            rest
        }
    }
}

/// Returns the Rust paths, as lists of segments, that start at each token for which `is_start(previous_token, token)`
/// holds.
fn find_paths<'a>(tokens: &'a [&'a str], is_start: impl Fn(&str, &str) -> bool) -> Vec<Vec<&'a str>> {
    let mut paths = Vec::new();
    for i in (1..tokens.len()).filter(|i| is_start(tokens[i - 1], tokens[*i])) {
        expand_use_tree(&tokens[i..], Vec::new(), &mut paths);
    }
    paths
}

/// The layers of the engine, and the names that the crate's root exports. Each top-level folder of `engine/node/src` is
/// a layer, which may import only from itself and from the layers below it.
struct Layers {
    /// The folders of `engine/node/src`, from the top down.
    top_down: Vec<String>,
    /// The folder or external crate that each export of `lib.rs` comes from.
    export_sources: BTreeMap<String, String>,
}

impl Layers {
    fn read() -> Layers {
        let page = read_file("docs/internals/architecture.md");
        let (_, table) = page.split_once("| Layer | Content |\n").expect("the table of layers");
        let rows = table.lines().skip(1).take_while(|line| line.starts_with('|'));
        let folders =
            rows.filter_map(|row| enclosed_parts(row, '`').next()?.strip_prefix("engine/node/src/"));
        let lib_source = read_file("engine/node/src/lib.rs");
        let tokens = tokenize(&lib_source);
        let export_sources =
            find_paths(&tokens, |previous, _| previous == "use").into_iter().map(|mut path| {
                path.retain(|segment| !["crate", "self"].contains(segment));
                (path[path.len() - 1].to_owned(), path[0].to_owned())
            });
        Layers {
            top_down: folders.map(str::to_owned).collect(),
            export_sources: export_sources.filter(|(name, _)| name != "*").collect(),
        }
    }

    /// Returns the paths in the source of `file` that violate the layering, because they lead neither into the file's
    /// own layer, nor into a lower layer, nor into another crate. `file` is relative to `engine/node/src`.
    fn upward_imports(&self, file: &str, source: &str) -> Vec<String> {
        let module = file.trim_end_matches(".rs").trim_end_matches("/mod");
        let layer = module.split('/').next().unwrap_or_default();
        let Some(layer_index) = self.top_down.iter().position(|it| it == layer) else {
            return vec![format!("{file} is in no layer")];
        };
        let tokens = tokenize(source);
        let mut paths =
            find_paths(&tokens, |previous, token| previous != "::" && ["crate", "super"].contains(&token));
        // A single word is a visibility, as in `pub(crate)`.
        paths.retain(|path| path.len() > 1);
        let is_allowed = |path: &[&str]| {
            let mut absolute_path: Vec<&str> = module.split('/').collect();
            for segment in path {
                match *segment {
                    "crate" => absolute_path.clear(),
                    "super" => _ = absolute_path.pop(),
                    "self" => {}
                    name => absolute_path.push(name),
                }
            }
            let first_segment = absolute_path.first().copied().unwrap_or_default();
            // A name that the crate's root re-exports belongs to the layer, or the crate, that it comes from.
            let target_layer = self.export_sources.get(first_segment).map_or(first_segment, String::as_str);
            target_layer.starts_with("tidelog_")
                || self.top_down[layer_index..].iter().any(|it| it == target_layer)
        };
        let violations = paths.iter().filter(|path| !is_allowed(path));
        violations.map(|path| format!("{file} uses {}", path.join("::"))).collect()
    }
}

/// Lists the source files under a folder of `engine/node/src`, excluding the files of unit tests.
fn engine_files(folder: &str) -> Vec<String> {
    let mut files = Vec::new();
    for entry in std::fs::read_dir(repo_root().join("engine/node/src").join(folder)).expect("a folder") {
        let name = entry.expect("an entry").file_name().into_string().expect("a name");
        match name.as_str() {
            "tests" | "tests.rs" => {}
            _ if name.ends_with(".rs") => files.push(format!("{folder}{name}")),
            _ if !name.contains('.') => files.extend(engine_files(&format!("{folder}{name}/"))),
            _ => {}
        }
    }
    files
}

#[test]
fn engine_layers_import_only_downward() {
    let layers = Layers::read();
    let mut files = engine_files("");
    // These two files belong to no layer, because they re-export items from all layers.
    files.retain(|file| file != "lib.rs" && file != "internal.rs");
    assert!(files.len() > 50, "too few files were found: {files:?}");
    let violations: Vec<String> = files
        .iter()
        .flat_map(|file| layers.upward_imports(file, &read_file(&format!("engine/node/src/{file}"))))
        .collect();
    assert!(
        violations.is_empty(),
        "these imports break the order of the layers in docs/internals/architecture.md: {violations:#?}"
    );
}

#[test]
fn upward_import_is_detected_in_every_syntax() {
    let layers = Layers::read();
    // Each case is a file, its source, and the expected number of violations.
    let cases = [
        ("replica/a.rs", "use crate::shard::Shard;", 1),
        ("replica/a.rs", "fn f(_: &crate::node::Node) {}", 1),
        ("replica/a.rs", "use crate::{\n    model::{a, b as c},\n    shard::{D, E},\n};", 2),
        ("replica/a.rs", "use super::super::shard::Shard;", 1),
        ("replica/mod.rs", "use super::shard::Shard;", 1),
        ("replica/a.rs", "use crate::Engine;", 1),
        ("model/a.rs", "use crate::Event;", 1),
        ("replica/a.rs", "use crate::internal::Shard;", 1),
        ("replica/a.rs", "use crate::*;", 1),
        ("replica/a.rs", "use crate as root;", 1),
        ("beside.rs", "", 1),
        ("replica/a.rs", "use super::shard::Inner; pub(crate) use crate::replica::B;", 0),
        (
            "replica/a.rs",
            "use crate::{EngineError, Event, config::Config, request::Request, state_machine::Fatal};",
            0,
        ),
        (
            "replica/a.rs",
            "/// [`crate::Engine`]\n#[cfg(test)]\nmod tests {\n    use crate::node::Node;\n}",
            0,
        ),
    ];
    for (file, source, expected_count) in cases {
        let violations = layers.upward_imports(file, source);
        assert_eq!(violations.len(), expected_count, "{file}: {source}: {violations:?}");
    }
}

/// Returns the path and content of each text file under `folder`, skipping Git's files and build output.
fn text_files(folder: &str) -> Vec<(String, String)> {
    let mut files = Vec::new();
    for entry in std::fs::read_dir(repo_root().join(folder)).expect("a folder") {
        let entry = entry.expect("an entry");
        let path = format!("{folder}{}", entry.file_name().to_string_lossy());
        if path == ".git" || path.starts_with("target") || entry.path().join("CACHEDIR.TAG").exists() {
            continue;
        }
        if entry.file_type().expect("a type").is_dir() {
            files.extend(text_files(&format!("{path}/")));
        } else if let Ok(content) = std::fs::read_to_string(entry.path()) {
            files.push((path, content));
        }
    }
    files
}

/// The server and the ordinary commands must not depend on the benchmark library, `tidelog_runner`.
#[test]
fn only_benchmark_commands_use_benchmark_library() {
    let is_benchmark_command = |path: &str| {
        let command =
            path.strip_prefix("tools/cli/src/commands/").and_then(|rest| rest.split(['/', '.']).next());
        matches!(command, Some("bench" | "demo"))
    };
    let files_using_runner =
        text_files("tools/cli/src/").into_iter().filter(|(_, source)| source.contains("tidelog_runner"));
    let (allowed_files, forbidden_files): (Vec<_>, Vec<_>) =
        files_using_runner.map(|(path, _)| path).partition(|path| is_benchmark_command(path));
    assert!(!allowed_files.is_empty(), "no use of tidelog_runner was found");
    assert!(forbidden_files.is_empty(), "only bench and demo may use tidelog_runner: {forbidden_files:#?}");
}

#[test]
fn no_crate_is_inside_another_crate() {
    let files = text_files("");
    let packages = files.iter().filter(|(_, content)| content.lines().any(|line| line == "[package]"));
    let crate_dirs = Vec::from_iter(packages.filter_map(|(path, _)| path.strip_suffix("Cargo.toml")));
    assert!(crate_dirs.len() > 20, "too few crates were found: {crate_dirs:?}");
    let is_nested =
        |inner: &&&str| crate_dirs.iter().any(|outer| *inner != outer && inner.starts_with(outer));
    assert_eq!(Vec::from_iter(crate_dirs.iter().filter(is_nested)), Vec::<&&str>::new());
}

#[test]
fn tests_cited_in_guarantees_exist() {
    let files = text_files("");
    let mut tests: BTreeSet<&str> = BTreeSet::new();
    for (path, content) in &files {
        // The consensus crate also has data-driven tests, each of which is a text file with the test's name.
        if let Some(transcript) = path.strip_prefix("engine/consensus/tests/testdata/") {
            tests.extend(transcript.strip_suffix(".txt"));
        } else if path.ends_with(".rs") {
            tests.extend(content.split("fn ").skip(1).filter_map(|rest| rest.split('(').next()));
        }
    }
    let page = read_file("docs/internals/guarantee-tests.md");
    // The parts alternate between a name in backticks and the text after it.
    let parts: Vec<&str> = page.split('`').skip(1).collect();
    let mut cited = Vec::new();
    // A citation is a name in snake case, in a list in parentheses or in the last column of a table.
    for pair in parts.chunks(2) {
        let name = pair[0];
        let following_text = pair[1];
        let is_name = name.contains('_') && name.chars().all(|c| matches!(c, 'a'..='z' | '0'..='9' | '_'));
        if is_name
            && (following_text.starts_with(')')
                || following_text.trim() == ","
                || following_text.starts_with(" |\n"))
        {
            cited.push(name);
        }
    }
    assert!(cited.len() > 80, "too few citations were found: {cited:?}");
    cited.retain(|name| !tests.contains(name));
    assert!(cited.is_empty(), "docs/internals/guarantee-tests.md cites tests that do not exist: {cited:?}");
}

#[test]
fn referenced_documentation_pages_exist() {
    let mut reference_count = 0;
    let mut missing = Vec::new();
    for (path, content) in text_files("") {
        for word in content.split(|c: char| !c.is_alphanumeric() && !"/._-".contains(c)) {
            let page = word.trim_start_matches(['.', '/']).trim_end_matches('.');
            if page.starts_with("docs/") && page.ends_with(".md") {
                reference_count += 1;
                if !repo_root().join(page).exists() {
                    missing.push(format!("{path} names {page}"));
                }
            }
        }
    }
    assert!(reference_count > 50, "too few references were found: {reference_count}");
    assert!(missing.is_empty(), "these pages do not exist: {missing:#?}");
}
