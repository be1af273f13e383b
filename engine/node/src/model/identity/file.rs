//! The file `identity`, which holds two copies of the identity page: the node's id, the data directory's incarnation,
//! and the latest epochs of its WAL.
//!
//! Both copies are written to `identity.tmp` and fsynced. The file is then renamed to `identity`, and the directory is
//! fsynced, so a reader sees either the old file or the new one. Like the lock and the snapshots, the file is not in
//! the WAL, so it carries its own second copy and survives one corrupt page. A node that opens the directory to serve
//! from it first rewrites a file with a corrupt copy ([`CopyCorruption`]). Until then, the intact copy is the only one.
//!
//! A node with several shards has such a file for each shard. `identity` belongs to the node and lists the WAL epochs
//! of shard 0, `identity-0001` lists those of shard 1, and so on. Each shard writes its own file, so that no shard
//! waits for another. In these additional files, only the incarnation and the fields about the shard's WAL and the file
//! itself are read. The other fields repeat what `identity` contained when the file was written.
//!
//! The directory is rejected if neither copy is intact, if both are intact but differ, or if an intact copy has a
//! format version that this binary does not know. Nothing is guessed.

use super::{Identity, IdentityError};
use crate::model::atomic_file::{AtomicFile, ContentState, FileStep};
use crate::model::data_dir::DataDir;
use crate::model::error::Error;
use std::path::Path;
use tidelog_io::{FileId, FileIdentity, Foreground, IoError, IoErrorKind, Op, OpenMode, Output};
use tidelog_types::ShardId;
use tidelog_types::limits::PAGE_BYTES;

/// The name of the file, without the shard number.
pub(crate) const STEM: &str = "identity";
/// The size of the file, in bytes.
const FILE_BYTES: usize = 2 * PAGE_BYTES;
/// The format version of the data directories of Tidelog 0.3.
const FORMAT_OF_0_3: u32 = 9;

/// One of the two copies in the file.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum IdentityCopy {
    /// The first page.
    First,
    /// The second page.
    Second,
}

impl std::fmt::Display for IdentityCopy {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(match self {
            IdentityCopy::First => "first",
            IdentityCopy::Second => "second",
        })
    }
}

/// The content of an identity file.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct IdentityFile {
    /// The identity of the directory.
    pub identity: Identity,
    /// Set if one copy is corrupt. The file must then be rewritten before anything else is done.
    pub corruption: Option<CopyCorruption>,
}

/// A loaded identity file, with its current inode and creation time.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct LoadedIdentity {
    /// The content of the file.
    pub content: IdentityFile,
    /// The file's current inode and creation time. [`Identity::file_identity`] has the values from when it was written.
    pub file_identity: FileIdentity,
}

/// The corruption of one copy in a file whose other copy is readable.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[error("the {copy} of the two copies in the identity file is corrupt: {reason}")]
pub struct CopyCorruption {
    /// The corrupt copy.
    pub copy: IdentityCopy,
    /// What is wrong with the copy.
    pub reason: IdentityError,
}

/// The reason why a file is not a valid identity file.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum FileError {
    /// The file is too large.
    #[error("it has {0} bytes, which is too large for an identity file")]
    Size(u64),
    /// Neither copy is intact.
    #[error("both copies in the file are corrupt (first: {first}; second: {second})")]
    BothCorrupt {
        /// What is wrong with the first copy.
        first: IdentityError,
        /// What is wrong with the second copy.
        second: IdentityError,
    },
    /// Both copies are intact but differ, as if two files had been combined.
    #[error("the two copies in the file are intact, but differ")]
    CopiesDiffer,
    /// A copy is intact but cannot be interpreted, probably because another version of Tidelog wrote it.
    #[error("the {copy} of the two copies in the file is intact, but {reason}")]
    Unsupported {
        /// The copy.
        copy: IdentityCopy,
        /// The unknown version or field.
        reason: IdentityError,
    },
}

impl FileError {
    fn is_of_version_0_3(&self) -> bool {
        matches!(self, FileError::Unsupported { reason: IdentityError::Version(..=FORMAT_OF_0_3), .. })
    }
}

