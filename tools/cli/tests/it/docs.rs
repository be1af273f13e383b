//! Checks that the documentation agrees with the source: `docs/SUMMARY.md` lists every page of `docs/`, excerpts match
//! their source files, and the messages that `docs/operations/troubleshooting.md` explains exist in the code. `cargo
//! xtask lint` checks the links.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

fn repo_root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).ancestors().nth(2).expect("the repository").to_path_buf()
}

/// Reads every Markdown file of the repository, keyed by its relative path. Hidden folders and build output are
/// skipped.
fn read_pages() -> BTreeMap<PathBuf, String> {
    let root = repo_root();
    let mut pages = BTreeMap::new();
    let mut folders = vec![PathBuf::new()];
    while let Some(folder) = folders.pop() {
        for entry in std::fs::read_dir(root.join(&folder)).expect("a folder") {
            let entry = entry.expect("an entry");
            let name = entry.file_name().into_string().expect("a name in UTF-8");
            let path = folder.join(&name);
            if entry.file_type().expect("a type").is_dir() {
                if !name.starts_with('.') && !name.starts_with("target") {
                    folders.push(path);
                }
            } else if name.ends_with(".md") {
                let page = std::fs::read_to_string(root.join(&path)).expect("a page");
                pages.insert(path, page);
            }
        }
    }
    pages
}

#[test]
fn summary_lists_every_page() {
    let pages = read_pages();
    let summary = pages.get(Path::new("docs/SUMMARY.md")).expect("docs/SUMMARY.md");
    let docs_pages = Vec::from_iter(pages.keys().filter_map(|path| path.strip_prefix("docs").ok()?.to_str()));
    assert!(docs_pages.len() > 10, "too few pages were found: {docs_pages:?}");
    let is_missing = |page: &&str| *page != "SUMMARY.md" && !summary.contains(&format!("]({page})"));
    let missing = Vec::from_iter(docs_pages.into_iter().filter(is_missing));
    assert!(missing.is_empty(), "pages that docs/SUMMARY.md does not list: {missing:?}");
}

/// An example that is part of a larger program follows a comment such as `<!-- excerpt: net/tidelog/examples/kv.rs -->`.
/// Its lines must occur in that compiled file, in the same order.
#[test]
fn excerpts_match_their_sources() {
    let mut excerpt_count = 0;
    for (path, page) in read_pages() {
        for excerpt in page.split("\n<!-- excerpt: ").skip(1) {
            let (file, code) = excerpt.split_once(" -->\n```rust,ignore\n").expect("a Rust block follows");
            let source = std::fs::read_to_string(repo_root().join(file)).expect(file);
            let mut source_lines = source.lines();
            // `any` advances the iterator, which enforces the order.
            for line in code.lines().map(str::trim).take_while(|line| *line != "```") {
                let is_found =
                    ["", "// …"].contains(&line) || source_lines.any(|source| source.ends_with(line));
                assert!(is_found, "{} quotes `{line}`, which {file} does not have there", path.display());
            }
            excerpt_count += 1;
        }
    }
    assert!(excerpt_count > 10, "too few excerpts were found: {excerpt_count}");
}

/// Every example on a user page is an excerpt, a doctest or a command that a test runs or parses. The doctests are the
/// pages that `net/tidelog/pages` links to.
#[test]
fn every_example_is_checked() {
    let links = std::fs::read_dir(repo_root().join("net/tidelog/pages")).expect("the folder");
    let doctests =
        Vec::from_iter(links.map(|link| link.expect("a link").path().canonicalize().expect("a page")));
    let system_tests = include_str!("../system/docs.rs");
    for (path, page) in read_pages() {
        if !(path == Path::new("README.md")
            || path.starts_with("docs") && !path.starts_with("docs/internals"))
        {
            continue;
        }
        let name = path.display();
        let count = |text: &str| page.matches(text).count();
        let excerpts = count("<!-- excerpt: ");
        assert_eq!(count("```rust,ignore"), excerpts, "{name} has an ignored example that is not an excerpt");
        let is_doctest = doctests.contains(&repo_root().join(&path).canonicalize().expect("the page"));
        assert!(count("```rust") == excerpts || is_doctest, "net/tidelog/pages has no link to {name}");
        let needs_shell = count("```console") + count("<!-- ci: run") > 0;
        assert!(!needs_shell || system_tests.contains(&format!("\"{name}\"")), "no system test runs {name}");
    }
}

/// Returns the product's source code without comments and tests.
fn product_source() -> String {
    let root = repo_root();
    let mut code = String::new();
    let mut folders = ["engine", "net", "tools"].map(|name| root.join(name)).to_vec();
    while let Some(folder) = folders.pop() {
        for entry in std::fs::read_dir(folder).expect("a folder") {
            let path = entry.expect("an entry").path();
            let name = path.file_name().expect("a name").to_string_lossy().into_owned();
            if path.is_dir() {
                if !["tests", "simulator"].contains(&name.as_str()) {
                    folders.push(path);
                }
            } else if name.ends_with(".rs") {
                let text = std::fs::read_to_string(&path).expect("a source file");
                let text = text.split("\nmod tests {").next().unwrap_or_default();
                let lines = text.lines().filter(|line| !line.trim_start().starts_with("//"));
                lines.for_each(|line| code.extend([line, "\n"]));
            }
        }
    }
    code
}

/// Returns the parts of a quoted error message that must appear literally in the source. A message is split at `…`, at
/// the placeholders `N` and `DIR`, at numbers, and at colons, where the code joins a subject and its problem.
fn fixed_parts(message: &str) -> Vec<String> {
    let is_variable = |word: &str| {
        let word = word.trim_matches(|c: char| c.is_ascii_punctuation());
        matches!(word, "N" | "DIR") || word.starts_with(|c: char| c.is_ascii_digit())
    };
    let mut parts = vec![String::new()];
    // The extra placeholder `N` ends the current part at each `…`.
    for word in message.replace(": ", "…").split('…').flat_map(|part| part.split_whitespace().chain(["N"]))
    {
        match parts.last_mut() {
            Some(part) if !is_variable(word) => part.extend([if part.is_empty() { "" } else { " " }, word]),
            _ => parts.push(String::new()),
        }
    }
    // Drop single words, because they would be found anywhere.
    parts.retain(|part| part.contains(' '));
    parts
}

/// A user who searches the documentation for an error message must find it in the section "Error messages". So that
/// section must quote the messages as the code words them, each on a bold line of its own.
#[test]
fn documented_messages_exist_in_source() {
    let page =
        std::fs::read_to_string(repo_root().join("docs/operations/troubleshooting.md")).expect("the page");
    let section = page.split("\n## Error messages\n").nth(1).expect("the section");
    let lines = section.lines().take_while(|line| !line.starts_with("## "));
    let source = product_source();
    let mut checked_parts = 0;
    let mut missing = Vec::new();
    for line in lines.filter_map(|line| line.strip_prefix("**`")) {
        let message = line.strip_suffix("`**").expect("a quoted message fills its line");
        for part in fixed_parts(message) {
            checked_parts += 1;
            if !source.contains(&part) {
                missing.push(part);
            }
        }
    }
    assert!(checked_parts > 50, "too few messages were found in the section: {checked_parts}");
    assert!(missing.is_empty(), "no message in the source contains these words:\n{}", missing.join("\n"));
}
