//! The life cycle of a shard's WAL: opening it, starting the replicas, draining it after a failure, and closing it.

pub(super) mod open_wal;
pub(crate) mod recovery;
pub(super) mod state;
pub(super) mod stop;
mod teardown;

use super::{CLOSE_MAX, Shard};
use crate::model::error::{Error, RecoveryReason};
use crate::model::identity::Identity;
use crate::model::options::Options;
use crate::request::UnavailableReason;
use crate::shard::lifecycle::recovery::{InitialPlacement, ReplayCollector};
use state::State;
use std::sync::Arc;
use teardown::Teardown;
use tidelog_io::{Completion, Io, IoClass, IoErrorKind, Wait};
use tidelog_types::Incarnation;
use tidelog_wal::{OpenError, RecoveryReport, Wal, WalEvent};

/// Whether an opening failed for want of space.
fn is_of_space(error: &OpenError) -> bool {
    match error {
        OpenError::NoSpace { .. } => true,
        OpenError::Io(error) => error.kind == IoErrorKind::NoSpace,
        _ => false,
    }
}

/// An open WAL whose replicas have not started yet.
pub(crate) struct OpenedWal {
    pub(super) wal: Wal,
    pub(super) recovering: ReplayCollector,
    pub(super) initial_placement: InitialPlacement,
    pub(super) cluster: u32,
    epoch: u64,
    taken: (u64, u64),
    /// The incarnation of the data directory if it belongs to a joined node, otherwise 0.
    pub(super) directory: Incarnation,
}

impl OpenedWal {
    /// Opens and replays the WAL. `others` receives the completions that arrive meanwhile.
    pub(super) fn open(
        io: &mut dyn Io,
        options: &Options,
        identity: &Identity,
        others: &mut Vec<Completion>,
    ) -> Result<(OpenedWal, RecoveryReport), OpenError> {
        let bootstrapped =
            identity.bootstrapped.as_ref().expect("the WAL is opened once the cluster is bootstrapped");
        let initial_placement = InitialPlacement::new(bootstrapped);
        let mut recovering = ReplayCollector::new(options.node);
        let options = recovery::wal_options(options, identity, bootstrapped);
        let (wal, report) = Wal::open_beside(io, options, &mut recovering, others)?;
        let (cluster, epoch, taken) = (bootstrapped.cluster.tag(), report.epoch, report.taken);
        let directory = if identity.joined { identity.incarnation } else { Incarnation(0) };
        Ok((OpenedWal { wal, recovering, initial_placement, cluster, epoch, taken, directory }, report))
    }

    /// The epoch that this opening has begun.
    pub(crate) fn epoch(&self) -> u32 {
        u32::try_from(self.epoch).unwrap_or(u32::MAX)
    }

    /// The previous epoch, and the last batch that was recovered from it.
    pub(crate) fn taken(&self) -> (u64, u64) {
        self.taken
    }
}

impl Shard {
    /// Opens the WAL. Returns `None` if there is no space for that; the opening is retried later.
    ///
    /// # Errors
    /// If the WAL is too damaged to be opened.
    pub(crate) fn open_wal(
        &mut self,
        io: &mut dyn Io,
        identity: &Identity,
    ) -> Result<Option<OpenedWal>, Error> {
        let mut others = Vec::new();
        let opened = OpenedWal::open(io, &self.options, identity, &mut others);
        self.complete_except_wal(io, others);
        match opened {
            Ok((opened, report)) => {
                tracing::info!(found = recovery::describe(&report), "WAL opened");
                self.population.report = Some(report);
                Ok(Some(opened))
            }
            Err(error) if is_of_space(&error) => {
                self.disk.wait_for_space(self.clock.now, &mut self.state, error.to_string());
                Ok(None)
            }
            Err(error @ OpenError::Older { .. }) => {
                let why = format!(
                    "{error}. If the newer state is gone for good and no other node has the records, run `tidelog node adopt {} --lift-bar`",
                    self.options.data_dir.path().display()
                );
                Err(Error::recovery(RecoveryReason::from(&error), why))
            }
            Err(error) if RecoveryReason::from(&error) == RecoveryReason::Damaged => {
                let why = format!(
                    "{error}. The node may have lost a vote or a confirmed entry, so it stays down. Move its directory away, start it with `tidelog serve --join`, and run `tidelog member replace {}`. If no other node has the records, restore a backup",
                    self.options.node
                );
                Err(Error::recovery(RecoveryReason::Damaged, why))
            }
            Err(error) => Err(error.into()),
        }
    }

    /// Closes a WAL that was opened but cannot be used for lack of space.
    pub(crate) fn close_unused(&mut self, io: &mut dyn Io, mut opened: OpenedWal, why: String) {
        let others = opened.wal.close(io).others;
        self.complete_except_wal(io, others);
        self.disk.wait_for_space(self.clock.now, &mut self.state, why);
    }

