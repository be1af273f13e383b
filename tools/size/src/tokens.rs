//! Counts the Rust tokens of a crate, without its comments, documentation and tests.
//!
//! Tokens measure the amount of code better than lines do, because their number does not depend on the length of names
//! or on formatting. A pair of brackets counts as two tokens, and an operator such as `::` as one.

use crate::Result;
use proc_macro2::{Delimiter, Spacing, TokenStream, TokenTree};
use std::path::Path;

/// Counts the tokens of the crate root `file`, and of all modules that it declares outside `#[cfg(test)]`.
pub(crate) fn count_crate(file: &Path) -> Result<u64> {
    count_file(file, &file.with_file_name(""))
}

/// `module_dir` is the directory with the files of this file's submodules.
fn count_file(file: &Path, module_dir: &Path) -> Result<u64> {
    let text =
        std::fs::read_to_string(file).map_err(|error| format!("cannot read {}: {error}", file.display()))?;
    let stream = text.parse().map_err(|error| format!("cannot parse {}: {error}", file.display()))?;
    count_stream(stream, module_dir)
}

fn count_stream(stream: TokenStream, module_dir: &Path) -> Result<u64> {
    let trees = Vec::from_iter(stream);
    let mut rest = &trees[..];
    let mut count = 0;
    while let [first, following @ ..] = rest {
        if let Some((attribute, after)) = split_attribute(rest) {
            if attribute.starts_with("doc =") {
                rest = after;
                continue;
            } else if attribute == "cfg (test)" {
                rest = skip_item(after);
                continue;
            }
        }
        count += match (first, following) {
            (TokenTree::Group(group), _) => 2 + count_stream(group.stream(), module_dir)?,
            (TokenTree::Punct(punct), _) => {
                u64::from(punct.spacing() == Spacing::Alone || is_separator(first))
            }
            (TokenTree::Ident(keyword), [TokenTree::Ident(name), TokenTree::Punct(_), ..])
                if keyword == "mod" =>
            {
                1 + count_module(&module_dir.join(name.to_string()))?
            }
            _ => 1,
        };
        rest = following;
    }
    Ok(count)
}

/// Counts the module that is stored in `dir.rs` or in `dir/mod.rs`.
fn count_module(dir: &Path) -> Result<u64> {
    let file = dir.with_extension("rs");
    count_file(&if file.exists() { file } else { dir.join("mod.rs") }, dir)
}

/// If `trees` begins with an attribute, returns the text within its brackets, and the tokens after it. A doc comment is
/// an attribute too.
fn split_attribute(trees: &[TokenTree]) -> Option<(String, &[TokenTree])> {
    match trees {
        [hash, TokenTree::Group(group), after @ ..] if is_punct(hash, '#') => {
            Some((group.stream().to_string(), after))
        }
        [hash, bang, TokenTree::Group(group), after @ ..] if is_punct(hash, '#') && is_punct(bang, '!') => {
            Some((group.stream().to_string(), after))
        }
        _ => None,
    }
}

/// Returns the tokens after the item, statement or field with which `trees` begins.
fn skip_item(trees: &[TokenTree]) -> &[TokenTree] {
    // A comma ends a field, but within an item it separates generic parameters.
    let is_field = trees.iter().take_while(|tree| !is_punct(tree, ':') && !is_punct(tree, ',')).all(
        |tree| !matches!(tree, TokenTree::Ident(word) if ITEM_KEYWORDS.iter().any(|keyword| word == keyword)),
    );
    let is_last = |tree: &TokenTree| match tree {
        TokenTree::Group(group) => group.delimiter() == Delimiter::Brace,
        _ => is_punct(tree, ';') || is_field && is_punct(tree, ','),
    };
    trees.iter().position(is_last).map_or(&[], |last| &trees[last + 1..])
}

const ITEM_KEYWORDS: [&str; 7] = ["fn", "impl", "struct", "enum", "type", "const", "static"];

fn is_separator(tree: &TokenTree) -> bool {
    is_punct(tree, ';') || is_punct(tree, ',')
}

fn is_punct(tree: &TokenTree, character: char) -> bool {
    matches!(tree, TokenTree::Punct(punct) if punct.as_char() == character)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn count(files: &[(&str, &str)]) -> Result<u64> {
        let dir = tempfile::tempdir()?;
        for (name, text) in files {
            let path = dir.path().join(name);
            std::fs::create_dir_all(path.with_file_name(""))?;
            std::fs::write(path, text)?;
        }
        count_crate(&dir.path().join("lib.rs"))
    }

    #[test]
    fn comments_and_tests_are_not_counted() {
        let plain = "struct A { a: b::C, } fn f() {}";
        let with_tests = "//! Crate.
            /// Type.
            struct A { #[cfg(test)] probe: u8, a: b::C, } // Comment.
            #[cfg(test)]
            #[path = \"missing.rs\"]
            mod fixtures;
            #[cfg(test)]
            pub fn helper<T, U>(t: T, u: U) { drop((t, u)); }
            fn f() {}
            #[cfg(test)]
            mod tests { fn t() {} }";
        assert_eq!([plain, with_tests].map(|text| count(&[("lib.rs", text)]).unwrap()), [16, 16]);
    }

    #[test]
    fn declared_modules_are_counted_and_must_exist() {
        let files =
            [("lib.rs", "mod a;"), ("a/mod.rs", "mod b;"), ("a/b.rs", "mod c;"), ("a/b/c.rs", "use d;")];
        assert_eq!(count(&files).unwrap(), 12);
        assert!(count(&files[..3]).unwrap_err().to_string().contains("cannot read"));
    }
}