impl IdentityFile {
    /// The reason why a data directory of version 0.3 is rejected.
    pub const VERSION_0_3_REASON: &str = "it was written by Tidelog 0.3 or earlier, whose format this version cannot read. \
        Nothing was changed. Run `tidelog backup create` with version 0.3, then `tidelog restore` into a new cluster \
        of this version";

    /// Decodes an entire file from untrusted bytes.
    ///
    /// # Errors
    /// The reason why the bytes are not an identity.
    pub fn decode(file: &[u8]) -> Result<IdentityFile, FileError> {
        let (first, second) = file.split_at_checked(PAGE_BYTES).unwrap_or((file, &[]));
        IdentityFile::from_copies(file.len() as u64, Identity::decode(first), Identity::decode(second))
    }

    /// Whether Tidelog 0.3 or an earlier version has written the file.
    pub fn is_of_version_0_3(file: &[u8]) -> bool {
        IdentityFile::decode(file).is_err_and(|error| error.is_of_version_0_3())
    }

    fn from_copies(
        bytes: u64,
        first: Result<Identity, IdentityError>,
        second: Result<Identity, IdentityError>,
    ) -> Result<IdentityFile, FileError> {
        if bytes > FILE_BYTES as u64 {
            return Err(FileError::Size(bytes));
        }
        for (copy, decoded) in [(IdentityCopy::First, &first), (IdentityCopy::Second, &second)] {
            if let Err(reason) = decoded
                && !reason.is_corruption()
            {
                return Err(FileError::Unsupported { copy, reason: reason.clone() });
            }
        }
        match (first, second) {
            (Ok(first), Ok(second)) if first != second => Err(FileError::CopiesDiffer),
            (Ok(identity), Ok(_)) => Ok(IdentityFile { identity, corruption: None }),
            (Ok(identity), Err(reason)) => Ok(IdentityFile {
                identity,
                corruption: Some(CopyCorruption { copy: IdentityCopy::Second, reason }),
            }),
            (Err(reason), Ok(identity)) => Ok(IdentityFile {
                identity,
                corruption: Some(CopyCorruption { copy: IdentityCopy::First, reason }),
            }),
            (Err(first), Err(second)) => Err(FileError::BothCorrupt { first, second }),
        }
    }
}

impl Identity {
    /// Encodes the file, with both copies.
    ///
    /// # Panics
    /// As [`Identity::encode`].
    pub fn encode_file(&self) -> Vec<u8> {
        self.encode().repeat(2)
    }

    /// Reads the identity of `directory`. Returns `None` if it has no identity file.
    ///
    /// # Errors
    /// If the file cannot be read or is not a valid identity.
    pub fn load(fg: &mut Foreground<'_>, directory: &DataDir) -> Result<Option<LoadedIdentity>, Error> {
        Identity::load_for_shard(fg, directory, ShardId(0))
    }

    /// Reads a shard's identity file, which lists the epochs of its WAL.
    ///
    /// # Errors
    /// As [`Self::load`].
    pub fn load_for_shard(
        fg: &mut Foreground<'_>,
        directory: &DataDir,
        shard: ShardId,
    ) -> Result<Option<LoadedIdentity>, Error> {
        let name = file_name(shard);
        let path = directory.file(STEM, shard);
        let (file, bytes) = match fg.run(Op::Open { path: path.clone(), mode: OpenMode::Read }) {
            Ok(Output::Opened { file, bytes }) => (file, bytes),
            Err(error) if error.kind == IoErrorKind::NotFound => return Ok(None),
            Err(error) => return Err(error.into()),
            Ok(_) => return Err(unexpected("open", &path)),
        };
        // Read the pages separately, so that one unreadable page does not fail the other.
        let mut read_copy = |offset: u64| {
            let buffer = fg.io().buffers().take(PAGE_BYTES);
            match fg.run(Op::Read { file, offset, buffer }) {
                Ok(Output::Read { buffer, bytes }) => Identity::decode(buffer.get(..bytes).unwrap_or(&[])),
                Ok(_) => Err(IdentityError::Unreadable("unexpected result".into())),
                Err(error) => Err(IdentityError::Unreadable(error.to_string())),
            }
        };
        let first = read_copy(0);
        let second = read_copy(PAGE_BYTES as u64);
        let file_identity = identify(fg, file, &path);
        fg.run(Op::CloseFile { file })?;
        let file_identity = file_identity?;
        let content = IdentityFile::from_copies(bytes, first, second).map_err(|reason| {
            if reason.is_of_version_0_3() {
                return directory.rejection(IdentityFile::VERSION_0_3_REASON.into());
            }
            let advice = match reason {
                FileError::Unsupported { reason: IdentityError::Version(_), .. } => {
                    "Another version of Tidelog has used this directory: start the node with that version"
                }
                _ => "Restore it from a backup of this directory. Do not create a new one: the other nodes would \
                     reject this node",
            };
            let reason = format!("the file `{name}` is not valid: {reason}. {advice}");
            directory.rejection(reason)
        })?;
        Ok(Some(LoadedIdentity { content, file_identity }))
    }

