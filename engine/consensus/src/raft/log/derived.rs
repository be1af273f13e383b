//! The interface between Raft and the layer above it.
//!
//! Raft orders entries without knowing what they mean. The layer above derives state from them, such as the tables with
//! which it detects retries. That state is a function of the log prefix, including its uncommitted end, because a
//! leader must check each new request against the entries that are still in flight. It therefore differs from a state
//! machine, which sees only committed entries: it follows every append, and a truncation rolls it back.
//!
//! Raft calls [`DerivedState`] for each change of its log, and carries the state to lagging replicas as opaque
//! [`SnapshotData`].

use core::fmt::Debug;
use tidelog_types::{EntryMeta, Index, PartitionId, Position, RecordHeader, RecordKind, ReplicatedMs};

/// The state that the layer above Raft derives from the entries of one log. In all methods, `high_water` is the log's
/// high-water mark, so no entry at or below it is ever truncated. The default value belongs to an empty log.
pub trait DerivedState: Clone + Debug + Default {
    /// The state as of one committed entry.
    type Snapshot: SnapshotData;
    /// The reason why an entry does not fit the entries around it.
    type Fault: Debug;

    /// Whether a correct leader could have created this entry, regardless of the entries around it.
    fn is_valid_entry(entry: &EntryMeta) -> bool;

    /// Whether the state after the entry `index` is complete enough for a leader to append the next entry.
    fn can_append_after(&self, index: Index) -> bool;

    /// Fills in the fields of a leader's new entry that follow from the earlier entries. Its position is already set.
    /// Returns a timestamp if the entry must have that one instead of the current time.
    fn complete_entry(&self, entry: &mut EntryMeta) -> Option<ReplicatedMs>;

    /// Applies the log's next entry.
    ///
    /// # Errors
    /// If the entry does not fit the earlier entries. The state is then unchanged.
    fn append(&mut self, entry: &EntryMeta, high_water: Index) -> Result<(), Self::Fault>;

    /// Applies the log's next entries, all or none. Returns false if one of them does not fit.
    fn append_all(&mut self, entries: &[EntryMeta], high_water: Index) -> bool;

    /// Undoes the entries above `keep`.
    fn truncate(&mut self, keep: Index);

    /// Records that the entries up to `high_water` are committed.
    fn commit(&mut self, high_water: Index);

    /// Records that the log no longer retains the entries below `first`. Their effects stay.
    fn drop_below(&mut self, first: Index);

    /// Returns the timestamp of the entry `index`, if it is remembered.
    fn timestamp_at(&self, index: Index) -> Option<ReplicatedMs>;

    /// Frees unused memory.
    fn shrink(&mut self, high_water: Index);

    /// Records that the log's next entries, from `first` to `last`, are unknown, so their effects are missing from the
    /// state.
    fn append_unknown(&mut self, first: Position, last: Index);

    /// Returns the first unknown entry at or after `from`.
    fn unknown_from(&self, from: Index) -> Option<Index>;

    /// Applies an intact copy of a corrupt entry, unless its effects are already known.
    ///
    /// # Errors
    /// If the copy does not fit the entries around it. The state is then unchanged.
    fn patch(&mut self, entry: &EntryMeta, high_water: Index) -> Result<(), Self::Fault>;

    /// Continues as if the unknown entries of a log that ends at `last` had no effect. An operator has decided this,
    /// because no replica has an intact copy.
    fn skip_unknown(&mut self, last: Index, high_water: Index);

    /// Returns the entries that a leader must append after [`Self::skip_unknown`], to limit the harm of the lost
    /// effects and to record the skip. Call it before that method, while the entries are still unknown.
    ///
    /// # Errors
    /// Returns the reason why the log cannot accept these entries at the time `now`. Raft then rejects the operator's
    /// request.
    fn entries_after_skip(&self, now: ReplicatedMs) -> Result<Vec<EntryMeta>, &'static str>;

    /// Returns the state as of the committed entry `covered`, or `None` if it is no longer known.
    fn snapshot_at(&self, covered: Index) -> Option<Self::Snapshot>;

    /// The last entry whose effects were taken from a snapshot. It is committed, but the log may not have it yet.
    fn covered_to(&self) -> Index;

    /// The entry at [`Self::covered_to`], until the log has it.
    fn awaited_entry(&self) -> Option<Position>;

    /// Whether readers need the entries from the log start on, even those that a state machine's snapshot covers. The
    /// result never changes, and is the same on all replicas of a partition.
    fn retains_entries(&self) -> bool;

    /// Returns the state of a log that drops all its entries and restarts after `start`. `snapshot` is the state as of
    /// the entry `covered`, which is at or after `start`.
    fn restarted_after(
        &self,
        start: Position,
        covered: Position,
        snapshot: &Self::Snapshot,
        high_water: Index,
    ) -> Self;

    /// Takes the effects of the unknown entries up to `covered` from `snapshot`, the state as of that entry. Returns
    /// false, and changes nothing, if the snapshot belongs to another log.
    fn resolve_prefix(&mut self, covered: Index, snapshot: &Self::Snapshot, high_water: Index) -> bool;

    /// Like [`Self::resolve_prefix`], for a committed entry `covered` that the log does not have yet.
    fn advance_to(&mut self, covered: Position, snapshot: &Self::Snapshot);
}

/// A [`DerivedState`] as of one committed entry. Raft stores and sends it without looking inside.
pub trait SnapshotData: Clone + Debug + Eq {
    /// An upper bound on the bytes that [`Self::encode`] appends.
    const BYTES_MAX: usize;

    /// Appends the encoded state to `out`.
    fn encode(&self, out: &mut Vec<u8>);

    /// Whether the entries before the snapshot point were replaced rather than trimmed, as in a compacted or a tiered
    /// log. A log that removes those entries can then be read only with this state.
    fn replaces_entries(&self) -> bool {
        false
    }
}

/// Returns an entry of `kind` whose other fields are empty. Its size is that of a record with `payload_len` bytes of
/// payload, and with the extended record header if `is_extended` is set. The first entry of a generation always has
/// that header.
pub(crate) fn blank_entry(kind: RecordKind, payload_len: usize, is_extended: bool) -> EntryMeta {
    let record_bytes = tidelog_types::record::record_bytes(payload_len, is_extended);
    EntryMeta {
        record_bytes: u32::try_from(record_bytes).unwrap_or(u32::MAX),
        ..RecordHeader::new(kind, PartitionId(0)).meta()
    }
}
