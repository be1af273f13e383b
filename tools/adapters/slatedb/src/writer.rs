//! [`BatchWriter`]: SlateDB's write batches, sent through one Tidelog [`Writer`].
//!
//! Each batch is sent at once, so there is nothing to flush. The take-over makes this the only writer, and offsets have
//! no gaps, so the id of a batch is known before it is durable.
//!
//! One task, the [`Reporter`], awaits the batches in their order and calls the listeners. The `Writer` resolves unknown
//! outcomes. If it gives up, the WAL closes, and the next writer's replay decides about the open batches.

use crate::TidelogWal;
use crate::fault::Fault;
use crate::format::{self, Pieces};
use async_trait::async_trait;
use slatedb::RowEntry;
use slatedb::wal::{
    WalError, WalEvent, WalFlushResult, WalObserver, WalStatus, WalStatusListener, WalWriter,
};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use tidelog_api::{Appended, Pending, Writer};
use tokio::sync::{mpsc, watch};

/// The bytes that a batch counts for beside its rows: about the size of its place in the queues.
const BATCH_BYTES: usize = 256;

pub(crate) struct BatchWriter {
    writer: Writer,
    log: Arc<str>,
    buffer_bytes: usize,
    /// The offset of the next record.
    end: u64,
    /// The id of the last batch that was sent completely.
    last_id: u64,
    observer: Observer,
    /// `buffer_bytes` bounds this queue.
    work: mpsc::UnboundedSender<Work>,
    /// The last status that all listeners have been told.
    reported: watch::Receiver<WalStatus>,
}

enum Work {
    Await(SentBatch),
    Close(WalError),
}

/// A batch that is not known to be durable.
struct SentBatch {
    /// The outcome of the last piece. No send succeeds behind one that has failed.
    outcome: Pending<Appended>,
    id: u64,
    seq: u64,
    rows: usize,
    bytes: usize,
}

impl BatchWriter {
    /// Spawns the reporter on the current runtime. It ends when the WAL is closed or dropped.
    pub(crate) fn start(wal: &TidelogWal, writer: Writer) -> BatchWriter {
        let (end, log, buffer_bytes) = (writer.end().0, Arc::clone(&wal.log), wal.buffer_bytes);
        let status = WalStatus {
            closed_reason: None,
            estimated_bytes: 0,
            last_flushed_wal_id: end,
            last_flushed_seq: None,
            buffered_wal_entries_count: 0,
        };
        let ((work, queue), (report, reported)) = (mpsc::unbounded_channel(), watch::channel(status.clone()));
        let observer = Observer(Arc::new(Mutex::new(WriterStatus { status, listeners: Vec::new() })));
        tokio::spawn(Reporter { log: Arc::clone(&log), observer: observer.clone(), report }.run(queue));
        BatchWriter { writer, log, buffer_bytes, end, last_id: end, observer, work, reported }
    }

    /// Waits until the WAL has closed, after the outcomes of all earlier batches. Returns the first reason to close.
    async fn close_with(&mut self, reason: WalError) -> WalError {
        drop(self.work.send(Work::Close(reason)));
        let closed = self.reported.wait_for(|status| status.closed_reason.is_some()).await;
        closed.map_or_else(|_| Fault::NoReporter.at(&self.log), |status| status.clone().into())
    }

    async fn wait_for_room(&mut self) -> Result<(), WalError> {
        while self.observer.status()?.estimated_bytes >= self.buffer_bytes.max(1) {
            if self.reported.changed().await.is_err() {
                return Err(self.close_with(WalError::Closed).await);
            }
        }
        Ok(())
    }
}

#[async_trait]
impl WalWriter for BatchWriter {
    async fn append(&mut self, rows: &[RowEntry]) -> Result<(), WalError> {
        self.wait_for_room().await?;
        let mut last = None;
        for piece in Pieces::new(rows) {
            match self.writer.send(piece).await {
                Ok(outcome) => (last, self.end) = (Some(outcome), self.end + 1),
                Err(error) => return Err(self.close_with(Fault::from(error).at(&self.log)).await),
            }
        }
        let (Some(outcome), Some(row)) = (last, rows.last()) else { return Ok(()) };
        let bytes = BATCH_BYTES + format::size(rows);
        let sent = SentBatch { outcome, id: self.end, seq: row.seq, rows: rows.len(), bytes };
        self.last_id = sent.id;
        {
            let status = &mut self.observer.lock().status;
            status.estimated_bytes += sent.bytes;
            status.buffered_wal_entries_count += sent.rows;
        }
        if self.work.send(Work::Await(sent)).is_err() {
            return Err(self.close_with(WalError::Closed).await);
        }
        Ok(())
    }

    async fn flush(&mut self) -> Result<WalFlushResult, WalError> {
        self.status()?;
        let (wal_id, mut reported, log) = (self.last_id, self.reported.clone(), Arc::clone(&self.log));
        let completion = Box::pin(async move {
            let is_durable = |status: &WalStatus| status.last_flushed_wal_id >= wal_id;
            match reported.wait_for(|status| is_durable(status) || status.closed_reason.is_some()).await {
                Ok(status) if is_durable(&status) => Ok(()),
                Ok(closed) => Err(closed.clone().into()),
                Err(_) => Err(Fault::NoReporter.at(&log)),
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

    /// Never fails, because SlateDB would panic. The listener of a closed WAL is told so at once.
    fn subscribe(&self, listener: WalStatusListener) -> Result<(), WalError> {
        let mut observed = self.lock();
        if observed.status.closed_reason.is_none() {
            observed.listeners.push(listener);
        } else {
            let status = observed.status.clone();
            drop(observed);
            listener(WalEvent::WalClosed(status));
        }
        Ok(())
    }
}

/// The task that turns outcomes into events.
struct Reporter {
    log: Arc<str>,
    observer: Observer,
    report: watch::Sender<WalStatus>,
}

impl Reporter {
    async fn run(self, mut queue: mpsc::UnboundedReceiver<Work>) {
        let reason = loop {
            let SentBatch { outcome, id, seq, rows, bytes } = match queue.recv().await {
                Some(Work::Await(sent)) => sent,
                Some(Work::Close(reason)) => break reason,
                None => break WalError::Closed,
            };
            match outcome.await.map(|done| done.offsets) {
                Ok(offsets) if offsets.end.0 == id => self.publish(WalEvent::WalFlushed, |status| {
                    (status.last_flushed_wal_id, status.last_flushed_seq) = (id, Some(seq));
                    status.estimated_bytes -= bytes;
                    status.buffered_wal_entries_count -= rows;
                }),
                Ok(offsets) => break Fault::Misplaced { end: offsets.end.0, expected: id }.at(&self.log),
                Err(error) => break Fault::from(error).at(&self.log),
            }
        };
        drop(queue);
        self.publish(WalEvent::WalClosed, |status| status.closed_reason = Some(reason));
    }

    /// The order matters. A listener's caller reads the new status, and the caller of a flush sees the listeners' work.
    fn publish(&self, event: fn(WalStatus) -> WalEvent, change: impl FnOnce(&mut WalStatus)) {
        let mut observed = self.observer.lock();
        change(&mut observed.status);
        let (status, listeners) = (observed.status.clone(), observed.listeners.clone());
        drop(observed);
        listeners.iter().for_each(|listener| listener(event(status.clone())));
        self.report.send_replace(status);
    }
}
