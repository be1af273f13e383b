//! Draws the requests of the partition layer: writers, trims, cursors, settings, sessions, compactions, tiering and
//! restores.
//!
//! Most arguments are valid or just off, because the rules have their edges there. The leader's state serves only to
//! aim the requests. The world's own models judge the responses.

use super::events::Dice;
use crate::world::{PartitionKind, World};
use tidelog_consensus::{PartitionState, Replica};
use tidelog_types::{
    BatchHead, Control, CursorName, EntryMeta, KeyKind, PrincipalId, ResourceId, SessionKey,
};

/// The kinds of requests.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Request {
    Append,
    Acquire,
    Trim,
    Seal,
    Cursor,
    Configure,
    Retain,
    ClearAlarm,
    Compact,
    /// Releases records as archived, or lets archived records expire.
    Tier,
    Import,
    Open,
    OpenProducer,
    Use,
    Close,
    /// Sets the limits of the session table.
    Limits,
    /// Lets enough time pass for sessions, cursors and records to expire.
    Idle,
    /// Makes the leader rebuild its state from a checkpoint, which may have entries that the next leader truncates.
    Reload,
    /// Tears a write on all nodes, which begins a new recovery epoch.
    TearTail,
    /// Rehearses a recovery that skips corrupt entries.
    Skip,
    /// Begins a restore.
    Restore,
    /// Appends hundreds of entries without records.
    Flood,
}

/// The kinds of requests that belong together. A seed draws from some of these subjects, and leaves out some kinds.
const SUBJECTS: [&[Request]; 7] = {
    use Request::*;
    [
        &[Append, Append, Acquire, Trim, Trim, Cursor, Configure, Configure, Seal, ClearAlarm],
        &[Append, Append, Cursor, Cursor, Configure, Retain, Retain, Trim, Compact, Compact, Idle],
        &[Open, Open, Open, Use, Use, Use, Close, Acquire, Idle, Reload, Skip],
        &[OpenProducer, OpenProducer, Open, Use, Use, Use, Close, Idle, Reload, Skip],
        &[Import, Import, Import, Import, Append, Append, Configure, Acquire, ClearAlarm],
        &[Append, Append, Trim, Cursor, TearTail, ClearAlarm, Use, Open],
        &[Append, Append, Tier, Tier, Tier, Trim, Cursor, Configure, Retain, Compact, Idle, Reload, TearTail],
    ]
};

/// The clients that open sessions.
const CLIENTS: [&str; 2] = ["ann", "bob"];

/// Draws the requests of a seed, which has `event_count` other events. Each request comes with the number of events
/// that precede it. Most seeds have none, because a seal or a writer stops the appends that the other events need.
pub(super) fn draw(dice: &mut Dice, event_count: u64) -> Vec<(usize, Request)> {
    let mut requests = Vec::new();
    if !dice.percent(35) {
        return requests;
    }
    let mut kinds = Vec::new();
    for _ in 0..1 + dice.below(2) {
        kinds.extend(dice.pick(&SUBJECTS).iter().copied().filter(|_| dice.percent(85)));
    }
    kinds.push(Request::Append);
    // In some seeds, the requests come before most faults.
    let spread = dice.pick(&[event_count / 8, event_count, event_count]);
    for _ in 0..10 + dice.below(60) {
        requests.push((1 + dice.below(spread) as usize, dice.pick(&kinds)));
    }
    if kinds.contains(&Request::Retain) && dice.percent(3) {
        requests.push((1 + dice.below(spread) as usize, Request::Flood));
    }
    // The last request is inserted first, so that the slots of the others stay valid.
    requests.sort_by_key(|(slot, _)| core::cmp::Reverse(*slot));
    if kinds.contains(&Request::Import) {
        requests.push((1, Request::Restore));
    }
    requests.push((1, Request::Limits));
    requests
}

/// Builds the lines of a request to one node, which is up but may not be the leader.
pub(super) struct Client<'a> {
    pub(super) world: &'a World,
    pub(super) dice: &'a mut Dice,
    pub(super) node: u64,
    /// A name that no other request has.
    pub(super) name: String,
    /// The nodes that are connected, as a transcript lists them.
    pub(super) among: String,
}

