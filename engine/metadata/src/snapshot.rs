//! The snapshot of the consistent core, which is a series of length-prefixed chunks. `docs/internals/formats/core.md`
//! defines the format.

use crate::encoding::encode;
use crate::history::ChangeHistory;
use crate::keys::Keys;
use crate::leases::Leases;
use crate::pages::{Key, PagedMap};
use crate::{Core, GrantedTokens, PartitionMap};
use std::io::{self, Cursor, Read};

/// The version of the snapshot format.
const SNAPSHOT_VERSION: u8 = 10;
/// A chunk of length 0, which ends a list of pages in a snapshot.
const END_MARKER: [u8; 4] = 0u32.to_le_bytes();

impl Core {
    /// Returns a reader of the encoded state. The reader encodes lazily, from a copy that later commands do not change.
    pub fn save(&self) -> impl Read + Send + use<> {
        let users = self.map.access().users().clone();
        let mut first_chunks = vec![SNAPSHOT_VERSION];
        write_chunk(&mut first_chunks, &self.map);
        write_chunk(&mut first_chunks, &(self.first_skipped, self.keys.version));
        let history = self.keys.history.clone();
        let leases = &self.leases;
        let (partitions, logs) = self.map.pages();
        let lease_counters = (leases.granted.last(), leases.granted.min_valid(), leases.clock);
        let remaining_chunks = std::iter::once(history)
            .flat_map(encode_history)
            .chain(encode_pages(&self.keys.values))
            .chain(std::iter::once_with(move || encode_chunk(&lease_counters)))
            .chain(encode_pages(&leases.leases))
            .chain(encode_pages(&leases.resources))
            .chain(encode_pages(&leases.groups))
            .chain(encode_pages(leases.granted.pages()))
            .chain(encode_pages(partitions))
            .chain(encode_pages(logs))
            .chain(std::iter::once_with(move || encode_chunk(&users)));
        ChunkReader { chunk: Cursor::new(first_chunks), remaining_chunks }
    }

    /// Replaces the state with a saved snapshot.
    ///
    /// # Errors
    /// If the bytes are not a valid state, or have another version.
    pub fn restore(&mut self, saved: &mut dyn Read) -> io::Result<()> {
        let mut version = [0];
        saved.read_exact(&mut version)?;
        if version != [SNAPSHOT_VERSION] {
            let [version] = version;
            return Err(invalid_data(format!(
                "the snapshot of the consistent core has unsupported format version {version}"
            )));
        }
        let missing_chunk =
            || invalid_data("invalid snapshot of the consistent core: a chunk is missing".into());
        let mut map: PartitionMap = read_chunk(saved)?.ok_or_else(missing_chunk)?;
        let (first_skipped, version) = read_chunk(saved)?.ok_or_else(missing_chunk)?;
        let mut keys = Keys::at_version(version, read_chunk(saved)?.ok_or_else(missing_chunk)?);
        while let Some(page) = read_chunk(saved)? {
            if !keys.restore(page) {
                return Err(invalid_data(
                    "invalid snapshot of the consistent core: its keys are not in order".into(),
                ));
            }
        }
        let (last_token, min_valid_token, clock) = read_chunk(saved)?.ok_or_else(missing_chunk)?;
        let mut leases = Leases { leases: read_pages(saved)?, clock, ..Leases::default() };
        leases.resources = read_pages(saved)?;
        leases.groups = read_pages(saved)?;
        leases.granted = GrantedTokens::from_pages(read_pages(saved)?, last_token, min_valid_token);
        leases.rebuild_indexes();
        map.restore(read_pages(saved)?, read_pages(saved)?);
        map.restore_users(read_chunk(saved)?.ok_or_else(missing_chunk)?);
        *self = Core { map, keys, leases, first_skipped };
        Ok(())
    }
}

fn invalid_data(reason: String) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, reason)
}

fn length_prefix(chunk_bytes: usize) -> [u8; 4] {
    u32::try_from(chunk_bytes).expect("the core's limits keep a chunk below 4 GiB").to_le_bytes()
}

/// Appends a part of the state as a length-prefixed chunk.
fn write_chunk(out: &mut Vec<u8>, part: &impl serde::Serialize) {
    let bytes = encode(part);
    out.extend(length_prefix(bytes.len()));
    out.extend(bytes);
}

/// Returns the chunk of the history in small parts.
fn encode_history(history: ChangeHistory) -> impl Iterator<Item = Vec<u8>> + Send {
    let chunk_bytes =
        postcard::serialized_size(&history).expect("the history consists only of numbers and lists");
    std::iter::once(length_prefix(chunk_bytes).to_vec()).chain(history.into_encoded_parts())
}

fn encode_chunk(part: &impl serde::Serialize) -> Vec<u8> {
    let mut chunk = Vec::new();
    write_chunk(&mut chunk, part);
    chunk
}

/// Returns the encoded pages of a map, followed by an end marker.
fn encode_pages<V, K>(map: &PagedMap<V, K>) -> impl Iterator<Item = Vec<u8>> + Send + use<V, K>
where
    V: Clone + serde::Serialize + Send + Sync + 'static,
    K: Key + serde::Serialize + Send + Sync + 'static,
{
    map.shared_pages().into_iter().map(|page| encode_chunk(&*page)).chain([END_MARKER.to_vec()])
}

/// Reads a map from its pages.
fn read_pages<V, K>(saved: &mut dyn Read) -> io::Result<PagedMap<V, K>>
where
    V: Clone + serde::de::DeserializeOwned,
    K: Key + serde::de::DeserializeOwned,
{
    let mut map = PagedMap::default();
    while let Some(page) = read_chunk(saved)? {
        if !map.append(page) {
            return Err(invalid_data(
                "invalid snapshot of the consistent core: its chunks are not in order".into(),
            ));
        }
    }
    Ok(map)
}

/// Reads the next chunk of a snapshot. Returns `None` at an end marker.
fn read_chunk<T: serde::de::DeserializeOwned>(saved: &mut dyn Read) -> io::Result<Option<T>> {
    let mut length = [0; 4];
    saved.read_exact(&mut length)?;
    let length = u32::from_le_bytes(length) as usize;
    if length == 0 {
        return Ok(None);
    }
    // The buffer grows only with the bytes actually read, so a corrupt length cannot cause a huge allocation.
    let mut bytes = Vec::new();
    saved.take(length as u64).read_to_end(&mut bytes)?;
    let part = postcard::from_bytes(&bytes)
        .map_err(|error| invalid_data(format!("invalid snapshot of the consistent core: {error}")))?;
    Ok(Some(part))
}

/// A reader over lazily encoded chunks, or parts of chunks.
struct ChunkReader<I> {
    chunk: Cursor<Vec<u8>>,
    remaining_chunks: I,
}

impl<I: Iterator<Item = Vec<u8>>> Read for ChunkReader<I> {
    fn read(&mut self, buf: &mut [u8]) -> io::Result<usize> {
        loop {
            let bytes_read = self.chunk.read(buf)?;
            if bytes_read > 0 || buf.is_empty() {
                return Ok(bytes_read);
            }
            match self.remaining_chunks.next() {
                Some(next) => self.chunk = Cursor::new(next),
                None => return Ok(0),
            }
        }
    }
}
