//! Loads the files of the repository, and searches them for code snippets and test functions.
//!
//! Snippets are compared token by token. Whitespace, comments and trailing commas are ignored, so a snippet is still
//! found after `rustfmt` has wrapped it differently.

use crate::Result;
use crate::table::Edit;
use std::collections::BTreeMap;
use std::ops::Range;
use std::path::{Path, PathBuf};

/// Production code is every `src` directory outside these paths, without its test modules.
const NON_PRODUCTION_PATHS: [&str; 9] = [
    "bench",
    "engine/sim",
    "tools/adapters",
    "tools/size",
    "tools/xtask",
    "tools/test/differential",
    "tools/test/fuzz",
    "tools/test/mutations",
    "tools/test/simulator",
];

/// All files, by their paths within the repository.
pub(crate) struct Source {
    pub(crate) files: BTreeMap<PathBuf, Vec<u8>>,
    /// The byte ranges of the tokens in each file of production code.
    production_tokens: BTreeMap<PathBuf, Vec<Range<usize>>>,
    /// For each test name, the files that define a test with that name.
    tests: BTreeMap<String, Vec<PathBuf>>,
}

impl Source {
    pub(crate) fn read(repository: &Path) -> Result<Source> {
        let read = |path: PathBuf| std::fs::read(repository.join(&path)).map(|bytes| (path, bytes));
        Ok(Source::new(list_files(repository)?.into_iter().map(read).collect::<std::io::Result<_>>()?))
    }

    pub(crate) fn new(files: BTreeMap<PathBuf, Vec<u8>>) -> Source {
        let mut production_tokens = BTreeMap::new();
        let mut tests = BTreeMap::<_, Vec<_>>::new();
        for (path, bytes) in &files {
            let Ok(text) = std::str::from_utf8(bytes) else { continue };
            if is_production_file(path) {
                production_tokens.insert(path.clone(), tokenize(without_tests(text)));
            }
            for name in test_names(path, text) {
                tests.entry(name.to_owned()).or_default().push(path.clone());
            }
        }
        Source { files, production_tokens, tests }
    }

    /// Returns the file and the byte range that an edit replaces.
    pub(crate) fn find(&self, edit: &Edit) -> Result<(&Path, Range<usize>)> {
        let pattern = format!("{} {} {}", edit.before, edit.text, edit.after);
        let pattern_tokens: Vec<&[u8]> =
            tokenize(&pattern).into_iter().map(|token| &pattern.as_bytes()[token]).collect();
        let text_start = tokenize(&edit.before).len();
        let text_token_count = tokenize(&edit.text).len();
        if text_token_count == 0 {
            return Err("the text is empty".into());
        }
        let mut occurrences = Vec::new();
        for (path, tokens) in &self.production_tokens {
            let bytes = &self.files[path];
            for window in tokens.windows(pattern_tokens.len()) {
                if window
                    .iter()
                    .zip(&pattern_tokens)
                    .all(|(token, pattern_token)| bytes[token.clone()] == **pattern_token)
                {
                    occurrences.push((
                        path.as_path(),
                        window[text_start].start..window[text_start + text_token_count - 1].end,
                    ));
                }
            }
        }
        if occurrences.len() != 1 {
            let pattern = pattern.trim();
            let paths = Vec::from_iter(occurrences.iter().map(|(path, _)| path));
            return Err(format!("`{pattern}` must occur once in the product, and occurs in {paths:?}").into());
        }
        Ok(occurrences.remove(0))
    }

    /// Returns the directory of the package that defines the test with this name.
    pub(crate) fn package_of_test(&self, name: &str) -> Result<&Path> {
        match self.tests.get(name).map_or(&[][..], Vec::as_slice) {
            [path] => self.package_of(path),
            paths => {
                Err(format!("the test `{name}` must be defined once, and is defined in {paths:?}").into())
            }
        }
    }

    /// Returns the directory of the package that contains a file.
    pub(crate) fn package_of<'a>(&self, path: &'a Path) -> Result<&'a Path> {
        let package = path.ancestors().find(|dir| self.files.contains_key(&dir.join("Cargo.toml")));
        package.ok_or_else(|| format!("{} is in no package", path.display()).into())
    }

    /// Whether a line of a file is production code, as opposed to test code.
    pub(crate) fn is_production_line(&self, path: &Path, line: usize) -> bool {
        let last_token = self.production_tokens.get(path).and_then(|tokens| tokens.last());
        last_token
            .is_some_and(|token| line <= self.files[path][..token.end].split(|byte| *byte == b'\n').count())
    }
}

/// Returns the paths of all files below `root`, excluding hidden files and build output.
pub(crate) fn list_files(root: &Path) -> std::io::Result<Vec<PathBuf>> {
    let mut files = Vec::new();
    let mut dirs = vec![PathBuf::new()];
    while let Some(dir) = dirs.pop() {
        for entry in std::fs::read_dir(root.join(&dir))? {
            let entry = entry?;
            let kind = entry.file_type()?;
            let name = entry.file_name().to_string_lossy().into_owned();
            let is_build_output = name.starts_with("target") && root.join(&dir).join("Cargo.toml").exists();
            if name.starts_with('.') || is_build_output {
                continue;
            } else if kind.is_dir() {
                dirs.push(dir.join(name));
            } else if entry.path().is_file() {
                // `is_file` follows symlinks, which is needed because crates include documentation pages through them.
                files.push(dir.join(name));
            }
        }
    }
    Ok(files)
}

