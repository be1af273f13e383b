//! The file `identity`, which holds two copies of the identity page.
//!
//! Both copies are written to `identity.tmp` and synced. The file is then renamed to `identity`, and the directory is
//! synced, so a reader sees either the old file or the new one. The file is one of the three things that are not in the
//! WAL (the others are the lock and snapshots), so it carries its own second copy and survives one damaged page. A node
//! that opens the directory to serve from it first rewrites a damaged file ([`CopyDamage`]). Until then the good copy is the
//! only one.
//!
//! A node with several shards has such a file for each of them. `identity` is the node's and lists the openings of the
//! WAL of shard 0, `identity-0001` lists those of shard 1, and so on. Each shard writes its own file, so that none
//! waits for another. The other fields of these additional files repeat what `identity` said when they were written,
//! and are not read.
//!
//! The directory is refused if neither copy is intact, if both are intact but differ, or if an intact copy has a
//! version that this program does not know. Nothing is guessed.

use super::{Identity, IdentityError, VERSION};
use crate::model::atomic_file::{AtomicFile, ContentState, FileStep};
use crate::model::data_dir::DataDir;
use crate::model::error::Error;
use std::path::Path;
use tidelog_io::{FileId, FileIdentity, Foreground, IoError, IoErrorKind, Op, OpenMode, Output};
use tidelog_types::ShardId;
use tidelog_types::limits::PAGE_BYTES;

const STEM: &str = "identity";
/// Bytes of the file.
const FILE_BYTES: usize = 2 * PAGE_BYTES;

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
    /// Damage to one copy. The file must then be rewritten before anything else is done.
    pub flaw: Option<CopyDamage>,
}

/// An identity file and its current place.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct LoadedIdentity {
    /// The content of the file.
    pub found: IdentityFile,
    /// The current place of the file. [`Identity::place`] is where it was written.
    pub place: FileIdentity,
}

/// Damage to one copy of a file whose other copy is readable.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[error("the {copy} of its two copies is not whole: {why}")]
pub struct CopyDamage {
    /// The damaged copy.
    pub copy: IdentityCopy,
    /// The damage.
    pub why: IdentityError,
}

/// Why a file is not an identity.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum FileError {
    /// The file is too large.
    #[error("it has {0} bytes, more than its two copies")]
    Size(u64),
    /// Neither copy is intact.
    #[error("neither of its two copies is whole; the first: {first}; the second: {second}")]
    Neither {
        /// The first copy's damage.
        first: IdentityError,
        /// The second copy's damage.
        second: IdentityError,
    },
    /// Both copies are intact but differ, as if two files had been combined.
    #[error("its two copies are both whole, but differ")]
    Disagree,
    /// A copy is intact but cannot be interpreted. Another version of this program probably wrote it.
    #[error("the {copy} of its two copies is whole, but {why}")]
    NotKnown {
        /// The copy.
        copy: IdentityCopy,
        /// The unknown version or field.
        why: IdentityError,
    },
}

impl IdentityFile {
    /// Decodes a whole file from untrusted bytes.
    ///
    /// # Errors
    /// The reason why the bytes are not an identity.
    pub fn decode(file: &[u8]) -> Result<IdentityFile, FileError> {
        let (first, second) = file.split_at_checked(PAGE_BYTES).unwrap_or((file, &[]));
        IdentityFile::judge(file.len() as u64, Identity::decode(first), Identity::decode(second))
    }

    /// Whether an earlier version of Tidelog has written the file, in a format that this one does not read.
    pub fn is_earlier_format(file: &[u8]) -> bool {
        matches!(
            IdentityFile::decode(file),
            Err(FileError::NotKnown { why: IdentityError::Version(..VERSION), .. })
        )
    }

    fn judge(
        bytes: u64,
        first: Result<Identity, IdentityError>,
        second: Result<Identity, IdentityError>,
    ) -> Result<IdentityFile, FileError> {
        if bytes > FILE_BYTES as u64 {
            return Err(FileError::Size(bytes));
        }
        for (copy, read) in [(IdentityCopy::First, &first), (IdentityCopy::Second, &second)] {
            if let Err(why) = read
                && !why.is_damage()
            {
                return Err(FileError::NotKnown { copy, why: why.clone() });
            }
        }
        match (first, second) {
            (Ok(first), Ok(second)) if first != second => Err(FileError::Disagree),
            (Ok(identity), Ok(_)) => Ok(IdentityFile { identity, flaw: None }),
            (Ok(identity), Err(why)) => {
                Ok(IdentityFile { identity, flaw: Some(CopyDamage { copy: IdentityCopy::Second, why }) })
            }
            (Err(why), Ok(identity)) => {
                Ok(IdentityFile { identity, flaw: Some(CopyDamage { copy: IdentityCopy::First, why }) })
            }
            (Err(first), Err(second)) => Err(FileError::Neither { first, second }),
        }
    }
}

