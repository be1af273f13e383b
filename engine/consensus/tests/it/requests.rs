//! The transcript commands that send any request of the partition layer, with any arguments.
//!
//! After its fixed words, a command has *options*: pairs of a name and a value, in any order.

use crate::transcripts::{LineResult, list, number, numbers};
use crate::world::{World, payload_crc};
use core::num::NonZeroU64;
use core::str::FromStr;
use tidelog_consensus::Proposal;
use tidelog_types::{
    Archived, Authority, BatchHead, Carried, Compaction, Control, CursorName, Cycle, EntryMeta, Expire,
    Fence, Import, Index, KeyKind, LogSettings, Offload, Offset, OffsetAndEpoch, Offsets, PartitionId,
    PrincipalId, ProducerSequence, RecordHeader, RecordKind, RecoveryEpoch, ReplicatedMs, ResourceId,
    Sequence, SessionId, SessionKey, SessionRef, SessionTerms, Suspended,
};

/// The options of a command.
#[derive(Clone, Copy)]
struct Options<'a>(&'a [&'a str]);

impl<'a> Options<'a> {
    fn word(self, name: &str) -> Option<&'a str> {
        self.0.as_chunks().0.iter().find(|[key, _]| *key == name).map(|[_, value]| *value)
    }

    fn get<T: FromStr>(self, name: &str) -> Result<Option<T>, String> {
        self.word(name).map(|word| number(word.trim_end_matches("ms"))).transpose()
    }

    fn require<T: FromStr>(self, name: &str) -> Result<T, String> {
        self.get(name)?.ok_or_else(|| format!("the option `{name}` is missing"))
    }

    /// The session key, which belongs to the client that the option `client` names.
    fn key(self) -> Result<SessionKey, String> {
        let client = self.word("client").map_or(PrincipalId::NONE, PrincipalId::of);
        Ok(client.session_key(SessionKey(self.require("key")?)))
    }
}

/// Parses a fence such as `7:3` or `writer:3`.
fn fence(word: &str) -> Result<Fence, String> {
    let (resource, token) = word.split_once(':').ok_or("a fence is RESOURCE:TOKEN")?;
    let resource =
        if resource == "writer" { ResourceId::WRITER } else { ResourceId::numbered(number(resource)?) };
    Ok(Fence { resource, token: number(token)? })
}

fn authority(word: &str) -> Result<Authority, String> {
    Ok(match word {
        "anybody" => Authority::None,
        "force" => Authority::Force,
        "admin" => Authority::Admin,
        _ => Authority::Fence(fence(word)?),
    })
}

/// Parses an offset such as `4`, or an offset with its recovery epoch such as `4@1`.
fn position(word: &str) -> Result<OffsetAndEpoch, String> {
    Ok(match word.split_once('@') {
        Some((offset, epoch)) => OffsetAndEpoch::new(Offset(number(offset)?), RecoveryEpoch(number(epoch)?)),
        None => Offset(number(word)?).into(),
    })
}

fn cursor_name(word: &str) -> Result<CursorName, String> {
    word.parse().map_err(|_| format!("{word:?} is not the name of a cursor"))
}

/// Plays a line that has one of this module's commands.
pub(crate) fn play(world: &mut World, words: &[&str]) -> LineResult {
    match words {
        ["sessions", "max", count] => world.sessions_max = number(count)?,
        ["sessions", "share", share @ ("half" | "all")] => world.limits_session_share = *share == "half",
        ["import", node, content, options @ ..] => {
            let node = number(node)?;
            let last = world.node(node).disk.log().last().ok_or("the log is empty")?;
            let entry = imported_entry(content, Options(options), last.meta.timestamp)?;
            world.import(node, |_| entry);
        }
        ["flood", node, count, "among", nodes @ ..] => {
            flood(world, number(node)?, number(count)?, &numbers(nodes)?)?
        }
        ["rehearse-skip", node, corrupt, "then", corrupt_later] => {
            if !world.rehearse_skip(number(node)?, &list(corrupt)?, &list(corrupt_later)?) {
                return Err("no recovery skips an entry".into());
            }
        }
        [verb, node, arguments @ ..] => {
            let (name, proposal) = proposal(verb, arguments)?;
            let payload = Options(arguments.get(1..).unwrap_or_default()).word("payload").unwrap_or(name);
            world.submit(number(node)?, name, payload, proposal);
        }
        _ => return Err("unknown command".into()),
    }
    Ok(())
}