fn is_production_file(path: &Path) -> bool {
    path.extension().is_some_and(|extension| extension == "rs")
        && path.iter().any(|part| part == "src")
        && !path.iter().any(|part| part == "tests" || part == "tests.rs")
        && !NON_PRODUCTION_PATHS.iter().any(|dir| path.starts_with(dir))
}

/// Returns the text of a file up to its test module, which comes last.
fn without_tests(text: &str) -> &str {
    const MARKER: &str = "\n#[cfg(test)]\n";
    let opens_tests = |offset: &usize| {
        text[offset + MARKER.len()..].lines().next().is_some_and(|line| line.ends_with("mod tests {"))
    };
    &text[..text.match_indices(MARKER).map(|(offset, _)| offset).find(opens_tests).unwrap_or(text.len())]
}

/// Returns the names of the tests in a file. A transcript (a `.txt` file in `testdata`) counts as a test, because a
/// macro generates a test function that is named after the file.
fn test_names<'a>(path: &'a Path, text: &'a str) -> Vec<&'a str> {
    match path.extension().and_then(|extension| extension.to_str()) {
        Some("rs") => {
            let functions =
                text.split("#[test]").skip(1).filter_map(|following_text| following_text.split_once("fn "));
            functions.filter_map(|(_, following_text)| following_text.split('(').next()).collect()
        }
        Some("txt") if path.iter().any(|part| part == "testdata") => {
            Vec::from_iter(path.file_stem().and_then(|name| name.to_str()))
        }
        _ => Vec::new(),
    }
}

/// Returns the byte ranges of the tokens in `text`. Each identifier, number and single punctuation character counts as
/// one.
fn tokenize(text: &str) -> Vec<Range<usize>> {
    let is_identifier_byte = |byte: &u8| byte.is_ascii_alphanumeric() || *byte == b'_' || !byte.is_ascii();
    let bytes = text.as_bytes();
    let mut tokens = Vec::<Range<usize>>::new();
    let mut offset = 0;
    while let unparsed @ [first, ..] = &bytes[offset..] {
        if unparsed.starts_with(b"//") {
            offset += unparsed.iter().take_while(|byte| **byte != b'\n').count();
        } else if first.is_ascii_whitespace() {
            offset += 1;
        } else {
            // Drop a trailing comma before a closing bracket.
            if b")]}".contains(first) {
                tokens.pop_if(|last| bytes[last.start] == b',');
            }
            let length = unparsed.iter().take_while(|byte| is_identifier_byte(byte)).count().max(1);
            tokens.push(offset..offset + length);
            offset += length;
        }
    }
    tokens
}

#[cfg(test)]
mod tests {
    use super::*;

    fn source(files: &[(&str, &str)]) -> Source {
        Source::new(files.iter().map(|(path, text)| (path.into(), text.as_bytes().to_vec())).collect())
    }

    fn edit(before: &str, text: &str) -> Edit {
        Edit { before: before.into(), text: text.into(), ..Edit::default() }
    }

    #[test]
    fn snippet_is_found_regardless_of_line_wrapping() {
        let text = "let a = f(\n    b, // why\n    c,\n);\nlet d = of(b, c);";
        let source = source(&[("net/server/src/a.rs", text)]);
        let (_, range) = source.find(&edit("", "f(b, c)")).unwrap();
        assert_eq!(&text[range], "f(\n    b, // why\n    c,\n)");
        assert!(source.find(&edit("", "b")).is_err(), "it occurs twice");
        assert!(source.find(&edit("", "why")).is_err(), "it is a comment");
        assert_eq!(source.find(&edit("of(", "b")).unwrap().1.start, text.rfind('b').unwrap());
    }

    #[test]
    fn tests_and_simulator_are_not_production_code() {
        let source = source(&[
            ("net/server/Cargo.toml", ""),
            (
                "net/server/src/a.rs",
                "fn f() {\n    g();\n}\n\n#[cfg(test)]\nmod tests {\n#[test]\nfn t() { g(); }\n}",
            ),
            ("net/server/src/a/tests.rs", "g();"),
            ("net/server/tests/a.rs", "g();"),
            ("tools/test/simulator/src/a.rs", "g();"),
        ]);
        let (path, _) = source.find(&edit("", "g();")).unwrap();
        assert!(source.is_production_line(path, 3) && !source.is_production_line(path, 8));
        assert!(!source.is_production_line(Path::new("net/server/tests/a.rs"), 1));
        assert_eq!(source.package_of_test("t").unwrap(), Path::new("net/server"));
        assert!(source.package_of_test("f").is_err());
    }
}