impl Identity {
    /// The bytes of the file.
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
        Identity::load_of(fg, directory, ShardId(0))
    }

    /// Reads the file that lists the openings of a shard's WAL.
    ///
    /// # Errors
    /// As [`Self::load`].
    pub fn load_of(
        fg: &mut Foreground<'_>,
        directory: &DataDir,
        shard: ShardId,
    ) -> Result<Option<LoadedIdentity>, Error> {
        let name = file_name(shard);
        let path = directory.file(STEM, shard);
        let (file, bytes) = match fg.run(Op::Open { path: path.clone(), mode: OpenMode::Read }) {
            Ok(Output::Opened { file, bytes }) => (file, bytes),
            Err(e) if e.kind == IoErrorKind::NotFound => return Ok(None),
            Err(e) => return Err(e.into()),
            Ok(_) => return Err(unexpected("open", &path)),
        };
        // Read the pages separately, so that one unreadable page does not fail the other.
        let mut copy = |offset: u64| {
            let buffer = fg.io().buffers().take(PAGE_BYTES);
            match fg.run(Op::Read { file, offset, buffer }) {
                Ok(Output::Read { buffer, bytes }) => Identity::decode(buffer.get(..bytes).unwrap_or(&[])),
                Ok(_) => Err(IdentityError::Unreadable("unexpected result".into())),
                Err(error) => Err(IdentityError::Unreadable(error.to_string())),
            }
        };
        let (first, second) = (copy(0), copy(PAGE_BYTES as u64));
        let place = locate(fg, file, &path);
        fg.run(Op::CloseFile { file })?;
        let place = place?;
        let found = IdentityFile::judge(bytes, first, second).map_err(|why| {
            let next = match why {
                FileError::NotKnown { why: IdentityError::Version(found @ ..VERSION), .. } => {
                    let why = format!(
                        "it has the format {found} of an earlier version of tidelog, and this version reads only format {VERSION}. Nothing was changed. Run `tidelog backup create` with the version that wrote it, and `tidelog restore` into a new cluster of this version"
                    );
                    return directory.refusal(why);
                }
                FileError::NotKnown { why: IdentityError::Version(_), .. } => {
                    "A later version of tidelog has used this directory: start the node with that version"
                }
                _ => "Restore it from a backup of this directory. Do not create a new one: the other nodes would refuse this node",
            };
            let why = format!("the file `{name}` is not valid: {why}. {next}");
            directory.refusal(why)
        })?;
        Ok(Some(LoadedIdentity { found, place }))
    }

    /// Durably stores both copies of this identity in `directory`, and records the file's place.
    ///
    /// # Errors
    /// If any step fails. The old identity, or none, is then still in place; if only the last step failed,
    /// the new one is, and a power loss may bring the old one back.
    pub fn store(&mut self, fg: &mut Foreground<'_>, directory: &DataDir) -> Result<(), Error> {
        self.store_of(fg, directory, ShardId(0), true)
    }

    /// Stores the identity file of a shard. If `places` is false, the file keeps the place that it recorded before,
    /// because that place was not checked.
    ///
    /// # Errors
    /// As [`Self::store`].
    pub(crate) fn store_of(
        &mut self,
        fg: &mut Foreground<'_>,
        directory: &DataDir,
        shard: ShardId,
        places: bool,
    ) -> Result<(), Error> {
        let path = directory.file(STEM, shard);
        let mut new = AtomicFile::new(path.clone());
        let mut store = || loop {
            match new.step() {
                FileStep::Run(op) => drop(new.complete(fg.run(op))?),
                FileStep::Write(file) => {
                    // The rename does not change the file's place.
                    if places || self.place.is_none() {
                        self.place = Some(locate(fg, file, &path)?);
                    }
                    let mut pages = fg.io().buffers().take(FILE_BYTES);
                    pages.copy_from_slice(&self.encode_file());
                    fg.run(Op::WriteDurable { file, offset: 0, data: vec![pages.freeze()] })
                        .map_err(no_space)?;
                    new.commit(ContentState::Unsynced, None);
                }
                FileStep::ReadBack(_) => unreachable!("the identity is not read back"),
                FileStep::Done => return Ok(()),
            }
        };
        let stored = store();
        new.close().map(|op| fg.run(op)).transpose()?;
        stored
    }
}

