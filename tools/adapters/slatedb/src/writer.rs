//! [`BatchWriter`]: sends SlateDB's write batches through one Tidelog [`Writer`].
//!
//! A batch is stored as one or more chunks, one per record, and its WAL file id is the offset after its last chunk.
//! Each batch is sent immediately, so there is nothing to flush. Earlier writers are fenced, so this is the only
//! writer, and offsets have no gaps. The id of a batch is therefore known before the batch is durable.
//!
//! One task, the [`Reporter`], awaits the batches in order and calls SlateDB's listeners. If the outcome of an append
//! is unknown, for example after a failover, the `Writer` finds out whether it was committed. If the `Writer` gives up,
//! the WAL closes, and the next writer's replay determines which in-flight batches were committed.

use crate::TidelogWal;
use crate::error::AdapterError;
use crate::format::{self, ChunkEncoder};
use async_trait::async_trait;
use slatedb::RowEntry;
use slatedb::wal::{
    WalError, WalEvent, WalFlushResult, WalObserver, WalStatus, WalStatusListener, WalWriter,
};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use tidelog_api::{Appended, Pending, Writer};
use tokio::sync::{mpsc, watch};

/// The bytes that a batch counts against `buffer_bytes` in addition to its rows: roughly the size of its slots in the
/// queues.
const BATCH_OVERHEAD_BYTES: usize = 256;

pub(crate) struct BatchWriter {
    writer: Writer,
    /// The name of the log, for error messages.
    log: Arc<str>,
    /// Appends wait while this many bytes are not durable yet.
    buffer_bytes: usize,
    /// The offset of the next record.
    next_offset: u64,
    /// The id of the last batch that was sent completely.
    last_batch_id: u64,
    observer: Observer,
    /// The queue to the reporter. `buffer_bytes` bounds its length.
    commands: mpsc::UnboundedSender<ReporterCommand>,
    /// The last status that has been delivered to all listeners.
    reported_status: watch::Receiver<WalStatus>,
}

enum ReporterCommand {
    /// Wait until this batch is durable, and report it.
    Await(SentBatch),
    /// Close the WAL with this reason.
    Close(WalError),
}

/// A batch that is not yet known to be durable.
struct SentBatch {
    /// The outcome of the last chunk. It covers the entire batch, because no send succeeds after an earlier send has
    /// failed.
    outcome: Pending<Appended>,
    /// The WAL file id: the offset at which the batch is expected to end.
    id: u64,
    /// SlateDB's sequence number of the last row.
    seq: u64,
    /// The number of rows.
    rows: usize,
    /// The bytes that the batch counts against `buffer_bytes`.
    bytes: usize,
}

impl BatchWriter {
    /// Spawns the reporter on the current runtime. The reporter exits when the WAL is closed or dropped.
    pub(crate) fn start(wal: &TidelogWal, writer: Writer) -> BatchWriter {
        let next_offset = writer.end().0;
        let log = Arc::clone(&wal.log);
        let buffer_bytes = wal.buffer_bytes;
        let status = WalStatus {
            closed_reason: None,
            estimated_bytes: 0,
            last_flushed_wal_id: next_offset,
            last_flushed_seq: None,
            buffered_wal_entries_count: 0,
        };
        let (commands, queue) = mpsc::unbounded_channel();
        let (status_sender, reported_status) = watch::channel(status.clone());
        let observer = Observer(Arc::new(Mutex::new(WriterStatus { status, listeners: Vec::new() })));
        tokio::spawn(
            Reporter { log: Arc::clone(&log), observer: observer.clone(), status_sender }.run(queue),
        );
        BatchWriter {
            writer,
            log,
            buffer_bytes,
            next_offset,
            last_batch_id: next_offset,
            observer,
            commands,
            reported_status,
        }
    }

    /// Closes the WAL once all earlier batches have completed, and waits for that. Returns the first close reason,
    /// which may be an earlier failure instead of `reason`.
    async fn close_with(&mut self, reason: WalError) -> WalError {
        drop(self.commands.send(ReporterCommand::Close(reason)));
        let closed_status = self.reported_status.wait_for(|status| status.closed_reason.is_some()).await;
        closed_status.map_or_else(
            |_| AdapterError::ReporterStopped.into_wal_error(&self.log),
            |status| status.clone().into(),
        )
    }

    async fn wait_for_capacity(&mut self) -> Result<(), WalError> {
        while self.observer.status()?.estimated_bytes >= self.buffer_bytes.max(1) {
            if self.reported_status.changed().await.is_err() {
                return Err(self.close_with(WalError::Closed).await);
            }
        }
        Ok(())
    }
}