/// Returns the proposal of a command, and the name under which expectations find its outcome.
fn proposal<'a>(verb: &'a str, arguments: &'a [&'a str]) -> Result<(&'a str, Proposal), String> {
    let proposal = match (verb, arguments) {
        ("append", [name, options @ ..]) => return Ok((name, append(name, Options(options))?)),
        ("session", [name, options @ ..]) => return Ok((name, open_session(Options(options))?)),
        ("acquire", [name, options @ ..]) => {
            let options = Options(options);
            let window = options.get("window")?.unwrap_or(0);
            return Ok((
                name,
                Proposal::AcquireWriter { key: options.key()?, token: options.get("token")?, window },
            ));
        }
        ("close", [session, options @ ..]) => {
            Proposal::CloseSession { key: Options(options).key()?, session: SessionId(number(session)?) }
        }
        ("trim", [below, "by", caller]) => {
            Proposal::Trim { below: position(below)?, hint: Index::ZERO, authority: authority(caller)? }
        }
        ("seal", ["by", caller]) => Proposal::Seal { authority: authority(caller)? },
        ("cursor", [name, at, "by", caller, options @ ..]) => Proposal::Cursor {
            name: cursor_name(name)?,
            at: (*at != "none").then(|| position(at)).transpose()?,
            expiry_ms: Options(options).get("expiry")?.unwrap_or(0),
            authority: authority(caller)?,
        },
        ("configure", [version, options @ ..]) => {
            Proposal::Settings { version: number(version)?, settings: settings(Options(options))? }
        }
        ("clear-alarm", [seen]) => Proposal::ClearAlarm { seen: RecoveryEpoch(number(seen)?) },
        ("offload", [from, end, options @ ..]) => {
            let archived = Archived { end: Offset(number(end)?), bytes: 1000, ..Archived::default() };
            let request = Offload {
                from: position(from)?,
                archived,
                settings_version: Options(options).require("version")?,
            };
            Proposal::Offload { request, hint: Index::ZERO }
        }
        ("expire", [before, options @ ..]) => Proposal::Expire(Expire {
            before: position(before)?,
            newest: tidelog_types::ReplicatedMs(Options(options).get("newest")?.unwrap_or(0)),
            remaining_bytes: Options(options).get("remaining")?.unwrap_or(0),
            settings_version: Options(options).require("version")?,
        }),
        ("compact", [end, options @ ..]) => {
            let options = Options(options);
            let request = Compaction {
                cycle: options.require("cycle")?,
                end: position(end)?,
                replaces: Index(options.get("replaces")?.unwrap_or(0)),
                settings_version: options.require("version")?,
                ..Compaction::default()
            };
            Proposal::Compact { request, hint: Index::ZERO }
        }
        _ => return Err("unknown command".into()),
    };
    Ok((verb, proposal))
}

fn append(name: &str, options: Options) -> Result<Proposal, String> {
    let count = options.get("count")?.unwrap_or(1);
    let (batch, sequence) = match options.get("first")? {
        Some(first) => {
            let may_start_session = options.word("after") != Some("failure");
            (
                BatchHead { format: BatchHead::KAFKA, count },
                ProducerSequence { first, may_start_session }.into(),
            )
        }
        None => (BatchHead::framed(count), Sequence(options.get("sequence")?.unwrap_or(0))),
    };
    Ok(Proposal::Append {
        batch,
        session: options.get("session")?.map(|id| SessionRef { session: SessionId(id), sequence }),
        fence: options.word("fence").map(fence).transpose()?,
        expected_end: options.word("at").map(position).transpose()?,
        record_bytes: 128,
        payload_crc: payload_crc(options.word("payload").unwrap_or(name)),
    })
}