/// The name of the file that lists the openings of a shard's WAL.
pub fn file_name(shard: ShardId) -> String {
    DataDir::file_name(STEM, shard)
}

/// Treats a short write of the new two-page file as lack of space, and adds advice to the error.
fn no_space(mut error: IoError) -> IoError {
    if matches!(error.kind, IoErrorKind::NoSpace | IoErrorKind::ShortWrite) {
        error.kind = IoErrorKind::NoSpace;
        error.message.push_str(
            ". There is no space for the identity file, which takes 8 KiB. Make room on that file system, and start the node again. The previous file is unchanged",
        );
    }
    error
}

fn locate(fg: &mut Foreground<'_>, file: FileId, path: &Path) -> Result<FileIdentity, Error> {
    match fg.run(Op::Locate { file })? {
        Output::Located(place) => Ok(place),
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
    use super::super::tests::sample;
    use super::*;
    use tidelog_sim::{CrashPoint, DiskFault, World};
    use tidelog_types::Incarnation;

    const NODE: u64 = 1;
    const DIR: &str = "/data";
    const FILE: &str = "/data/identity";

    fn other() -> Identity {
        Identity { incarnation: Incarnation(78), ..sample() }
    }

    /// An intact page of a later version.
    fn later() -> [u8; PAGE_BYTES] {
        let mut page = sample().encode();
        page[12] = VERSION as u8 + 1;
        let crc = crc32c::crc32c(&page[12..]);
        page[8..12].copy_from_slice(&crc.to_le_bytes());
        page
    }

    #[test]
    fn a_flip_of_any_byte_costs_one_copy() {
        let good = sample().encode_file();
        assert_eq!(IdentityFile::decode(&good), Ok(IdentityFile { identity: sample(), flaw: None }));
        for at in 0..good.len() {
            let mut bad = good.clone();
            bad[at] ^= 1 << (at % 8);
            let found = IdentityFile::decode(&bad).unwrap_or_else(|e| panic!("byte {at}: {e}"));
            assert_eq!(found.identity, sample(), "byte {at}");
            let struck = if at < PAGE_BYTES { IdentityCopy::First } else { IdentityCopy::Second };
            assert!(
                matches!(&found.flaw, Some(CopyDamage { copy, .. }) if *copy == struck),
                "byte {at}: {:?}",
                found.flaw
            );
            // The same byte of the other copy, too.
            bad[(at + PAGE_BYTES) % FILE_BYTES] ^= 1 << (at % 8);
            assert!(matches!(IdentityFile::decode(&bad), Err(FileError::Neither { .. })), "byte {at}, twice");
        }
    }

    #[test]
    fn files_of_every_length() {
        let mut good = sample().encode_file();
        for bytes in 0..FILE_BYTES {
            let found = IdentityFile::decode(&good[..bytes]);
            match bytes {
                0..PAGE_BYTES => assert!(matches!(found, Err(FileError::Neither { .. })), "{bytes}"),
                _ => {
                    let why = IdentityError::Size(bytes - PAGE_BYTES);
                    let flaw = Some(CopyDamage { copy: IdentityCopy::Second, why });
                    assert_eq!(found, Ok(IdentityFile { identity: sample(), flaw }));
                }
            }
        }
        good.push(0);
        assert_eq!(IdentityFile::decode(&good), Err(FileError::Size(8193)));
    }

    #[test]
    fn what_is_whole_and_not_understood_is_never_passed_over() {
        let file = |first: [u8; PAGE_BYTES], second: [u8; PAGE_BYTES]| [first, second].concat();
        assert_eq!(
            IdentityFile::decode(&file(sample().encode(), other().encode())),
            Err(FileError::Disagree)
        );
        let mut bad = sample().encode();
        bad[100] ^= 1;
        for (first, second, copy) in [
            (later(), later(), IdentityCopy::First),
            (later(), sample().encode(), IdentityCopy::First),
            (sample().encode(), later(), IdentityCopy::Second),
            (later(), bad, IdentityCopy::First),
            (bad, later(), IdentityCopy::Second),
        ] {
            let why = IdentityError::Version(VERSION + 1);
            assert_eq!(IdentityFile::decode(&file(first, second)), Err(FileError::NotKnown { copy, why }));
        }
    }

    /// Loads the identity, ignoring its place.
    fn load(world: &World) -> Result<Option<IdentityFile>, Error> {
        let loaded = Identity::load(&mut Foreground::new(&mut world.node(NODE)), &DataDir::new(DIR))?;
        Ok(loaded.map(|LoadedIdentity { mut found, place }| {
            assert_eq!(found.identity.place, Some(place), "it names its own place");
            found.identity.place = sample().place;
            found
        }))
    }

    fn stored(seed: u64, identity: &Identity) -> World {
        let world = World::new(seed);
        world.make_directory(NODE, DIR);
        identity.clone().store(&mut Foreground::new(&mut world.node(NODE)), &DataDir::new(DIR)).unwrap();
        world
    }

    #[test]
    fn a_page_that_cannot_be_read_is_like_a_damaged_one() {
        for (page, struck) in [(0, IdentityCopy::First), (1, IdentityCopy::Second)] {
            let world = stored(1, &sample());
            assert!(world.make_unreadable(NODE, FILE, page * PAGE_BYTES as u64, 10));
            let found = load(&world).unwrap().unwrap();
            assert_eq!(found.identity, sample());
            let why = |why: &IdentityError| matches!(why, IdentityError::Unreadable(_));
            assert!(
                matches!(&found.flaw, Some(CopyDamage { copy, why: w }) if *copy == struck && why(w)),
                "{:?}",
                found.flaw
            );
            assert!(world.make_unreadable(NODE, FILE, (1 - page) * PAGE_BYTES as u64, 10));
            let said = load(&world).unwrap_err().to_string();
            assert!(said.contains("`identity` is not valid") && said.contains("Restore it"), "{said}");
        }
    }

    /// A full file system may accept a part of the write (tmpfs does). That also counts as no space, and the error says
    /// what to do.
    #[test]
    fn a_file_that_finds_no_space_says_so_and_leaves_the_old_one() {
        for fault in [DiskFault::ShortWrite, DiskFault::NoSpace] {
            let mut said = 0;
            for number in 0..8 {
                let world = stored(1, &sample());
                world.fail_at(NODE, number, fault);
                let stored = other().store(&mut Foreground::new(&mut world.node(NODE)), &DataDir::new(DIR));
                let Err(Error::Io(error)) = stored else { continue };
                if error.to_string().contains("Make room on that file system") {
                    assert_eq!(error.kind, IoErrorKind::NoSpace);
                    assert_eq!(load(&world).unwrap().unwrap().identity, sample());
                    said += 1;
                }
            }
            assert_eq!(said, 1, "the one write");
        }
    }

    /// A rewrite with a crash or a fault at any step always leaves either the old file or the new one.
    #[test]
    fn a_file_is_replaced_as_a_whole() {
        let again = |world: &World| {
            let mut io = world.node(NODE);
            other().store(&mut Foreground::new(&mut io), &DataDir::new(DIR))
        };
        let operations = {
            let world = stored(1, &sample());
            again(&world).unwrap();
            world.disk_ops(NODE)
        };
        assert!(operations >= 4, "a write, a sync, a rename, a directory's sync");
        let (mut old, mut new) = (0, 0);
        let mut check = |world: &World, done: bool| {
            let found = load(world).unwrap().expect("there is one");
            assert_eq!(found.flaw, None);
            if found.identity == sample() {
                assert!(!done, "what was done stays");
                old += 1;
            } else {
                assert_eq!(found.identity, other());
                new += 1;
            }
        };
        for number in 0..operations {
            for seed in 1..=8 {
                for moment in [CrashPoint::Before, CrashPoint::Inside, CrashPoint::After] {
                    let world = stored(seed, &sample());
                    world.crash_at(NODE, number, moment);
                    let done = again(&world).is_ok();
                    world.crash(NODE);
                    check(&world, done);
                }
                for fault in [
                    DiskFault::WriteError,
                    DiskFault::ShortWrite,
                    DiskFault::SyncError,
                    DiskFault::NoSpace,
                    DiskFault::NameError,
                ] {
                    let world = stored(seed, &sample());
                    world.fail_at(NODE, number, fault);
                    let done = again(&world).is_ok();
                    world.crash(NODE);
                    check(&world, done);
                }
            }
        }
        assert!(old > 0 && new > 0, "{old} old, {new} new");
    }
}