    /// Durably stores both copies of this identity in `directory`, and records the file's inode and creation time.
    ///
    /// # Errors
    /// If any step fails. The old identity, if any, is then still in place, unless only the last step failed. In that
    /// case the new identity is in place, but a power loss may bring the old one back.
    pub fn store(&mut self, fg: &mut Foreground<'_>, directory: &DataDir) -> Result<(), Error> {
        self.store_for_shard(fg, directory, ShardId(0), true)
    }

    /// Stores the identity file of a shard. If `update_file_identity` is false, the file retains the inode and creation
    /// time that it recorded before. They were not checked, so updating them would hide that the directory is a copy.
    ///
    /// # Errors
    /// As [`Self::store`].
    pub(crate) fn store_for_shard(
        &mut self,
        fg: &mut Foreground<'_>,
        directory: &DataDir,
        shard: ShardId,
        update_file_identity: bool,
    ) -> Result<(), Error> {
        let path = directory.file(STEM, shard);
        let mut atomic_file = AtomicFile::new(path.clone());
        let mut store = || loop {
            match atomic_file.step() {
                FileStep::Run(op) => drop(atomic_file.complete(fg.run(op))?),
                FileStep::Write(file) => {
                    // The rename changes neither the inode nor the creation time.
                    if update_file_identity || self.file_identity.is_none() {
                        self.file_identity = Some(identify(fg, file, &path)?);
                    }
                    let mut pages = fg.io().buffers().take(FILE_BYTES);
                    pages.copy_from_slice(&self.encode_file());
                    fg.run(Op::WriteDurable { file, offset: 0, data: vec![pages.freeze()] })
                        .map_err(no_space)?;
                    atomic_file.commit(ContentState::Unsynced, None);
                }
                FileStep::ReadBack(_) => unreachable!("the identity is not read back"),
                FileStep::Done => return Ok(()),
            }
        };
        let store_result = store();
        atomic_file.close().map(|op| fg.run(op)).transpose()?;
        store_result
    }
}

/// The name of a shard's identity file.
pub fn file_name(shard: ShardId) -> String {
    DataDir::file_name(STEM, shard)
}

/// Treats a short write of the new two-page file as an out-of-space error, and adds advice to the error.
fn no_space(mut error: IoError) -> IoError {
    if matches!(error.kind, IoErrorKind::NoSpace | IoErrorKind::ShortWrite) {
        error.kind = IoErrorKind::NoSpace;
        error.message.push_str(
            ". There is no disk space for the identity file (8 KiB); the previous file is unchanged. Free some space \
             on that file system, and restart the node",
        );
    }
    error
}

/// Returns the inode and creation time of an open file.
fn identify(fg: &mut Foreground<'_>, file: FileId, path: &Path) -> Result<FileIdentity, Error> {
    match fg.run(Op::Identify { file })? {
        Output::Identity(file_identity) => Ok(file_identity),
        _ => Err(unexpected("locate", path)),
    }
}

fn unexpected(operation: &'static str, path: &Path) -> Error {
    Error::Io(IoError {
        kind: IoErrorKind::Other,
        operation,
        subject: path.display().to_string(),
        message: "unexpected result".into(),
    })
}

#[cfg(test)]
mod tests {
    use super::super::VERSION;
    use super::super::tests::sample;
    use super::*;
    use tidelog_sim::{CrashPoint, DiskFault, World};
    use tidelog_types::Incarnation;

