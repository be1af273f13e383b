//! Conformance checks of files and directories, which every I/O backend must pass.
//!
//! `h.pages(count, seed)` generates `count` pages of test data, which differs for each seed, and
//! `h.create_with_pages(name, count, seed)` writes such data to a new file.

use super::{Check, Harness};
use bytes::Bytes;
use tidelog_io::{IoErrorKind, Op, OpenMode, Output};
use tidelog_types::limits::PAGE_BYTES;

pub(super) const CHECKS: &[Check] = &[
    ("files: create, write, read back", files_round_trip),
    ("files: create rejects an existing file", create_is_exclusive),
    ("files: a vectored write stores its buffers in order", vectored_write),
    ("files: reading at and past the end", reading_past_the_end),
    ("files: a large file in one read", large_read),
    ("files: misaligned operations are errors", misalignment_is_an_error),
    ("files: missing paths are not found", not_found),
    ("files: read-only files reject writes", read_only),
    ("files: closed files cannot be used", closed_files),
    ("files: close waits for writes in flight", close_waits_for_writes),
    ("files: rename, remove, list, sync", directory_operations),
    ("files: errors name a renamed file by its new name", renamed_while_open),
    ("files: a file's identity", file_identity),
    ("files: many concurrent writes", many_writes_at_once),
    ("files: allocating extends with zeros and preserves existing data", allocate_extends_with_zeros),
    (
        "files: the device zeroes a new file, or reports that it is unsupported",
        zeroed_allocate_works_or_is_unsupported,
    ),
    ("files: free space is reported", space_is_reported),
];

fn files_round_trip(h: &mut Harness) {
    let path = h.path("file");
    let (file, bytes) = h.open(&path, OpenMode::Create);
    ensure!(h, bytes == 0, "a new file is empty");
    let data = h.pages(2, 1);
    h.run_ok(Op::Write { file, offset: 0, data: vec![data.clone()] });
    h.run_ok(Op::Sync { file });
    let appended_page = h.pages(1, 2);
    h.write(file, 2 * PAGE_BYTES as u64, vec![appended_page.clone()]);
    let (actual, bytes_read) = h.read(file, 0, 3 * PAGE_BYTES);
    ensure!(h, bytes_read == 3 * PAGE_BYTES, "the entire file is read");
    ensure!(
        h,
        actual[..2 * PAGE_BYTES] == data[..] && actual[2 * PAGE_BYTES..] == appended_page[..],
        "a read returns the written data"
    );
    // Overwrite a page in the middle.
    let overwrite = h.pages(1, 3);
    h.write(file, PAGE_BYTES as u64, vec![overwrite.clone()]);
    h.close(file);
    let (file, bytes) = h.open(&path, OpenMode::ReadWrite);
    ensure!(h, bytes == 3 * PAGE_BYTES as u64, "open returns the size");
    let (actual, _) = h.read(file, PAGE_BYTES as u64, PAGE_BYTES);
    ensure!(h, actual[..] == overwrite[..], "overwritten bytes are read");
    h.close(file);
}

fn allocate_extends_with_zeros(h: &mut Harness) {
    let (file, data) = h.create_with_pages("file", 1, 1);
    h.run_ok(Op::Allocate { file, bytes: 4 * PAGE_BYTES as u64, zeroed: false });
    h.run_ok(Op::Allocate { file, bytes: 2 * PAGE_BYTES as u64, zeroed: false });
    h.write(file, 2 * PAGE_BYTES as u64, vec![data.clone()]);
    let (actual, bytes_read) = h.read(file, 0, 8 * PAGE_BYTES);
    ensure!(h, bytes_read == 4 * PAGE_BYTES, "the file grows, and does not shrink");
    let pages: Vec<&[u8]> = actual.chunks(PAGE_BYTES).collect();
    ensure!(h, pages[0] == &data[..] && pages[2] == &data[..], "written pages are read");
    ensure!(h, pages[1].iter().chain(pages[3]).all(|byte| *byte == 0), "the other pages are zeros");
    h.close(file);
}

fn zeroed_allocate_works_or_is_unsupported(h: &mut Harness) {
    let file = h.create("file");
    let tag = h.submit(Op::Allocate { file, bytes: 4 * PAGE_BYTES as u64, zeroed: true });
    match h.wait(tag) {
        Ok(_) => {
            let (actual, bytes_read) = h.read(file, 0, 8 * PAGE_BYTES);
            ensure!(
                h,
                bytes_read == 4 * PAGE_BYTES && actual[..bytes_read].iter().all(|byte| *byte == 0),
                "the file contains only zeros"
            );
        }
        Err(error) => ensure!(h, error.kind == IoErrorKind::Unsupported, "the error is `Unsupported`"),
    }
    h.close(file);
}

