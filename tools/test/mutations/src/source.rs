//! The files of the repository, and the search in them for texts and tests.
//!
//! Texts are compared word by word. White space, comments and trailing commas do not count, so a text is still
//! found after `rustfmt` has wrapped it differently.

use crate::Result;
use crate::table::Edit;
use std::collections::BTreeMap;
use std::ops::Range;
use std::path::{Path, PathBuf};

/// The product is every `src` folder outside of these, without its test modules.
const NOT_PRODUCT: [&str; 8] = [
    "bench",
    "engine/sim",
    "tools/adapters",
    "tools/xtask",
    "tools/test/differential",
    "tools/test/fuzz",
    "tools/test/mutations",
    "tools/test/simulator",
];

/// All files, by their paths within the repository.
pub(crate) struct Source {
    pub(crate) files: BTreeMap<PathBuf, Vec<u8>>,
    /// The byte ranges of the words in each product file.
    product: BTreeMap<PathBuf, Vec<Range<usize>>>,
    /// The files that define a test of each name.
    tests: BTreeMap<String, Vec<PathBuf>>,
}

impl Source {
    pub(crate) fn read(repository: &Path) -> Result<Source> {
        let read = |path: PathBuf| std::fs::read(repository.join(&path)).map(|bytes| (path, bytes));
        Ok(Source::new(list(repository)?.into_iter().map(read).collect::<std::io::Result<_>>()?))
    }

    pub(crate) fn new(files: BTreeMap<PathBuf, Vec<u8>>) -> Source {
        let (mut product, mut tests) = (BTreeMap::new(), BTreeMap::<_, Vec<_>>::new());
        for (path, bytes) in &files {
            let Ok(text) = std::str::from_utf8(bytes) else { continue };
            if is_product(path) {
                product.insert(path.clone(), words(without_tests(text)));
            }
            for name in test_names(path, text) {
                tests.entry(name.to_owned()).or_default().push(path.clone());
            }
        }
        Source { files, product, tests }
    }

    /// The file and the bytes in it that an edit replaces.
    pub(crate) fn find(&self, edit: &Edit) -> Result<(&Path, Range<usize>)> {
        let whole = format!("{} {} {}", edit.before, edit.text, edit.after);
        let wanted: Vec<&[u8]> = words(&whole).into_iter().map(|word| &whole.as_bytes()[word]).collect();
        let (first, count) = (words(&edit.before).len(), words(&edit.text).len());
        if count == 0 {
            return Err("the text is empty".into());
        }
        let mut found = Vec::new();
        for (path, words) in &self.product {
            let bytes = &self.files[path];
            for run in words.windows(wanted.len()) {
                if run.iter().zip(&wanted).all(|(word, wanted)| bytes[word.clone()] == **wanted) {
                    found.push((path.as_path(), run[first].start..run[first + count - 1].end));
                }
            }
        }
        if found.len() != 1 {
            let (whole, paths) = (whole.trim(), Vec::from_iter(found.iter().map(|(path, _)| path)));
            return Err(format!("`{whole}` must occur once in the product, and occurs in {paths:?}").into());
        }
        Ok(found.remove(0))
    }

    /// The folder of the package that has the test of this name.
    pub(crate) fn package_of_test(&self, name: &str) -> Result<&Path> {
        match self.tests.get(name).map_or(&[][..], Vec::as_slice) {
            [path] => {
                let package =
                    path.ancestors().find(|folder| self.files.contains_key(&folder.join("Cargo.toml")));
                package.ok_or_else(|| format!("{} is in no package", path.display()).into())
            }
            paths => {
                Err(format!("the test `{name}` must be defined once, and is defined in {paths:?}").into())
            }
        }
    }

    /// Whether a line of a file belongs to the product, and not to a test.
    pub(crate) fn is_product_line(&self, path: &Path, line: usize) -> bool {
        let end = self.product.get(path).and_then(|words| words.last());
        end.is_some_and(|end| line <= self.files[path][..end.end].split(|byte| *byte == b'\n').count())
    }
}