    const NODE: u64 = 1;
    const DIR: &str = "/data";
    const FILE: &str = "/data/identity";

    fn other_identity() -> Identity {
        Identity { incarnation: Incarnation(78), ..sample() }
    }

    /// An intact page of a later version.
    fn later_version_page() -> [u8; PAGE_BYTES] {
        let mut page = sample().encode();
        // The version is at byte 12. The checksum at bytes 8..12 covers everything after it.
        page[12] = VERSION as u8 + 1;
        let crc = crc32c::crc32c(&page[12..]);
        page[8..12].copy_from_slice(&crc.to_le_bytes());
        page
    }

    #[test]
    fn flipped_byte_corrupts_only_one_copy() {
        let intact = sample().encode_file();
        assert_eq!(IdentityFile::decode(&intact), Ok(IdentityFile { identity: sample(), corruption: None }));
        for offset in 0..intact.len() {
            let mut corrupt = intact.clone();
            corrupt[offset] ^= 1 << (offset % 8);
            let content =
                IdentityFile::decode(&corrupt).unwrap_or_else(|error| panic!("byte {offset}: {error}"));
            assert_eq!(content.identity, sample(), "byte {offset}");
            let corrupt_copy = if offset < PAGE_BYTES { IdentityCopy::First } else { IdentityCopy::Second };
            assert!(
                matches!(&content.corruption, Some(CopyCorruption { copy, .. }) if *copy == corrupt_copy),
                "byte {offset}: {:?}",
                content.corruption
            );
            // The same byte of the other copy, too.
            corrupt[(offset + PAGE_BYTES) % FILE_BYTES] ^= 1 << (offset % 8);
            assert!(
                matches!(IdentityFile::decode(&corrupt), Err(FileError::BothCorrupt { .. })),
                "byte {offset}, twice"
            );
        }
    }

    #[test]
    fn truncated_or_oversized_file_is_detected() {
        let mut intact = sample().encode_file();
        for bytes in 0..FILE_BYTES {
            let content = IdentityFile::decode(&intact[..bytes]);
            match bytes {
                0..PAGE_BYTES => assert!(matches!(content, Err(FileError::BothCorrupt { .. })), "{bytes}"),
                _ => {
                    let reason = IdentityError::Size(bytes - PAGE_BYTES);
                    let corruption = Some(CopyCorruption { copy: IdentityCopy::Second, reason });
                    assert_eq!(content, Ok(IdentityFile { identity: sample(), corruption }));
                }
            }
        }
        intact.push(0);
        assert_eq!(IdentityFile::decode(&intact), Err(FileError::Size(8193)));
    }

    #[test]
    fn intact_but_conflicting_or_unsupported_copy_is_rejected() {
        let file = |first: [u8; PAGE_BYTES], second: [u8; PAGE_BYTES]| [first, second].concat();
        assert_eq!(
            IdentityFile::decode(&file(sample().encode(), other_identity().encode())),
            Err(FileError::CopiesDiffer)
        );
        let mut corrupt = sample().encode();
        corrupt[100] ^= 1;
        for (first, second, copy) in [
            (later_version_page(), later_version_page(), IdentityCopy::First),
            (later_version_page(), sample().encode(), IdentityCopy::First),
            (sample().encode(), later_version_page(), IdentityCopy::Second),
            (later_version_page(), corrupt, IdentityCopy::First),
            (corrupt, later_version_page(), IdentityCopy::Second),
        ] {
            let reason = IdentityError::Version(VERSION + 1);
            assert_eq!(
                IdentityFile::decode(&file(first, second)),
                Err(FileError::Unsupported { copy, reason })
            );
        }
    }

    /// Loads the identity, ignoring its recorded inode and creation time.
    fn load(world: &World) -> Result<Option<IdentityFile>, Error> {
        let loaded = Identity::load(&mut Foreground::new(&mut world.boot(NODE)), &DataDir::new(DIR))?;
        Ok(loaded.map(|LoadedIdentity { mut content, file_identity }| {
            assert_eq!(
                content.identity.file_identity,
                Some(file_identity),
                "the file records its own inode and creation time"
            );
            content.identity.file_identity = sample().file_identity;
            content
        }))
    }