fn create_is_exclusive(h: &mut Harness) {
    let (file, data) = h.create_with_pages("file", 1, 1);
    h.expect_error(Op::Open { path: h.path("file"), mode: OpenMode::Create }, IoErrorKind::Exists);
    let (actual, _) = h.read(file, 0, PAGE_BYTES);
    ensure!(h, actual[..] == data[..], "a rejected create leaves the file unchanged");
    h.close(file);
}

fn vectored_write(h: &mut Harness) {
    let file = h.create("file");
    let data = h.pages(8, 7);
    let page_range = |from: usize, to: usize| data.slice(from * PAGE_BYTES..to * PAGE_BYTES);
    // Write slices of one buffer, out of order, with both kinds of write.
    h.write(file, 0, vec![page_range(4, 8), page_range(0, 1), page_range(1, 4)]);
    h.run_ok(Op::Write {
        file,
        offset: 8 * PAGE_BYTES as u64,
        data: vec![page_range(7, 8), page_range(7, 8)],
    });
    let (actual, bytes_read) = h.read(file, 0, 10 * PAGE_BYTES);
    ensure!(h, bytes_read == 10 * PAGE_BYTES, "all buffers are written");
    ensure!(h, actual[..4 * PAGE_BYTES] == data[4 * PAGE_BYTES..], "the first buffer is written first");
    ensure!(
        h,
        actual[4 * PAGE_BYTES..8 * PAGE_BYTES] == data[..4 * PAGE_BYTES],
        "the other buffers follow in order"
    );
    ensure!(
        h,
        actual[8 * PAGE_BYTES..9 * PAGE_BYTES] == data[7 * PAGE_BYTES..],
        "a write may contain the same buffer twice"
    );
    h.close(file);
}

fn reading_past_the_end(h: &mut Harness) {
    let file = h.create("file");
    let (_, bytes_read) = h.read(file, 0, PAGE_BYTES);
    ensure!(h, bytes_read == 0, "a read of an empty file returns no bytes");
    let data = h.pages(3, 5);
    h.write(file, 0, vec![data.clone()]);
    let (actual, bytes_read) = h.read(file, PAGE_BYTES as u64, 8 * PAGE_BYTES);
    ensure!(h, bytes_read == 2 * PAGE_BYTES, "a read across the end returns the bytes up to the end");
    ensure!(h, actual.len() == 8 * PAGE_BYTES, "the buffer keeps its length");
    ensure!(h, actual[..bytes_read] == data[PAGE_BYTES..], "a short read returns the right bytes");
    let (_, bytes_read) = h.read(file, 3 * PAGE_BYTES as u64, PAGE_BYTES);
    ensure!(h, bytes_read == 0, "a read at the end returns no bytes");
    let (_, bytes_read) = h.read(file, 300 * PAGE_BYTES as u64, PAGE_BYTES);
    ensure!(h, bytes_read == 0, "a read past the end returns no bytes");
    h.close(file);
}

fn large_read(h: &mut Harness) {
    let (file, data) = h.create_with_pages("file", 1024, 9);
    let (actual, bytes_read) = h.read(file, 0, 1024 * PAGE_BYTES);
    ensure!(h, bytes_read == 1024 * PAGE_BYTES && actual[..] == data[..], "one read returns 4 MiB");
    h.close(file);
}

fn misalignment_is_an_error(h: &mut Harness) {
    let (file, data) = h.create_with_pages("file", 2, 1);
    let expected_kind = IoErrorKind::Other;
    for durable in [false, true] {
        let mut write = |offset: u64, data: Vec<Bytes>| {
            let op = if durable {
                Op::WriteDurable { file, offset, data }
            } else {
                Op::Write { file, offset, data }
            };
            h.expect_error(op, expected_kind);
        };
        // The offset is not a multiple of a page.
        write(1, vec![data.clone()]);
        write(512, vec![data.clone()]);
        // The length or the memory address of a buffer is not a multiple of a page.
        write(0, vec![data.slice(..PAGE_BYTES - 1)]);
        write(0, vec![data.slice(64..PAGE_BYTES + 64)]);
        write(0, vec![data.clone(), data.slice(..64)]);
        // There is no data.
        write(0, vec![]);
        write(0, vec![Bytes::new()]);
    }
    let buffer = h.setup.io.buffers().take(PAGE_BYTES);
    h.expect_error(Op::Read { file, offset: 100, buffer }, expected_kind);
    let mut buffer = h.setup.io.buffers().take(PAGE_BYTES);
    buffer.truncate(100);
    h.expect_error(Op::Read { file, offset: 0, buffer }, expected_kind);
    let (actual, bytes_read) = h.read(file, 0, 2 * PAGE_BYTES);
    ensure!(h, bytes_read == 2 * PAGE_BYTES && actual[..] == data[..], "rejected operations change nothing");
    h.close(file);
}