#[async_trait]
impl WalWriter for BatchWriter {
    async fn append(&mut self, rows: &[RowEntry]) -> Result<(), WalError> {
        self.wait_for_capacity().await?;
        let mut last_outcome = None;
        for chunk in ChunkEncoder::new(rows) {
            match self.writer.send(chunk).await {
                Ok(outcome) => (last_outcome, self.next_offset) = (Some(outcome), self.next_offset + 1),
                Err(error) => {
                    return Err(self.close_with(AdapterError::from(error).into_wal_error(&self.log)).await);
                }
            }
        }
        let (Some(outcome), Some(last_row)) = (last_outcome, rows.last()) else { return Ok(()) };
        let bytes = BATCH_OVERHEAD_BYTES + format::encoded_bytes_max(rows);
        let sent_batch =
            SentBatch { outcome, id: self.next_offset, seq: last_row.seq, rows: rows.len(), bytes };
        self.last_batch_id = sent_batch.id;
        {
            let status = &mut self.observer.lock().status;
            status.estimated_bytes += sent_batch.bytes;
            status.buffered_wal_entries_count += sent_batch.rows;
        }
        if self.commands.send(ReporterCommand::Await(sent_batch)).is_err() {
            return Err(self.close_with(WalError::Closed).await);
        }
        Ok(())
    }

    async fn flush(&mut self) -> Result<WalFlushResult, WalError> {
        self.status()?;
        let wal_id = self.last_batch_id;
        let mut reported_status = self.reported_status.clone();
        let log = Arc::clone(&self.log);
        let completion = Box::pin(async move {
            let is_durable = |status: &WalStatus| status.last_flushed_wal_id >= wal_id;
            match reported_status
                .wait_for(|status| is_durable(status) || status.closed_reason.is_some())
                .await
            {
                Ok(status) if is_durable(&status) => Ok(()),
                Ok(closed_status) => Err(closed_status.clone().into()),
                Err(_) => Err(AdapterError::ReporterStopped.into_wal_error(&log)),
            }
        });
        Ok(WalFlushResult { wal_id, completion })
    }

    fn observer(&self) -> Box<dyn WalObserver> {
        Box::new(self.observer.clone())
    }

    fn status(&self) -> Result<WalStatus, WalStatus> {
        self.observer.status()
    }

    async fn close(&mut self) -> Result<(), WalError> {
        match self.close_with(WalError::Closed).await {
            WalError::Closed => Ok(()),
            failure => Err(failure),
        }
    }
}

/// The status of a writer, and its listeners.
#[derive(Clone)]
struct Observer(Arc<Mutex<WriterStatus>>);

struct WriterStatus {
    status: WalStatus,
    listeners: Vec<WalStatusListener>,
}

impl Observer {
    fn lock(&self) -> MutexGuard<'_, WriterStatus> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl WalObserver for Observer {
    fn status(&self) -> Result<WalStatus, WalStatus> {
        let status = self.lock().status.clone();
        if status.closed_reason.is_some() { Err(status) } else { Ok(status) }
    }

    /// Never fails, because SlateDB would panic on an error. If the WAL is already closed, the listener is notified
    /// immediately.
    fn subscribe(&self, listener: WalStatusListener) -> Result<(), WalError> {
        let mut guard = self.lock();
        if guard.status.closed_reason.is_none() {
            guard.listeners.push(listener);
        } else {
            let status = guard.status.clone();
            drop(guard);
            listener(WalEvent::WalClosed(status));
        }
        Ok(())
    }
}

/// The task that awaits the outcomes of appends and publishes them as WAL events.
struct Reporter {
    log: Arc<str>,
    observer: Observer,
    status_sender: watch::Sender<WalStatus>,
}

impl Reporter {
    async fn run(self, mut queue: mpsc::UnboundedReceiver<ReporterCommand>) {
        let reason = loop {
            let SentBatch { outcome, id, seq, rows, bytes } = match queue.recv().await {
                Some(ReporterCommand::Await(sent_batch)) => sent_batch,
                Some(ReporterCommand::Close(reason)) => break reason,
                None => break WalError::Closed,
            };
            match outcome.await.map(|appended| appended.offsets) {
                Ok(offsets) if offsets.end.0 == id => self.publish(WalEvent::WalFlushed, |status| {
                    (status.last_flushed_wal_id, status.last_flushed_seq) = (id, Some(seq));
                    status.estimated_bytes -= bytes;
                    status.buffered_wal_entries_count -= rows;
                }),
                Ok(offsets) => {
                    break AdapterError::UnexpectedOffset { end: offsets.end.0, expected: id }
                        .into_wal_error(&self.log);
                }
                Err(error) => break AdapterError::from(error).into_wal_error(&self.log),
            }
        };
        drop(queue);
        self.publish(WalEvent::WalClosed, |status| status.closed_reason = Some(reason));
    }

    /// Updates the status, then calls the listeners, then wakes the waiters. The order matters: code that a listener
    /// triggers reads the new status, and the caller of a flush must see the listeners' effects.
    fn publish(&self, event: fn(WalStatus) -> WalEvent, update: impl FnOnce(&mut WalStatus)) {
        let mut guard = self.observer.lock();
        update(&mut guard.status);
        let status = guard.status.clone();
        let listeners = guard.listeners.clone();
        drop(guard);
        listeners.iter().for_each(|listener| listener(event(status.clone())));
        self.status_sender.send_replace(status);
    }
}
