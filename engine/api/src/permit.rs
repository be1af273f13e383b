//! Reservations: a caller waits for room for an append, instead of retrying after a refusal.
//!
//! Only the back-end's thread grants and counts room. Granted room counts like a request in flight until it is used or
//! given back.

use crate::answer::channel;
use crate::partition::appended;
use crate::{Batch, Error, Partition, Pending};
use core::future::Future;
use core::pin::Pin;
use core::task::{Context, Poll, ready};
use futures_channel::oneshot;
use tidelog_protocol::{Appended, Request};
use tidelog_types::limits::PAYLOAD_BYTES_MAX;
use tidelog_types::{AppendOptions, SessionRef};

/// Reserved room for one append, from [`Partition::reserve`]. Other appends do not get this room. Dropping the
/// permit gives the room back.
///
/// Use it soon: while it is held, other callers wait for the room.
#[derive(Debug)]
#[must_use = "dropping it gives the room back"]
pub struct Permit {
    partition: Partition,
    bytes: usize,
    /// Whether the room has been neither used nor given back.
    holds: bool,
}

impl Permit {
    /// The largest [payload](Batch::payload) that this permit allows, in bytes.
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// Appends a batch, as [`Partition::append`] does. It is not refused for too much in flight in this process. It
    /// may be refused for other reasons: for example, the disk has filled up meanwhile.
    ///
    /// [`TooLarge`](crate::RequestError::TooLarge) if the batch is larger than the room.
    pub fn append(self, batch: impl Into<Batch>) -> Pending<Appended> {
        self.append_with(AppendOptions::new(), batch)
    }

    /// Appends a batch at most once, as [`Partition::append_once`] does.
    pub fn append_once(self, session: SessionRef, batch: impl Into<Batch>) -> Pending<Appended> {
        self.append_with(AppendOptions::new().session(session), batch)
    }

    /// Appends a batch under conditions, as [`Partition::append_with`] does.
    pub fn append_with(mut self, options: AppendOptions, batch: impl Into<Batch>) -> Pending<Appended> {
        let batch = batch.into();
        if batch.payload().len() > self.bytes {
            return Pending::ready(Err(Error::too_large(batch.payload().len(), self.bytes)));
        }
        let (responder, answer) = channel();
        self.holds = false;
        let request = Request::append(self.partition.id(), options, batch);
        self.partition.backend().send_reserved(self.bytes, request, self.partition.via(), responder);
        Pending::new(answer, appended)
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        if self.holds {
            self.partition.backend().give_back(self.partition.id(), self.bytes);
        }
    }
}

/// A back-end's handle for answering a caller who waits for room.
#[derive(Debug)]
pub struct Grant(oneshot::Sender<Result<(), Error>>);

impl Grant {
    /// Whether the caller has given up.
    pub fn is_gone(&self) -> bool {
        self.0.is_canceled()
    }

    /// Grants the room. Returns `false` if the caller has just given up: the room stays with the back-end.
    #[must_use = "room that nobody got must be released"]
    pub fn give(self) -> bool {
        self.0.send(Ok(())).is_ok()
    }

    /// Ends the wait with an error.
    pub fn refuse(self, error: impl Into<Error>) {
        drop(self.0.send(Err(error.into())));
    }
}

/// A place in the line for room. Dropping it gives up the place.
struct Reserving {
    partition: Partition,
    bytes: usize,
    /// `None` after the future has completed.
    granted: Option<oneshot::Receiver<Result<(), Error>>>,
}

pub(crate) fn reserve(partition: &Partition, bytes: usize) -> Pending<Permit> {
    if bytes > PAYLOAD_BYTES_MAX {
        return Pending::ready(Err(Error::too_large(bytes, PAYLOAD_BYTES_MAX)));
    }
    let (grant, granted) = oneshot::channel();
    partition.backend().reserve(partition.id(), bytes, Grant(grant));
    let reserving = Reserving { partition: partition.clone(), bytes, granted: Some(granted) };
    Pending::from_future(reserving).when_late(|_| Error::Full)
}

impl Future for Reserving {
    type Output = Result<Permit, Error>;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        let granted = self.granted.as_mut().expect("a future is not polled after its end");
        let granted = ready!(Pin::new(granted).poll(cx));
        self.granted = None;
        granted
            .unwrap_or_else(|_| Err(Error::Unavailable { why: "the client's thread has ended".into() }))?;
        Poll::Ready(Ok(Permit { partition: self.partition.clone(), bytes: self.bytes, holds: true }))
    }
}

impl Drop for Reserving {
    fn drop(&mut self) {
        let Some(mut granted) = self.granted.take() else { return };
        let (backend, partition) = (self.partition.backend(), self.partition.id());
        // After this the room is either here or stays with the back-end.
        granted.close();
        match granted.try_recv() {
            Ok(Some(Ok(()))) => backend.give_back(partition, self.bytes),
            // The callers behind this one may have room now.
            _ => backend.note_dropped(partition),
        }
    }
}