impl<'a> Client<'a> {
    pub(super) fn lines(&mut self, request: Request) -> Vec<String> {
        let (node, among) = (self.node, self.among.clone());
        let is_log = self.world.kind == PartitionKind::Log;
        let line = match request {
            Request::Limits => {
                return vec![
                    format!("sessions max {}", self.dice.pick(&[2, 3, 4, 6, 4096])),
                    format!("sessions share {}", self.dice.pick(&["half", "all"])),
                    format!("expiry {}ms", self.dice.pick(&[0, 300, 3_600_000, 3_600_000])),
                ];
            }
            Request::Idle => format!("wait {}ms", self.dice.pick(&[50, 50, 400, 1_000_000, 3_700_000])),
            Request::Reload => {
                let candidate = self.dice.pick(&self.world.node_ids());
                return vec![
                    format!("checkpoint {node}"),
                    "drop-all".into(),
                    format!("restart {node}"),
                    format!("elect {candidate} among {among}"),
                ];
            }
            Request::TearTail => return self.tear_tail(),
            Request::Skip if is_log => {
                return vec![format!(
                    "rehearse-skip {node} {} then {}",
                    self.recent_entries(),
                    self.recent_entries()
                )];
            }
            Request::Restore if is_log => format!("restore {node} begin"),
            _ if self.replica().awaits_settings() => format!("settings {node}"),
            Request::Append => format!("append {node} {}{}", self.name.clone(), self.conditions()),
            Request::Acquire => self.acquire(),
            Request::Open => self.open(),
            Request::OpenProducer => {
                let key = (1 + self.dice.below(3)) << u16::BITS | self.dice.below(3);
                format!("session {node} {} key {key} client ann kind producer window 5", self.name)
            }
            Request::Use => return self.use_session().into_iter().collect(),
            Request::Close => return self.close().into_iter().collect(),
            Request::ClearAlarm => {
                format!("clear-alarm {node} {}", self.near(self.state().recovery_epoch().0))
            }
            _ if !self.world.kind.retains_records() => return Vec::new(),
            Request::Trim => format!("trim {node} {} by {}", self.position(), self.authority()),
            Request::Seal if self.dice.percent(40) => format!("seal {node} by {}", self.authority()),
            Request::Cursor => self.cursor(),
            Request::Configure => self.configure(),
            Request::Retain => format!("retain {node}"),
            Request::Flood => {
                return vec![format!("flood {node} 520 among {among}"), format!("retain {node}")];
            }
            Request::Compact if !self.state().is_restoring() => self.compact(),
            Request::Tier if !self.state().is_restoring() => self.tier(),
            Request::Import if is_log => self.import(),
            _ => return Vec::new(),
        };
        vec![line]
    }

    fn tear_tail(&self) -> Vec<String> {
        let (node, among) = (self.node, &self.among);
        let running = Vec::from_iter(self.world.node_ids().into_iter().filter(|id| self.world.is_up(*id)));
        let victims = Vec::from_iter(running.iter().map(|id| format!("{id}:x")));
        let mut lines = vec![
            format!("settle {among}"),
            format!("propose {node} {}", self.name),
            format!("exchange {among}"),
            format!("power-loss torn {}", victims.join(" ")),
        ];
        lines.extend(running.iter().map(|id| format!("start {id}")));
        lines.extend([format!("elect {node} among {among}"), format!("run 20ms among {among}")]);
        lines.push(format!("elect {node} among {among}"));
        lines
    }