/// The paths of all files below a folder, without hidden ones and without the output of builds.
pub(crate) fn list(root: &Path) -> std::io::Result<Vec<PathBuf>> {
    let (mut files, mut folders) = (Vec::new(), vec![PathBuf::new()]);
    while let Some(folder) = folders.pop() {
        for entry in std::fs::read_dir(root.join(&folder))? {
            let entry = entry?;
            let (kind, name) = (entry.file_type()?, entry.file_name().to_string_lossy().into_owned());
            let is_output = name.starts_with("target") && root.join(&folder).join("Cargo.toml").exists();
            if name.starts_with('.') || is_output {
                continue;
            } else if kind.is_dir() {
                folders.push(folder.join(name));
            } else if entry.path().is_file() {
                // This follows links: crates include pages through them.
                files.push(folder.join(name));
            }
        }
    }
    Ok(files)
}

fn is_product(path: &Path) -> bool {
    path.extension().is_some_and(|extension| extension == "rs")
        && path.iter().any(|part| part == "src")
        && !path.iter().any(|part| part == "tests" || part == "tests.rs")
        && !NOT_PRODUCT.iter().any(|folder| path.starts_with(folder))
}

/// The text of a file up to its module of tests, which comes last.
fn without_tests(text: &str) -> &str {
    const MARK: &str = "\n#[cfg(test)]\n";
    let opens_tests =
        |at: &usize| text[at + MARK.len()..].lines().next().is_some_and(|line| line.ends_with("mod tests {"));
    &text[..text.match_indices(MARK).map(|(at, _)| at).find(opens_tests).unwrap_or(text.len())]
}

/// The test functions of a file. A macro makes the function of a transcript, and names it after the file.
fn test_names<'a>(path: &'a Path, text: &'a str) -> Vec<&'a str> {
    match path.extension().and_then(|extension| extension.to_str()) {
        Some("rs") => {
            let functions = text.split("#[test]").skip(1).filter_map(|rest| rest.split_once("fn "));
            functions.filter_map(|(_, rest)| rest.split('(').next()).collect()
        }
        Some("txt") if path.iter().any(|part| part == "testdata") => {
            Vec::from_iter(path.file_stem().and_then(|name| name.to_str()))
        }
        _ => Vec::new(),
    }
}

/// Returns the byte ranges of the words of a text. A word is a name, a number or a single punctuation mark.
fn words(text: &str) -> Vec<Range<usize>> {
    let is_letter = |byte: &u8| byte.is_ascii_alphanumeric() || *byte == b'_' || !byte.is_ascii();
    let (bytes, mut words, mut at) = (text.as_bytes(), Vec::<Range<usize>>::new(), 0);
    while let rest @ [first, ..] = &bytes[at..] {
        if rest.starts_with(b"//") {
            at += rest.iter().take_while(|byte| **byte != b'\n').count();
        } else if first.is_ascii_whitespace() {
            at += 1;
        } else {
            if b")]}".contains(first) {
                words.pop_if(|last| bytes[last.start] == b',');
            }
            let length = rest.iter().take_while(|byte| is_letter(byte)).count().max(1);
            words.push(at..at + length);
            at += length;
        }
    }
    words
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
    fn a_text_is_found_however_it_is_wrapped() {
        let text = "let a = f(\n    b, // why\n    c,\n);\nlet d = of(b, c);";
        let source = source(&[("net/server/src/a.rs", text)]);
        let (_, place) = source.find(&edit("", "f(b, c)")).unwrap();
        assert_eq!(&text[place], "f(\n    b, // why\n    c,\n)");
        assert!(source.find(&edit("", "b")).is_err(), "it occurs twice");
        assert!(source.find(&edit("", "why")).is_err(), "it is a comment");
        assert_eq!(source.find(&edit("of(", "b")).unwrap().1.start, text.rfind('b').unwrap());
    }

    #[test]
    fn tests_and_the_simulator_are_not_the_product() {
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
        assert!(source.is_product_line(path, 3) && !source.is_product_line(path, 8));
        assert!(!source.is_product_line(Path::new("net/server/tests/a.rs"), 1));
        assert_eq!(source.package_of_test("t").unwrap(), Path::new("net/server"));
        assert!(source.package_of_test("f").is_err());
    }
}
