//! `tidelog wal dump`: prints every batch and record of a WAL, or a selection of them.
//!
//! The output contains everything that was written, in WAL order, including entries that were later truncated and
//! records that were copied by a repair or a scrub (the background check for corruption). The command does not verify
//! the WAL, but it fails when it reaches a position past which it cannot read.

use super::selection::Selection;
use super::verify::InvalidBatch;
use super::{DumpArgs, find_wal_dirs, kind_name, open_io};
use crate::failure::{Exit, Failure};
use crate::output::{Output, Printer};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde::Serialize;
use std::path::Path;
use tidelog::config::unit::format_size;
use tidelog_types::{CursorName, LogSettings, PartitionId, RecordHeader, RecordKind};
use tidelog_wal::format::{FLAG_DONE, FLAG_MARKER, FLAG_OPEN};
use tidelog_wal::inspect::{InspectOptions, Item, walk};

/// The number of payload bytes that the text output shows.
const PREVIEW_BYTES: usize = 48;

/// How payloads are shown.
#[derive(Clone, Copy, PartialEq, Eq, Debug, clap::ValueEnum)]
pub(super) enum Encoding {
    /// The whole payload, in base64
    Base64,
    /// The whole payload, in hexadecimal
    Hex,
    /// Omit payloads
    None,
}

pub(super) fn run(args: &DumpArgs) -> Result<Exit, Failure> {
    let mut io = open_io()?;
    let mut dump = Dump {
        printer: Printer::new(),
        output: args.output.output,
        selection: args.selection.clone(),
        payload: args.payload,
        deferred_lines: Vec::new(),
    };
    for dir in find_wal_dirs(io.as_mut(), &args.dirs)? {
        let mut write_result = Ok(());
        let report = walk(io.as_mut(), &dir, InspectOptions::default(), &mut |item| {
            if write_result.is_ok() {
                write_result = dump.on_item(&item);
            }
            if write_result.as_ref().is_err_and(|error| error.kind() == std::io::ErrorKind::BrokenPipe) {
                // The reader has closed the pipe, as `| head` does. A walk cannot be aborted, and nothing here needs to
                // be closed, so exit.
                std::process::exit(0);
            }
        });
        write_result?;
        dump.printer.flush()?;
        let report = report.map_err(Failure::failed)?;
        if let Some(reason) = report.open_error {
            return Err(Failure::failed(reason)
                .advise("run `tidelog wal verify` on this directory to locate the corruption"));
        }
    }
    Ok(Exit::Success)
}

struct Dump {
    printer: Printer,
    output: Output,
    selection: Selection,
    /// The encoding of payloads. `None` means a preview in text, and base64 in JSON.
    payload: Option<Encoding>,
    /// The lines of the current segment and batch, which are deferred until their first selected record.
    deferred_lines: Vec<(NestingLevel, DumpLine)>,
}

/// The nesting level of a deferred line: segments contain batches.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd)]
enum NestingLevel {
    Segment,
    Batch,
}

/// The output line for one item.
#[derive(Serialize)]
#[serde(tag = "event", rename_all = "snake_case")]
enum DumpLine {
    Segment {
        file: String,
        shard: u32,
        node: u64,
        /// The incarnation of the data directory that wrote the segment.
        store: String,
        segment_seq: u64,
        base_lsn: u64,
        bytes: u64,
        /// The WAL epoch, which increases each time the WAL is opened.
        epoch: u64,
    },
    /// A file into which the live entries of old segments were rewritten.
    SortedSegment {
        file: String,
        base_lsn: u64,
        stored_bytes: u64,
        live_bytes: u64,
    },
    /// A summary, which lists where the entries lie in the segment that starts at `base_lsn`.
    Summary {
        file: String,
        base_lsn: u64,
    },
    Batch {
        file: String,
        offset: u64,
        lsn: u64,
        batch_seq: u64,
        epoch: u64,
        flags: Vec<&'static str>,
        bytes: u32,
        records: u32,
        wall_ms: u64,
        /// Whether the batch has a valid footer.
        footer: bool,
    },
    Record {
        file: String,
        offset: u64,
        lsn: u64,
        kind: &'static str,
        partition: u64,
        index: u64,
        generation: u64,
        prev_generation: u64,
        timestamp_ms: u64,
        /// The log offset of an entry's first record. By contrast, the `offset` field is a byte position in the file.
        #[serde(skip_serializing_if = "Option::is_none")]
        first_offset: Option<u64>,
        /// The number of records in a data entry.
        count: u32,
        /// The format of a data entry's batch. In format 0, the payload is a single record.
        batch_format: u8,
        /// The content of an entry that changes the state of its partition.
        #[serde(flatten)]
        change: Option<StateChange>,
        /// The fields of a control record.
        #[serde(flatten)]
        control: Option<Control>,
        /// The session id and the sequence number of an idempotent append.
        session: Option<u64>,
        sequence: Option<u64>,
        payload_crc: u32,
        payload_bytes: u32,
        /// The payload of a data entry, in base64 by default.
        payload: Option<String>,
        /// The payload as the text output shows it.
        #[serde(skip)]
        preview: String,
    },
    Bad(InvalidBatch),
}