    /// Starts the replicas of an opened WAL, and begins to serve them.
    ///
    /// # Errors
    /// If a partition's data in the WAL, or its snapshot, is not a valid state for a replica to start from.
    pub(crate) fn start_replicas(
        &mut self,
        io: &mut dyn Io,
        mut opened: OpenedWal,
        excluded: bool,
    ) -> Result<(), Error> {
        let mut others = Vec::new();
        let clock = io.clock();
        if let Some(space) = self.disk.space.reported() {
            opened.wal.note_space(space);
        }
        if let Some(until) = self.disk.space.backs_off_until(clock.now) {
            opened.wal.refuse_entries_until(until);
        }
        let mut open = self.population.start(io, clock, opened, excluded, &mut others)?;
        open.disk = self.disk.health.disk();
        open.granted = Arc::clone(&self.node.granted);
        open.connect(&self.network.connected, clock);
        let (is_first, lacked_space) =
            (matches!(self.state, State::Unopened), self.state.lacks_space_since());
        self.state = State::Open(open);
        self.complete_except_wal(io, others);
        if let Some(since) = lacked_space {
            let waited = self.clock.now.since(since);
            tracing::info!(waited_ms = waited.as_millis() as u64, "there was space: the WAL is open");
        }
        if !is_first {
            self.inbox.life_cycle.events.publish(crate::mailbox::events::Event::Reopened);
        }
        Ok(())
    }

    /// Handles the completions that arrived while the node waited for an operation of its own.
    pub(crate) fn complete_all(&mut self, io: &mut dyn Io, others: Vec<Completion>) {
        self.clock = self.steady.read(io.clock());
        self.wanted = self.wanted.max(self.clock.now);
        self.agenda.mark();
        for completion in others {
            self.complete(io, completion.tag.class, |_| completion);
        }
        self.teardown().drop_failed_wal(io);
    }

    /// Handles the completions that arrived during such a wait, except those that concern a WAL.
    pub(super) fn complete_except_wal(&mut self, io: &mut dyn Io, others: Vec<Completion>) {
        self.clock = self.steady.read(io.clock());
        self.wanted = self.wanted.max(self.clock.now);
        self.agenda.mark();
        for completion in others {
            if matches!(completion.tag.class, IoClass::Net | IoClass::Peers) {
                self.complete(io, completion.tag.class, |_| completion);
            }
        }
    }

    #[inline]
    pub(super) fn teardown(&mut self) -> Teardown<'_> {
        Teardown {
            state: &mut self.state,
            network: &mut self.network,
            disk: &mut self.disk,
            meter: &mut self.meter,
            machines: &mut self.population.machines,
            events: &self.inbox.life_cycle.events,
            data_dir: &self.options.data_dir,
            clock: self.clock,
        }
    }

    /// Checks whether all operations of the failed WAL have ended, so that it may be reopened. Meanwhile the shard
    /// answers its clients with refusals, because a disk that failed once may take long to complete the rest.
    ///
    /// # Errors
    /// If the WAL has failed too often. The node must stop with this error.
    pub(super) fn drain(&mut self, io: &mut dyn Io) -> Result<(), Error> {
        if let State::Draining(draining) = &self.state
            && draining.has_ended(self.clock.now)
            && let Some(mut draining) = self.state.take_draining()
        {
            let others = draining.wal_mut().close(io).others;
            self.complete_except_wal(io, others);
            return draining.into_result();
        }
        Ok(())
    }

    /// Answers all requests, and closes the WAL with a checkpoint.
    ///
    /// # Errors
    /// If the disk does not finish a write. The directory must stay locked then.
    pub(super) fn close(&mut self, io: &mut dyn Io) -> Result<(), Error> {
        let late = !self.state.drained();
        if late {
            // The remaining requests wait for the disk or for other nodes, and have waited long enough.
            tracing::warn!(
                "stopping: some requests were not answered in time, and their outcome is unknown. The node waits up to {} s for the disk",
                CLOSE_MAX.as_secs()
            );
            self.teardown().abandon(io, UnavailableReason::Stopped, "the node has stopped");
            self.network.transport.flush(io);
        }
        let until = io.clock().now.after(CLOSE_MAX);
        let mut unfinished = 0;
        if let Some(open) = self.state.open_mut() {
            let closed = match open.replicas.may_save(&open.outbox, &open.wal, self.clock.now) {
                true => open.wal.close_saving(io, Some(until), &mut |id, out| open.replicas.save(id, out)),
                false => open.wal.close_until(io, Some(until)),
            };
            unfinished += closed.unfinished;
            if !late {
                // A WAL that failed on its last step is not opened again just to be closed.
                let reported = closed.events.into_iter().filter(|e| !matches!(e, WalEvent::Failed { .. }));
                self.wal_events.extend(reported);
                self.handle_wal_events(io);
            }
            self.complete_except_wal(io, closed.others);
        }
        if let Some(mut draining) = self.state.take_draining() {
            let closed = draining.wal_mut().close_until(io, Some(until));
            unfinished += closed.unfinished;
            self.complete_except_wal(io, closed.others);
        }
        self.teardown().abandon(io, UnavailableReason::Stopped, "the node has stopped");
        self.teardown().drop_replicas();
        self.network.transport.flush(io);
        // One more submission sends the responses that were just queued.
        self.completions.clear();
        io.poll(Wait::No, &mut self.completions);
        if unfinished > 0 {
            let path = self.options.data_dir.path().to_owned();
            return Err(Error::DiskHangs { path, unfinished, waited: CLOSE_MAX });
        }
        tracing::info!("stopped");
        Ok(())
    }
}