    fn world_with(seed: u64, identity: &Identity) -> World {
        let world = World::new(seed);
        world.make_directory(NODE, DIR);
        identity.clone().store(&mut Foreground::new(&mut world.boot(NODE)), &DataDir::new(DIR)).unwrap();
        world
    }

    #[test]
    fn unreadable_page_is_treated_as_corrupt() {
        for (page, corrupt_copy) in [(0, IdentityCopy::First), (1, IdentityCopy::Second)] {
            let world = world_with(1, &sample());
            assert!(world.make_unreadable(NODE, FILE, page * PAGE_BYTES as u64, 10));
            let content = load(&world).unwrap().unwrap();
            assert_eq!(content.identity, sample());
            let is_unreadable = |reason: &IdentityError| matches!(reason, IdentityError::Unreadable(_));
            assert!(
                matches!(&content.corruption, Some(CopyCorruption { copy, reason }) if *copy == corrupt_copy && is_unreadable(reason)),
                "{:?}",
                content.corruption
            );
            assert!(world.make_unreadable(NODE, FILE, (1 - page) * PAGE_BYTES as u64, 10));
            let message = load(&world).unwrap_err().to_string();
            assert!(
                message.contains("`identity` is not valid") && message.contains("Restore it"),
                "{message}"
            );
        }
    }

    /// A full file system may accept part of the write (tmpfs does). That also counts as out of space, and the error
    /// says what to do.
    #[test]
    fn store_on_full_disk_reports_it_and_keeps_old_file() {
        for fault in [DiskFault::ShortWrite, DiskFault::NoSpace] {
            let mut no_space_reports = 0;
            for op_index in 0..8 {
                let world = world_with(1, &sample());
                world.fail_at(NODE, op_index, fault);
                let store_result =
                    other_identity().store(&mut Foreground::new(&mut world.boot(NODE)), &DataDir::new(DIR));
                let Err(Error::Io(error)) = store_result else { continue };
                if error.to_string().contains("Free some space on that file system") {
                    assert_eq!(error.kind, IoErrorKind::NoSpace);
                    assert_eq!(load(&world).unwrap().unwrap().identity, sample());
                    no_space_reports += 1;
                }
            }
            assert_eq!(no_space_reports, 1, "exactly one operation, the write, reports the full disk");
        }
    }

    /// A rewrite with a crash or a fault at any step always leaves either the old file or the new one.
    #[test]
    fn file_is_replaced_atomically() {
        let rewrite = |world: &World| {
            let mut io = world.boot(NODE);
            other_identity().store(&mut Foreground::new(&mut io), &DataDir::new(DIR))
        };
        let operations = {
            let world = world_with(1, &sample());
            rewrite(&world).unwrap();
            world.disk_ops(NODE)
        };
        assert!(operations >= 4, "a write, an fsync, a rename and a directory fsync");
        let mut old_file_count = 0;
        let mut new_file_count = 0;
        let mut check = |world: &World, store_succeeded: bool| {
            let content = load(world).unwrap().expect("an identity file exists");
            assert_eq!(content.corruption, None);
            if content.identity == sample() {
                assert!(!store_succeeded, "a completed store must survive a crash");
                old_file_count += 1;
            } else {
                assert_eq!(content.identity, other_identity());
                new_file_count += 1;
            }
        };
        for op_index in 0..operations {
            for seed in 1..=8 {
                for crash_point in [CrashPoint::Before, CrashPoint::Inside, CrashPoint::After] {
                    let world = world_with(seed, &sample());
                    world.crash_at(NODE, op_index, crash_point);
                    let store_succeeded = rewrite(&world).is_ok();
                    world.crash(NODE);
                    check(&world, store_succeeded);
                }
                for fault in [
                    DiskFault::WriteError,
                    DiskFault::ShortWrite,
                    DiskFault::SyncError,
                    DiskFault::NoSpace,
                    DiskFault::NameError,
                ] {
                    let world = world_with(seed, &sample());
                    world.fail_at(NODE, op_index, fault);
                    let store_succeeded = rewrite(&world).is_ok();
                    world.crash(NODE);
                    check(&world, store_succeeded);
                }
            }
        }
        assert!(old_file_count > 0 && new_file_count > 0, "{old_file_count} old, {new_file_count} new");
    }
}