fn not_found(h: &mut Harness) {
    let path = h.path("nothing");
    let expected_kind = IoErrorKind::NotFound;
    h.expect_error(Op::Open { path: path.clone(), mode: OpenMode::Read }, expected_kind);
    h.expect_error(Op::Open { path: path.clone(), mode: OpenMode::ReadWrite }, expected_kind);
    h.expect_error(Op::Remove { path: path.clone() }, expected_kind);
    h.expect_error(Op::Rename { from: path.clone(), to: h.path("else") }, expected_kind);
    h.expect_error(Op::List { path: path.clone() }, expected_kind);
    h.expect_error(Op::SyncDir { path: path.clone() }, expected_kind);
    h.expect_error(Op::Open { path: path.join("file"), mode: OpenMode::Create }, expected_kind);
}

fn read_only(h: &mut Harness) {
    let (file, data) = h.create_with_pages("file", 1, 1);
    h.close(file);
    let path = h.path("file");
    let (file, _) = h.open(&path, OpenMode::Read);
    let rejected_data = h.pages(1, 2);
    h.run_err(Op::Write { file, offset: 0, data: vec![rejected_data.clone()] });
    h.run_err(Op::WriteDurable { file, offset: 0, data: vec![rejected_data] });
    let (actual, _) = h.read(file, 0, PAGE_BYTES);
    ensure!(h, actual[..] == data[..], "a rejected write changes nothing");
    h.close(file);
}

fn closed_files(h: &mut Harness) {
    let file = h.create("file");
    h.close(file);
    let expected_kind = IoErrorKind::Other;
    h.expect_error(Op::CloseFile { file }, expected_kind);
    h.expect_error(Op::Sync { file }, expected_kind);
    let data = h.pages(1, 1);
    h.expect_error(Op::WriteDurable { file, offset: 0, data: vec![data] }, expected_kind);
    let buffer = h.setup.io.buffers().take(PAGE_BYTES);
    h.expect_error(Op::Read { file, offset: 0, buffer }, expected_kind);
    let path = h.path("file");
    let (reopened, _) = h.open(&path, OpenMode::Read);
    ensure!(h, reopened != file, "file IDs are never reused");
    h.close(reopened);
}

fn close_waits_for_writes(h: &mut Harness) {
    let file = h.create("file");
    let data = h.pages(16, 4);
    let write = h.submit(Op::WriteDurable { file, offset: 0, data: vec![data.clone()] });
    let close = h.submit(Op::CloseFile { file });
    // If the backend closed the descriptor too early, this file could reuse it and receive the write.
    let other_file = h.create("other");
    h.wait_ok(write);
    h.wait_ok(close);
    h.close(other_file);
    let path = h.path("file");
    let (file, bytes) = h.open(&path, OpenMode::Read);
    ensure!(h, bytes == data.len() as u64, "the write in flight was not lost");
    let (actual, _) = h.read(file, 0, data.len());
    ensure!(h, actual[..] == data[..], "the write in flight went to the right file");
    h.close(file);
}

fn directory_operations(h: &mut Harness) {
    let dir = h.path("sub");
    h.run_ok(Op::CreateDir { path: dir.clone() });
    // Creating a directory that already exists succeeds.
    h.run_ok(Op::CreateDir { path: dir.clone() });
    h.run_ok(Op::SyncDir { path: h.setup.dir.clone() });
    let list = |h: &mut Harness| match h.run_ok(Op::List { path: dir.clone() }) {
        Output::Names(names) => names,
        other => h.fail(format!("list returned {other:?}")),
    };
    ensure!(h, list(h).is_empty(), "a new directory is empty");
    for (seed, name) in ["c", "a", "b"].iter().enumerate() {
        let path = dir.join(name);
        let (file, _) = h.open(&path, OpenMode::Create);
        let data = h.pages(1, seed as u64);
        h.write(file, 0, vec![data]);
        h.close(file);
    }
    ensure!(h, list(h) == ["a", "b", "c"], "names are sorted");
    h.run_ok(Op::Rename { from: dir.join("c"), to: dir.join("d") });
    ensure!(h, list(h) == ["a", "b", "d"], "a renamed file is listed only under its new name");
    h.run_ok(Op::Rename { from: dir.join("d"), to: dir.join("a") });
    ensure!(h, list(h) == ["a", "b"], "a rename replaces the target");
    let (file, _) = h.open(&dir.join("a"), OpenMode::Read);
    let (actual, _) = h.read(file, 0, PAGE_BYTES);
    ensure!(h, actual[..] == h.pages(1, 0)[..], "the target has the content of the renamed file");
    // An open file stays readable after it is unlinked.
    h.run_ok(Op::Remove { path: dir.join("a") });
    let (reread, bytes_read) = h.read(file, 0, PAGE_BYTES);
    ensure!(
        h,
        bytes_read == PAGE_BYTES && reread[..] == actual[..],
        "a removed file that is still open can be read"
    );
    h.close(file);
    ensure!(h, list(h) == ["b"], "a removed file is no longer listed");
    h.run_ok(Op::SyncDir { path: dir.clone() });
    h.expect_error(Op::Open { path: dir.join("a"), mode: OpenMode::Read }, IoErrorKind::NotFound);
    // A directory can be removed only once it is empty.
    h.expect_error(Op::Remove { path: dir.clone() }, IoErrorKind::Other);
    h.run_ok(Op::Remove { path: dir.join("b") });
    h.run_ok(Op::Remove { path: dir.clone() });
    h.expect_error(Op::List { path: dir.clone() }, IoErrorKind::NotFound);
}