/// The content of a control record, with descriptive field names. Control records are local to the WAL, and reuse the
/// index and generation fields of the header.
#[derive(Serialize)]
#[serde(untagged)]
enum Control {
    HardState {
        hard_state_generation: u64,
        vote_for: Option<u64>,
    },
    Truncate {
        keeps_index: u64,
        keeps_generation: u64,
    },
    HighWater {
        high_water: u64,
    },
    LowWater {
        first_kept: u64,
    },
    SnapshotMark {
        covers_index: u64,
        covers_generation: u64,
    },
    Moved {
        moved_records: u64,
    },
    /// A replica has joined its partition, was removed from it, or has left it.
    Replica {
        added_by_index: u64,
        added_by_generation: u64,
    },
    SnapshotPoint {
        begins_after_index: u64,
        begins_after_generation: u64,
    },
    /// How far the shard has applied the catalog, the cluster's list of logs. This record belongs to no partition.
    CatalogMark {
        catalog_version: u64,
    },
}

impl Control {
    fn from_header(header: &RecordHeader) -> Option<Control> {
        let index = header.index.get();
        let generation = header.generation.get();
        Some(match header.kind {
            RecordKind::HardState => Control::HardState {
                hard_state_generation: generation,
                vote_for: (index != 0).then_some(index),
            },
            RecordKind::Truncate => Control::Truncate { keeps_index: index, keeps_generation: generation },
            RecordKind::HighWater => Control::HighWater { high_water: index },
            RecordKind::LowWater => Control::LowWater { first_kept: index },
            RecordKind::SnapshotMark => {
                Control::SnapshotMark { covers_index: index, covers_generation: generation }
            }
            RecordKind::Moved => Control::Moved { moved_records: index },
            RecordKind::Joined | RecordKind::Removed | RecordKind::Left => {
                Control::Replica { added_by_index: index, added_by_generation: generation }
            }
            RecordKind::SnapshotPoint | RecordKind::KnownSnapshotPoint => {
                Control::SnapshotPoint { begins_after_index: index, begins_after_generation: generation }
            }
            RecordKind::CatalogMark => Control::CatalogMark { catalog_version: index },
            _ => return None,
        })
    }
}

/// The content of an entry that changes the state of its partition, with descriptive field names.
#[derive(Serialize)]
#[serde(untagged)]
enum StateChange {
    /// The entry restores a part of a backup.
    Import {
        import: String,
    },
    Skip {
        first_skipped: u64,
        last_skipped: u64,
    },
    SessionEnd {
        ended_session: u64,
    },
    ClearAlarm {
        cleared_alarm: &'static str,
    },
    AcquireWriter {
        writer_token: u64,
    },
    LogStart {
        start_index: u64,
        start_offset: u64,
    },
    Settings {
        settings_version: u64,
        settings: LogSettings,
    },
    Cursor {
        cursor: CursorName,
        cursor_offset: Option<u64>,
        expiry_ms: u64,
        cursor_token: u64,
    },
}