fn open_session(options: Options) -> Result<Proposal, String> {
    let kind = match options.word("kind") {
        None | Some("named") => KeyKind::Named,
        Some("random") => KeyKind::Random,
        Some("producer") => KeyKind::Producer,
        Some(other) => return Err(format!("{other:?} is not a kind of key")),
    };
    let terms = SessionTerms { key: kind, window: options.get("window")?.unwrap_or(0) };
    Ok(Proposal::OpenSession { key: options.key()?, terms })
}

fn settings(options: Options) -> Result<LogSettings, String> {
    let limit = |name| options.get(name).map(|limit| limit.and_then(NonZeroU64::new));
    let suspended = match options.word("suspended") {
        None | Some("nothing") => Suspended::Nothing,
        Some("retention") => Suspended::Retention,
        Some("everything") => Suspended::Everything,
        Some(other) => return Err(format!("{other:?} cannot be suspended")),
    };
    Ok(LogSettings {
        retention_age_ms: limit("age")?,
        retention_bytes: limit("bytes")?,
        quota_bytes: limit("quota")?,
        require_fence: options.word("fence") == Some("required"),
        suspended,
        ..LogSettings::default()
    })
}

/// Returns the entry of a backup or of a compaction cycle that follows an entry with the timestamp `time`.
fn imported_entry(content: &str, options: Options, time: ReplicatedMs) -> Result<EntryMeta, String> {
    let offset = Offset(options.require("at")?);
    let count: u32 = options.get("count")?.unwrap_or(1);
    let end = offset.plus(count.into());
    let (control, batch) = match content {
        "records" => (Control::None, BatchHead::framed(count)),
        "gap" => (Control::Import(Import::Gap { end }), BatchHead { count, ..BatchHead::NONE }),
        "snapshot" => {
            // The format of an entry has no snapshot that ends at offset 0.
            let end = Offset(options.require::<NonZeroU64>("end")?.get());
            let start = Import::SnapshotStart { end, chunks: count.into() };
            (Control::Import(start), BatchHead::NONE)
        }
        "chunk" => {
            (Control::Import(Import::SnapshotChunk { number: options.require("number")? }), BatchHead::NONE)
        }
        "token" => {
            let token = fence(options.word("fence").ok_or("the option `fence` is missing")?)?;
            (Control::Import(Import::Token(token)), BatchHead::NONE)
        }
        "seal" => (Control::Seal, BatchHead::NONE),
        "carried" => {
            let offsets = Offsets { start: offset, end };
            let cycle_end = options.get("until")?.map_or(end, Offset);
            let cycle = Cycle { number: options.require("cycle")?, end: cycle_end, ..Cycle::default() };
            let carried =
                Carried { offsets, cycle, newest: time, batch_bytes: 40, record_time: Default::default() };
            (Control::Carried(carried), BatchHead::NONE)
        }
        _ => return Err(format!("{content:?} cannot be imported")),
    };
    let timestamp = ReplicatedMs(time.0.saturating_add_signed(options.get("later")?.unwrap_or(0)));
    let header = RecordHeader::new(control.kind().unwrap_or(RecordKind::Data), PartitionId(0));
    Ok(EntryMeta { offset, control, batch, timestamp, ..header.meta() })
}

/// Appends `count` entries without records on node `id`, by setting and deleting a cursor at the end of its log.
fn flood(world: &mut World, id: u64, count: u64, nodes: &[u64]) -> LineResult {
    let name = cursor_name("flood")?;
    let end = world.node(id).disk.log().last().map_or(Offset::ZERO, |entry| entry.meta.offsets().end);
    for round in 1..=count / 2 {
        for at in [Some(end.into()), None] {
            world.submit(
                id,
                "flood",
                "",
                Proposal::Cursor { name, at, expiry_ms: 0, authority: Authority::None },
            );
        }
        if round % 16 == 0 {
            world.settle(nodes);
        }
    }
    world.settle(nodes);
    Ok(())
}