    fn replica(&self) -> &'a Replica {
        self.world.replica(self.node)
    }

    fn state(&self) -> &'a PartitionState {
        self.replica().log().newest_state()
    }

    fn entries(&self) -> impl DoubleEndedIterator<Item = &'a EntryMeta> + use<'a> {
        self.world.node(self.node).disk.log().iter().map(|entry| &entry.meta)
    }

    fn end(&self) -> u64 {
        self.entries().next_back().map_or(0, |entry| entry.offsets().end.0)
    }

    /// Returns a list of one or two indexes near the end of the log.
    fn recent_entries(&mut self) -> String {
        let last = self.replica().watermarks().last.0;
        let indexes = (0..1 + self.dice.below(2)).map(|_| last.saturating_sub(self.dice.below(6)).max(1));
        Vec::from_iter(indexes.map(|index| index.to_string())).join(",")
    }

    /// Usually returns `value`, and otherwise a neighbour of it.
    fn near(&mut self, value: u64) -> u64 {
        value.saturating_add_signed(self.dice.pick(&[0, 0, 0, 0, -1, 1]))
    }

    /// Returns `option` with the given chance, and otherwise nothing.
    fn sometimes(&mut self, chance: u64, option: impl FnOnce(&mut Self) -> String) -> String {
        if self.dice.percent(chance) { format!(" {}", option(self)) } else { String::new() }
    }

    /// Returns `offset`, often with the current recovery epoch or with another one.
    fn with_epoch(&mut self, offset: u64) -> String {
        let current = self.state().recovery_epoch().0;
        match self.dice.below(10) {
            0..5 => offset.to_string(),
            5..8 => format!("{offset}@{current}"),
            _ => format!("{offset}@{}", self.dice.below(current + 2)),
        }
    }

    /// Returns a position in the retained log, or next to it.
    fn position(&mut self) -> String {
        let start = self.state().start().0;
        let offset = start + self.dice.below(self.end().saturating_sub(start) + 1);
        let offset = self.near(offset);
        self.with_epoch(offset)
    }

    /// Returns a fence, which is usually current.
    fn fence(&mut self) -> String {
        let writer = self.state().writer();
        if self.dice.percent(if writer.is_some() { 85 } else { 10 }) {
            return format!("writer:{}", self.near(writer.unwrap_or(1)).max(1));
        }
        let resource = 1 + self.dice.below(2);
        let newest = self.replica().log().newest_token(ResourceId::numbered(resource));
        format!("{resource}:{}", self.near(newest).max(1))
    }

    fn authority(&mut self) -> String {
        if self.dice.percent(45) {
            self.fence()
        } else {
            self.dice.pick(&["anybody", "anybody", "force", "admin"]).into()
        }
    }

    /// Returns the fence and the expected end of an append.
    fn conditions(&mut self) -> String {
        let is_fenced = self.state().writer().is_some() || self.state().settings().require_fence;
        let fence =
            self.sometimes(if is_fenced { 85 } else { 15 }, |client| format!("fence {}", client.fence()));
        let end = self.near(self.end());
        fence + &self.sometimes(15, |client| format!("at {}", client.with_epoch(end)))
    }

    /// Returns the options that name a session key. There are few keys, so that they are often used again.
    fn key(&mut self, keys: u64) -> String {
        format!("key {} client {}", 1 + self.dice.below(keys), self.dice.pick(&CLIENTS))
    }

    fn acquire(&mut self) -> String {
        let next = self.state().writer().unwrap_or(0) + 1;
        let token = self.sometimes(50, |client| format!("token {}", client.near(next)));
        let key = self.key(4);
        format!("acquire {} {} {key}{token}", self.node, self.name)
    }

    fn open(&mut self) -> String {
        let key = self.key(8);
        let kind = self.dice.pick(&["named", "random", "random", "random"]);
        format!("session {} {} {key} kind {kind} window {}", self.node, self.name, self.dice.pick(&[0, 1, 5]))
    }

    /// Returns an entry that has opened a session, and its key. Newer sessions are more likely.
    fn session(&mut self) -> Option<(&'a EntryMeta, SessionKey)> {
        let sessions = Vec::from_iter(
            self.entries().rev().filter_map(|entry| Some((entry, entry.control.session()?.0))),
        );
        let bound = self.dice.pick(&[2, 4, sessions.len()]).min(sessions.len());
        sessions.get(self.dice.below(bound as u64) as usize).copied()
    }

    fn close(&mut self) -> Option<String> {
        let (opening, key) = self.session()?;
        let owner =
            CLIENTS.into_iter().find(|client| PrincipalId::of(client) == PrincipalId::of_session(key));
        let client = owner.map(|client| format!(" client {client}")).unwrap_or_default();
        let key = self.near(key.0 as u64);
        Some(format!("close {} {} key {key}{client}", self.node, opening.position.index))
    }

    /// Returns the next append of a session, a retry, or an append that is out of order.
    fn use_session(&mut self) -> Option<String> {
        let (opening, _) = self.session()?;
        let session = opening.position.index.0;
        let requests =
            Vec::from_iter(self.entries().filter(|e| e.session.is_some_and(|s| s.session.0 == session)));
        let retried = self.dice.below(4 * requests.len() as u64) as usize;
        let count = requests
            .get(retried)
            .map_or(1 + self.dice.below(3), |first| self.near(first.batch.count.into()).max(1));
        let sequence = if matches!(opening.control, Control::Session { terms, .. } if terms.key == KeyKind::Producer)
        {
            let first = match (requests.get(retried), requests.last()) {
                (Some(first), _) if first.batch.format == BatchHead::KAFKA => first.producer_sequence,
                (_, Some(last)) => last.producer_sequence + last.batch.count,
                (_, None) => self.dice.pick(&[0, 0, 7, (1 << 31) - 2]),
            };
            format!(
                "first {}{}",
                self.near(first.into()) % (1 << 31),
                self.sometimes(15, |_| "after failure".into())
            )
        } else {
            let sequence = self.near(retried.min(requests.len()) as u64 + 1);
            let variant = self.dice.pick(&["a", "a", "a", "a", "a", "b"]);
            format!("sequence {sequence} payload s{session}.{sequence}{variant}{count}")
        };
        let conditions = self.conditions();
        Some(format!(
            "append {} {} session {session} count {count} {sequence}{conditions}",
            self.node, self.name
        ))
    }

    fn cursor(&mut self) -> String {
        let name = self.dice.pick(&["a", "a", "a", "b", CursorName::NEXT_BACKUP, "tidelog-backup-1"]);
        let at = if self.dice.percent(25) { "none".into() } else { self.position() };
        // A consumer fences with a resource under which nobody appends.
        let caller =
            if self.dice.percent(35) { format!("9:{}", 1 + self.dice.below(3)) } else { self.authority() };
        format!("cursor {} {name} {at} by {caller} expiry {}ms", self.node, self.dice.pick(&[0, 0, 40, 800]))
    }

    fn configure(&mut self) -> String {
        let version = self.near(self.state().settings_version().unwrap_or(0) + 1);
        let options = [
            self.sometimes(35, |client| format!("age {}ms", client.dice.pick(&[1, 30, 300]))),
            self.sometimes(50, |client| format!("bytes {}", 64 * (1 + client.dice.below(10)))),
            self.sometimes(10, |client| format!("quota {}", 128 * (1 + client.dice.below(10)))),
            self.sometimes(25, |_| "fence required".into()),
            self.sometimes(15, |_| "suspended retention".into()),
        ];
        format!("configure {} {version}{}", self.node, options.concat())
    }

    /// Returns a step of a compaction cycle: it begins a cycle, continues the last one, or ends it.
    fn compact(&mut self) -> String {
        let (node, state) = (self.node, self.state());
        let last = self.entries().rev().find_map(|entry| match entry.control {
            Control::Carried(carried) => Some(carried),
            _ => None,
        });
        let (cycle, start, cycle_end) = match (last, self.dice.below(10)) {
            (Some(last), 0..4) => {
                let end = self.near(last.offsets.end.0);
                let replaces = self.near(state.carried().map_or(0, |set| set.last.0));
                let version = self.near(state.settings_version().unwrap_or(0));
                let (end, cycle) = (self.with_epoch(end), last.cycle.number);
                return format!("compact {node} {end} cycle {cycle} replaces {replaces} version {version}");
            }
            (Some(last), 4..8) => (last.cycle.number, last.offsets.end.0, last.cycle.end.0),
            _ => (self.replica().watermarks().last.0, state.start().0, self.near(self.end())),
        };
        let count = 1 + self.dice.below(cycle_end.saturating_sub(start));
        format!("import {node} carried at {} count {count} cycle {cycle} until {cycle_end}", self.near(start))
    }

    fn tier(&mut self) -> String {
        let (node, state) = (self.node, self.state());
        let version = self.near(state.settings_version().unwrap_or(0));
        let (start, local_start) = (state.start().0, state.local_start().0);
        if start < local_start && self.dice.percent(40) {
            let before = start + 1 + self.dice.below(local_start - start + 1);
            let remaining = 128 * self.dice.below(10);
            return format!(
                "expire {node} {} remaining {remaining} version {version}",
                self.with_epoch(before)
            );
        }
        let from = self.near(local_start);
        let end = from + 1 + self.dice.below(self.end().saturating_sub(from) + 1);
        format!("offload {node} {} {end} version {version}", self.with_epoch(from))
    }

    /// Returns a step of a restore.
    fn import(&mut self) -> String {
        let (node, state) = (self.node, self.state());
        let at = self.near(self.end());
        let count = 1 + self.dice.below(3);
        let content = match self.dice.below(20) {
            0 => return format!("restore {node} {}", self.dice.pick(&["begin", "epoch"])),
            // A backup has its cursors after its records.
            1..3 if state.cursors(Default::default()).next().is_none() => format!("gap count {count}"),
            3..6 if at == 0 => format!("snapshot end {} count {count}", 1 + self.dice.below(3)),
            3..8 => format!(
                "chunk number {}",
                self.near(state.imported().map_or(0, |imported| imported.received))
            ),
            8 => format!("token fence writer:{}", self.near(state.writer().unwrap_or(0) + 1).max(1)),
            9 => format!("token fence {}", self.fence()),
            10 if self.dice.percent(20) => "seal".into(),
            _ => format!("records count {count} later {}ms", self.dice.pick(&[0, 0, 1, 20, -1, 100_000])),
        };
        format!("import {node} {content} at {at}")
    }
}
