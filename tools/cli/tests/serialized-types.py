#!/usr/bin/env python3
"""Prints the definitions of the Rust types that Tidelog stores or sends with serde, or checks them against a release.

    tools/cli/tests/serialized-types.py                                          # prints them
    tools/cli/tests/serialized-types.py tools/cli/tests/version-0.4/types.txt    # checks them

Postcard identifies fields and variants by their position, so a change of their order changes a format, although every
round trip still succeeds. The recordings of a release notice that only for the types that they happen to contain.

Each struct and each variant of an enum is one line, so the check permits new types, and new variants at the end."""

import re
import sys
from pathlib import Path

ROOT = Path(__file__).resolve().parents[3]
SOURCES = "engine/*/src/**/*.rs", "net/*/src/**/*.rs", "tools/backup/src/**/*.rs"
ATTRIBUTE = r"#\[[^\]]*\]\s*"
DEFINITION = re.compile(rf"((?:{ATTRIBUTE})+)(struct|enum) (\$?\w+)")
BRACKETS = {"(": 1, "[": 1, "{": 1, "<": 1, ")": -1, "]": -1, "}": -1, ">": -1}


def essentials(source):
    """Removes what has no effect on an encoding: tests, comments, visibility, layout and the attributes of other tools."""
    source = re.split(r"^#\[cfg\(test\)\]\nmod \w+ \{", source, flags=re.M)[0]
    source = re.sub(r"(^|\s)//.*", "", source)
    source = re.sub(r'#\[(?!derive|serde)(?:"(?:\\.|[^"\\])*"|[^\]"])*\]', "", source, flags=re.S)
    return re.sub(r"\s+", " ", re.sub(r"\bpub(\([^)]*\))? ", "", source))


def members(text):
    """Returns the parts between the commas in the first pair of braces or parentheses, without the skipped fields."""
    parts, depth, start = [], 0, re.search(r"[({;]|$", text).start()
    for end, character in enumerate(text[start:], start):
        depth += BRACKETS.get(character, 0)
        if depth == 0 or (depth, character) == (1, ","):
            parts.append(re.sub(r", ([)}])", r" \1", text[start + 1 : end].strip()))
            start = end
        if depth == 0:
            break
    return [part for part in parts if part and "#[serde(skip)]" not in part]


def definitions():
    for path in (path for pattern in SOURCES for path in ROOT.glob(pattern)):
        crate, source = str(path.relative_to(ROOT)).partition("/src/")[0], essentials(path.read_text())
        for found in DEFINITION.finditer(source):
            attributes, kind, name = found.groups()
            if "Serialize" not in attributes or "Deserialize" not in attributes:
                continue
            prefix = " ".join([crate, name, *re.findall(r"#\[serde[^\]]*\]", attributes)])
            parts = members(source[found.end() :])
            if kind == "struct":
                yield f"{prefix}: {', '.join(parts)}".rstrip()
            else:
                yield from (f"{prefix} {number:02}: {variant}" for number, variant in enumerate(parts))


match sys.argv[1:]:
    case []:
        print(*sorted(definitions()), sep="\n")
    case [frozen] if Path(frozen).is_file():
        if changed := sorted(set(Path(frozen).read_text().splitlines()).difference(definitions())):
            print("error: these released definitions have changed:", *changed, sep="\n  ", file=sys.stderr)
            sys.exit(f"If the change is compatible (see docs/internals/formats/envelope.md), edit {frozen}.")
    case _:
        print(__doc__, file=sys.stderr)
        sys.exit(2)