impl StateChange {
    fn from_header(header: &RecordHeader) -> Option<StateChange> {
        use tidelog_types::Control as Content;
        Some(match header.control() {
            Content::SessionClose(id) | Content::Session { evicts: Some(id), .. } => {
                StateChange::SessionEnd { ended_session: id.get() }
            }
            Content::AcquireWriter { token, .. } => StateChange::AcquireWriter { writer_token: token },
            Content::LogStart { index, offset, .. } => {
                StateChange::LogStart { start_index: index.get(), start_offset: offset.get() }
            }
            Content::Settings { version, settings } => {
                StateChange::Settings { settings_version: version, settings }
            }
            Content::Cursor { name, offset, expiry_ms, token } => StateChange::Cursor {
                cursor: name.unpack(),
                cursor_offset: offset.map(|offset| offset.get()),
                expiry_ms,
                cursor_token: token,
            },
            Content::ClearAlarm => {
                StateChange::ClearAlarm { cleared_alarm: tidelog::status::AlarmKind::PossibleLoss.name() }
            }
            Content::Skip { first, last } => {
                StateChange::Skip { first_skipped: first.get(), last_skipped: last.get() }
            }
            Content::Import(import) => StateChange::Import { import: format!("{import:?}") },
            Content::None
            | Content::Session { .. }
            | Content::Seal
            | Content::Delete
            | Content::Carried(_) => return None,
        })
    }
}

impl std::fmt::Display for StateChange {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            StateChange::Import { import } => f.write_str(import),
            StateChange::Skip { first_skipped, last_skipped } => {
                write!(f, "skips the entries {first_skipped} to {last_skipped}")
            }
            StateChange::SessionEnd { ended_session } => write!(f, "ends session {ended_session}"),
            StateChange::ClearAlarm { cleared_alarm } => write!(f, "clears the alarm {cleared_alarm}"),
            StateChange::AcquireWriter { writer_token } => {
                write!(f, "acquires the writer with fencing token {writer_token}")
            }
            StateChange::LogStart { start_index, start_offset } => {
                write!(f, "moves the log start to offset {start_offset}, in entry {start_index} or later")
            }
            StateChange::Settings { settings_version, settings } => {
                write!(f, "version {settings_version}: {}", crate::commands::log::describe_settings(settings))
            }
            StateChange::Cursor { cursor, cursor_offset: None, .. } => {
                write!(f, "deletes the cursor {cursor}")
            }
            StateChange::Cursor { cursor, cursor_offset: Some(offset), expiry_ms, cursor_token } => {
                write!(f, "sets the cursor {cursor} to offset {offset}")?;
                if *cursor_token > 0 {
                    write!(f, " with fencing token {cursor_token}")?;
                }
                if *expiry_ms > 0 { write!(f, ", expires after {expiry_ms} ms") } else { Ok(()) }
            }
        }
    }
}

impl std::fmt::Display for Control {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Control::Replica { added_by_index: 0, .. } => write!(f, "initial replica of the partition"),
            Control::Replica { added_by_index, added_by_generation } => {
                write!(f, "replica added by entry {added_by_index} of generation {added_by_generation}")
            }
            Control::SnapshotPoint { begins_after_index, begins_after_generation } => {
                write!(
                    f,
                    "the log starts after index {begins_after_index} of generation {begins_after_generation}"
                )
            }
            Control::HardState { hard_state_generation, vote_for: None } => {
                write!(f, "generation {hard_state_generation}, no vote")
            }
            Control::HardState { hard_state_generation, vote_for: Some(node) } => {
                write!(f, "generation {hard_state_generation}, {}", super::describe_vote(*node))
            }
            Control::Truncate { keeps_index, keeps_generation } => {
                write!(f, "truncates the log after index {keeps_index} of generation {keeps_generation}")
            }
            Control::HighWater { high_water } => write!(f, "committed at least up to index {high_water}"),
            Control::LowWater { first_kept } => write!(f, "the first retained index is {first_kept}"),
            Control::SnapshotMark { covers_index, covers_generation } => {
                write!(f, "a snapshot covers up to index {covers_index} of generation {covers_generation}")
            }
            Control::CatalogMark { catalog_version } => {
                write!(f, "the catalog (the list of logs) is applied up to version {catalog_version}")
            }
            Control::Moved { moved_records } => {
                write!(f, "the next {moved_records} records are copies written by a repair or a scrub")
            }
        }
    }
}