/// The WAL renames a preallocated segment while it is open, and errors must name a path that exists.
fn renamed_while_open(h: &mut Harness) {
    let (file, data) = h.create_with_pages("prepared", 1, 1);
    h.close(file);
    let from = h.path("prepared");
    let to = h.path("used");
    let (file, _) = h.open(&from, OpenMode::Read);
    h.run_ok(Op::Rename { from, to: to.clone() });
    let error = h.run_err(Op::WriteDurable { file, offset: 0, data: vec![data] });
    if error.subject != to.display().to_string() {
        h.fail(format!("the error should name the new path: {error}"));
    }
    h.close(file);
}

/// A file's identity (its inode number and birth time) survives a rename, but differs in a copy. A node relies on this
/// to detect a copied data directory.
fn file_identity(h: &mut Harness) {
    let dir = h.path("place");
    h.run_ok(Op::CreateDir { path: dir.clone() });
    let identity_of = |h: &mut Harness, file| match h.run_ok(Op::Identify { file }) {
        Output::Identity(identity) => identity,
        other => h.fail(format!("identify returned {other:?}")),
    };
    let (file, _) = h.open(&dir.join("a"), OpenMode::Create);
    let data = h.pages(1, 0);
    h.write(file, 0, vec![data.clone()]);
    let original_identity = identity_of(h, file);
    h.close(file);
    h.run_ok(Op::Rename { from: dir.join("a"), to: dir.join("b") });
    let (file, _) = h.open(&dir.join("b"), OpenMode::Read);
    ensure!(h, identity_of(h, file) == original_identity, "a rename preserves the identity");
    let (copy, _) = h.open(&dir.join("a"), OpenMode::Create);
    h.write(copy, 0, vec![data]);
    ensure!(h, identity_of(h, copy) != original_identity, "a copy has a different identity");
    h.run_ok(Op::Remove { path: dir.join("a") });
    h.expect_error(Op::Identify { file: copy }, IoErrorKind::NotFound);
    h.close(file);
    h.close(copy);
    h.expect_error(Op::Identify { file }, IoErrorKind::Other);
}

fn many_writes_at_once(h: &mut Harness) {
    const PAGE_COUNT: usize = 600;
    let file = h.create("file");
    let initial_data = h.pages(PAGE_COUNT, 0);
    h.write(file, 0, vec![initial_data]);
    let mut tags = Vec::new();
    for page in 0..PAGE_COUNT {
        let data = vec![h.pages(1, page as u64 + 1)];
        let offset = (page * PAGE_BYTES) as u64;
        let op = if page % 3 == 0 {
            Op::WriteDurable { file, offset, data }
        } else {
            Op::Write { file, offset, data }
        };
        tags.push(h.submit(op));
    }
    for tag in tags {
        h.wait_ok(tag);
    }
    h.run_ok(Op::Sync { file });
    let (actual, _) = h.read(file, 0, PAGE_COUNT * PAGE_BYTES);
    for page in 0..PAGE_COUNT {
        let expected = h.pages(1, page as u64 + 1);
        ensure!(h, actual[page * PAGE_BYTES..][..PAGE_BYTES] == expected[..], "every page is at its offset");
    }
    h.close(file);
}

fn space_is_reported(h: &mut Harness) {
    let file = h.create("space");
    let query_space = |h: &mut Harness| match h.run_ok(Op::Space { path: h.path("space") }) {
        Output::Space(space) => space,
        other => h.fail(format!("{other:?}")),
    };
    for _ in 0..3 {
        let space = query_space(h);
        ensure!(
            h,
            space.total_bytes > 0 && space.free_bytes <= space.total_bytes,
            "the total space is positive and not less than the free space"
        );
    }
    h.close(file);
    h.expect_error(Op::Space { path: h.path("nothing here") }, IoErrorKind::NotFound);
}
