//! The events of the WAL, passed to the replicas that they concern: durable tickets, finished reads, damage,
//! lack of space, failure.

use super::turn::split;
use super::{DISK_FULL, Shard};
use crate::mailbox::inbox::RETRY_AFTER;
use crate::request::{RequestError, UnavailableReason};
use crate::services::ReadFor;
use tidelog_consensus::DamagedRange;
use tidelog_io::Io;
use tidelog_wal::{ReadError, WalError, WalEvent};

impl Shard {
    pub(super) fn log_tick(&mut self, io: &mut dyn Io) {
        if let Some(life) = self.state.open_mut() {
            life.wal.tick(io, &mut self.wal_events);
        }
        self.handle_wal_events(io);
    }

    fn note_failure(&mut self, error: WalError) {
        if let Some(open) = self.state.open_mut() {
            open.failure = Some(error);
        }
    }

    pub(super) fn handle_wal_events(&mut self, io: &mut dyn Io) {
        let mut events = std::mem::take(&mut self.wal_events);
        if let Some(life) = self.state.open() {
            let durable = events.iter().filter_map(|event| match event {
                WalEvent::Durable { partition, .. } => Some(*partition),
                _ => None,
            });
            self.visits.begin(&life.replicas.partitions, durable);
        }
        for event in events.drain(..) {
            let Some((replicas, mut cx)) =
                split(&mut self.state, io, &mut *self.transport, self.clock, &self.addresses)
            else {
                continue;
            };
            match event {
                WalEvent::Durable { partition, ticket } => {
                    self.visits.next(&replicas.partitions, Some(cx.wal));
                    replicas.touched.insert(partition);
                    if let Some(p) = replicas.partitions.get_mut(partition) {
                        p.durable(&mut cx, ticket);
                    }
                }
                WalEvent::Read { read, result } => {
                    let what = cx.reads.finish(read);
                    if let (Some(what), Err(error)) = (&what, &result) {
                        let partition = what.partition();
                        replicas.touched.insert(partition);
                        if let Some(p) = replicas.partitions.get_mut(partition) {
                            p.read_failed(&mut cx, error);
                        }
                    }
                    let run = result.map_err(|error| match error {
                        ReadError::Busy => RequestError::busy(RETRY_AFTER),
                        error => {
                            tracing::warn!(%error, "a read from the log failed");
                            RequestError::unavailable(
                                UnavailableReason::Unreadable,
                                format!("the log could not be read: {error}"),
                            )
                        }
                    });
                    match what {
                        Some(ReadFor::Client { partition, wanted }) => {
                            match (run, replicas.partitions.get(partition)) {
                                // The run was read from the log of an earlier replica.
                                (Ok(run), Some(p)) if run.last > p.marks().high_water => {
                                    let error = RequestError::busy(RETRY_AFTER);
                                    cx.respond_reader(wanted, Err(error));
                                }
                                (Ok(run), Some(p)) => p.answer_read(&mut cx, wanted, run),
                                (Err(error), Some(p)) => p.refuse_read(&mut cx, wanted, error),
                                (Err(error), None) => cx.respond_reader(wanted, Err(error)),
                                (Ok(_), None) => {
                                    let why = "the partition has no replica on this node any more";
                                    cx.respond_reader(
                                        wanted,
                                        Err(RequestError::unavailable(UnavailableReason::Other, why)),
                                    );
                                }
                            }
                        }
                        Some(ReadFor::Peer { partition, peer }) => {
                            let bytes = run.as_ref().map_or(0, |run| run.read_bytes);
                            cx.reads.charge(cx.load, cx.clock.now, peer, bytes);
                            replicas.touched.insert(partition);
                            if let Some(p) = replicas.partitions.get_mut(partition) {
                                p.fetched(peer, run.ok());
                            }
                        }
                        Some(ReadFor::Repair { partition, peer }) => {
                            if let (Ok(run), Some(p)) = (run, replicas.partitions.get(partition)) {
                                p.give_run(&mut cx, peer, run);
                            }
                        }
                        Some(ReadFor::Apply { partition }) => {
                            replicas.touched.insert(partition);
                            if let Some(p) = replicas.partitions.get_mut(partition) {
                                p.apply_read(&mut cx, run.ok());
                            }
                        }
                        None => {}
                    }
                }
                // The WAL reports nothing durable from here on. It is closed and reopened after it has been given the
                // rest of this turn's completions.
                WalEvent::Fenced { error } => self.note_failure(error),
                WalEvent::Full => {
                    tracing::warn!(
                        "there is no disk space for another segment: appends are refused until there is"
                    );
                    replicas.full = true;
                    self.inbox.life_cycle.events.publish(crate::Event::DiskFull);
                    for (origin, _, _) in replicas.requests.drain(..) {
                        cx.respond(origin, Err(DISK_FULL));
                    }
                }
                WalEvent::Damaged { partition, first, last, generation, error } => {
                    // No replica repairs a kept log, so its segment could otherwise never be reused.
                    replicas.kept_logs.give_up(partition);
                    replicas.touched.insert(partition);
                    if let Some(p) = replicas.partitions.get_mut(partition) {
                        p.note_damage(&error.to_string());
                        p.found_damaged(&mut cx, DamagedRange { first, last, generation });
                    }
                }
                WalEvent::SnapshotWanted { partition } => {
                    tracing::debug!(%partition, "the log is larger than its limit: this partition still needs the oldest segment");
                    // A plain log has no snapshot to take, so its entries are moved instead.
                    replicas.due.insert(partition);
                }
                WalEvent::SpaceBack => {
                    tracing::info!("space for segments is back");
                    replicas.full = false;
                    self.inbox.life_cycle.events.publish(crate::Event::DiskHasSpace);
                }
            }
        }
        self.wal_events = events;
    }
}