impl Dump {
    fn on_item(&mut self, item: &Item<'_>) -> std::io::Result<()> {
        match item {
            Item::Segment { file, header } => {
                self.deferred_lines.clear();
                let line = DumpLine::Segment {
                    file: path_string(file),
                    shard: header.shard.get(),
                    node: header.node.get(),
                    store: format!("{:016x}", header.incarnation.get()),
                    segment_seq: header.segment_seq,
                    base_lsn: header.base.get(),
                    bytes: header.bytes,
                    epoch: header.epoch,
                };
                self.print_or_defer(NestingLevel::Segment, line)
            }
            &Item::SortedSegment { file, base, stored_bytes, live_bytes } => {
                self.deferred_lines.clear();
                self.print_or_defer(
                    NestingLevel::Segment,
                    DumpLine::SortedSegment {
                        file: path_string(file),
                        base_lsn: base.get(),
                        stored_bytes,
                        live_bytes,
                    },
                )
            }
            Item::Summary { file, segment } => {
                self.deferred_lines.clear();
                self.print_or_defer(
                    NestingLevel::Segment,
                    DumpLine::Summary { file: path_string(file), base_lsn: segment.get() },
                )
            }
            Item::Batch { file, offset, header, footer } => {
                self.deferred_lines.retain(|(level, _)| *level < NestingLevel::Batch);
                let flags = [(FLAG_OPEN, "open"), (FLAG_DONE, "done"), (FLAG_MARKER, "marker")];
                let line = DumpLine::Batch {
                    file: path_string(file),
                    offset: *offset,
                    lsn: header.lsn.get(),
                    batch_seq: header.batch_seq,
                    epoch: header.epoch,
                    flags: flags
                        .iter()
                        .filter(|(flag, _)| header.flags & flag != 0)
                        .map(|(_, name)| *name)
                        .collect(),
                    bytes: header.total_len,
                    records: header.record_count,
                    wall_ms: header.wall.get(),
                    footer: footer.is_some(),
                };
                self.print_or_defer(NestingLevel::Batch, line)
            }
            Item::Record { header, .. } if !self.selection.matches(header) => Ok(()),
            Item::Record { file, offset, lsn, header, payload } => {
                for (_, line) in std::mem::take(&mut self.deferred_lines) {
                    self.print(&line)?;
                }
                let line = self.record_line(file, *offset, lsn.get(), header, payload);
                self.print(&line)
            }
            Item::Invalid(finding) => self.print(&DumpLine::Bad(InvalidBatch::from(*finding))),
        }
    }

    /// Prints a line immediately if there is no filter. Otherwise defers it until the first selected record.
    fn print_or_defer(&mut self, level: NestingLevel, line: DumpLine) -> std::io::Result<()> {
        if self.selection.is_unfiltered() {
            return self.print(&line);
        }
        self.deferred_lines.push((level, line));
        Ok(())
    }

    fn print(&mut self, line: &DumpLine) -> std::io::Result<()> {
        match self.output {
            Output::Json => self.printer.object(line),
            Output::Text => self.printer.line(line),
        }
    }

    fn record_line(
        &self,
        file: &Path,
        offset: u64,
        lsn: u64,
        header: &RecordHeader,
        payload: &[u8],
    ) -> DumpLine {
        let session = header.session();
        let encoded = match (self.payload, self.output) {
            (Some(Encoding::Base64), _) | (None, Output::Json) => Some(STANDARD.encode(payload)),
            (Some(Encoding::Hex), _) => Some(hex(payload)),
            (Some(Encoding::None), _) | (None, Output::Text) => None,
        };
        let preview = match (self.output, self.payload, &encoded) {
            (Output::Json, ..) | (Output::Text, Some(Encoding::None), _) => String::new(),
            (Output::Text, _, Some(encoded)) => encoded.clone(),
            (Output::Text, _, None) if header.batch.format == tidelog_types::BatchHead::KAFKA => {
                "a Kafka batch".into()
            }
            (Output::Text, _, None) if header.batch.count > 1 => {
                format!("{} and more", preview(header.batch.records(payload).next().unwrap_or_default()))
            }
            (Output::Text, _, None) => preview(payload),
        };
        DumpLine::Record {
            file: path_string(file),
            offset,
            lsn,
            kind: kind_name(header.kind),
            partition: header.partition.get(),
            index: header.index.get(),
            generation: header.generation.get(),
            prev_generation: header.prev_generation.get(),
            timestamp_ms: header.timestamp.get(),
            first_offset: header.kind.is_entry().then_some(header.offset.get()),
            count: header.batch.count,
            batch_format: header.batch.format,
            change: StateChange::from_header(header),
            control: Control::from_header(header),
            session: session.map(|session| session.session.get()),
            sequence: session.map(|session| session.sequence.get()),
            payload_crc: header.payload_crc,
            payload_bytes: header.payload_len,
            payload: encoded.filter(|_| header.kind == RecordKind::Data),
            preview,
        }
    }
}

/// Returns the start of a payload, escaped so that it is safe to print on any terminal.
fn preview(payload: &[u8]) -> String {
    let shown_bytes = payload.get(..PREVIEW_BYTES).unwrap_or(payload);
    let more = if shown_bytes.len() < payload.len() { "..." } else { "" };
    format!("\"{}\"{more}", shown_bytes.escape_ascii())
}

fn hex(bytes: &[u8]) -> String {
    let digit = |nibble: u8| char::from_digit(u32::from(nibble), 16).unwrap_or('?');
    bytes.iter().flat_map(|byte| [digit(byte >> 4), digit(byte & 15)]).collect()
}

fn path_string(path: &Path) -> String {
    path.display().to_string()
}

impl std::fmt::Display for DumpLine {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            DumpLine::Segment { file, shard, node, store, segment_seq, base_lsn, bytes, epoch } => write!(
                f,
                "segment {segment_seq} {file}: node {node}, shard {shard}, store {store}, epoch {epoch}, lsn {base_lsn}, {}",
                format_size(*bytes)
            ),
            DumpLine::SortedSegment { file, stored_bytes, live_bytes, .. } => {
                write!(
                    f,
                    "sorted segment {file}: {} of entries, {} live",
                    format_size(*stored_bytes),
                    format_size(*live_bytes)
                )
            }
            DumpLine::Summary { file, base_lsn } => {
                write!(f, "summary {file}: indexes the segment at lsn {base_lsn}")
            }
            DumpLine::Batch { offset, lsn, batch_seq, flags, bytes, records, footer, .. } => {
                let flags: String = flags.iter().map(|flag| format!(", {flag}")).collect();
                let footer = if *footer { "" } else { ", invalid footer" };
                let size = format_size(u64::from(*bytes));
                write!(
                    f,
                    "  batch {batch_seq} at {offset}: lsn {lsn}, {size}, records {records}{flags}{footer}"
                )
            }
            DumpLine::Record {
                offset,
                kind,
                partition,
                index,
                generation,
                first_offset,
                count,
                change,
                control,
                session,
                sequence,
                payload_bytes,
                preview,
                ..
            } => {
                write!(f, "    {kind} at {offset}: ")?;
                if !matches!(control, Some(Control::CatalogMark { .. })) {
                    write!(f, "partition {}, ", PartitionId(*partition))?;
                }
                match control {
                    Some(control) => control.fmt(f)?,
                    None => write!(f, "index {index}, generation {generation}")?,
                }
                match (first_offset, u64::from(*count)) {
                    (Some(next), 0) => write!(f, ", next offset {next}")?,
                    (Some(first), count) => write!(f, ", offsets {first}..{}", first.saturating_add(count))?,
                    (None, _) => {}
                }
                if let Some(change) = change {
                    write!(f, ", {change}")?;
                }
                if let (Some(session), Some(sequence)) = (session, sequence) {
                    write!(f, ", session {session} sequence {sequence}")?;
                }
                match (*payload_bytes, preview.as_str()) {
                    (0, _) => Ok(()),
                    (bytes, "") => write!(f, ", {bytes} bytes"),
                    (bytes, preview) => write!(f, ", {bytes} bytes {preview}"),
                }
            }
            DumpLine::Bad(bad_batch) => write!(f, "  {bad_batch}"),
        }
    }
}
