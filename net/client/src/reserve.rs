//! Reservations: waiting for room for an append, instead of retrying on [`ClientError::Full`].
//!
//! Only the client's thread grants and counts room ([`Waiting`]). Granted room counts like a request in flight until it
//! is used or released.

use crate::handle::{Pending, appended, stopped};
use crate::worker::{Command, Shared};
use crate::{ClientCore, ClientError, ClientRequest};
use bytes::Bytes;
use core::future::Future;
use core::pin::Pin;
use core::task::{Context, Poll};
use core::time::Duration;
use futures_channel::oneshot;
use std::collections::VecDeque;
use std::sync::Arc;
use tidelog_io::wait_on_this_thread;
use tidelog_protocol::{Appended, RequestError};
use tidelog_types::limits::PAYLOAD_BYTES_MAX;
use tidelog_types::{PartitionId, SessionRef};

/// The most callers that may wait for room at one client.
const WAITING_MAX: usize = 1024;

/// Reserved room for one append, from [`Client::reserve`](crate::Client::reserve). Dropping the permit releases the
/// room.
///
/// Use it soon: while it is held, other callers wait for the room.
#[must_use = "dropping it gives the room back"]
pub struct Permit {
    shared: Arc<Shared>,
    bytes: usize,
    /// Whether the room is still reserved: neither used nor released.
    holds: bool,
}

impl Permit {
    /// Returns the largest payload that the permit allows, in bytes.
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// Appends one record, as [`Client::append`](crate::Client::append) does. It does not end as
    /// [`ClientError::Full`].
    ///
    /// Fails with [`RequestError::TooLarge`] if the payload is larger than the room.
    pub fn append(self, partition: PartitionId, payload: impl Into<Bytes>) -> Pending<Appended> {
        self.send(ClientRequest::append(partition, payload))
    }

    /// Appends one record at most once for its session and sequence. A retry gets the position of the first attempt.
    pub fn append_once(
        self,
        partition: PartitionId,
        session: SessionRef,
        payload: impl Into<Bytes>,
    ) -> Pending<Appended> {
        self.send(ClientRequest::append_once(partition, session, payload))
    }

    fn send(mut self, request: ClientRequest) -> Pending<Appended> {
        let (reply, result) = oneshot::channel();
        if request.bytes() > self.bytes {
            drop(reply.send(Err(too_large(request.bytes(), self.bytes))));
        } else {
            self.holds = false;
            self.shared.send(Command::Reserved { bytes: self.bytes, request, reply });
        }
        Pending::new(result, appended)
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        if self.holds {
            self.shared.send(Command::GiveBack(self.bytes));
        }
    }
}

fn too_large(bytes: usize, limit: usize) -> ClientError {
    ClientError::Refused(RequestError::TooLarge { bytes: bytes as u64, limit: limit as u64 })
}

/// A pending reservation, from [`Client::reserve`](crate::Client::reserve). Await it, or block on it without an
/// executor. Dropping it gives up the place in the queue.
#[must_use = "it waits when it is awaited, or by its wait()"]
pub struct Reserving {
    shared: Arc<Shared>,
    bytes: usize,
    /// `None` after the future has completed.
    granted: Option<oneshot::Receiver<Granted>>,
}

type Granted = Result<(), ClientError>;

impl Reserving {
    pub(crate) fn new(shared: Arc<Shared>, bytes: usize) -> Reserving {
        let (grant, granted) = oneshot::channel();
        if bytes > PAYLOAD_BYTES_MAX {
            drop(grant.send(Err(too_large(bytes, PAYLOAD_BYTES_MAX))));
        } else {
            shared.send(Command::Reserve(Ask { bytes, grant }));
        }
        Reserving { shared, bytes, granted: Some(granted) }
    }

    /// Blocks this thread until there is room.
    ///
    /// # Errors
    /// [`RequestError::TooLarge`] for more bytes than a record may have, [`ClientError::Full`] if too many
    /// callers wait for room already.
    pub fn wait(self) -> Result<Permit, ClientError> {
        self.wait_timeout(Duration::MAX)
    }

    /// Blocks this thread until there is room, for `time_max` at most.
    ///
    /// # Errors
    /// As [`Self::wait`]; [`ClientError::Full`] if there is no room by then.
    pub fn wait_timeout(mut self, time_max: Duration) -> Result<Permit, ClientError> {
        wait_on_this_thread(Some(time_max), |cx| Pin::new(&mut self).poll(cx))
            .unwrap_or(Err(ClientError::Full))
    }
}

impl Future for Reserving {
    type Output = Result<Permit, ClientError>;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        let granted = self.granted.as_mut().expect("a future is not polled after its end");
        let Poll::Ready(granted) = Pin::new(granted).poll(cx) else { return Poll::Pending };
        self.granted = None;
        let permit = || Permit { shared: Arc::clone(&self.shared), bytes: self.bytes, holds: true };
        Poll::Ready(granted.unwrap_or_else(|_| Err(stopped())).map(|()| permit()))
    }
}

impl Drop for Reserving {
    fn drop(&mut self) {
        let Some(mut granted) = self.granted.take() else { return };
        // After this the room is either here or stays with the client.
        granted.close();
        match granted.try_recv() {
            Ok(Some(Ok(()))) => self.shared.send(Command::GiveBack(self.bytes)),
            // The callers behind this one may have room now.
            _ => self.shared.wake(),
        }
    }
}

/// A caller who waits for room.
pub(crate) struct Ask {
    bytes: usize,
    grant: oneshot::Sender<Granted>,
}

/// The callers who wait for room, in their order.
#[derive(Default)]
pub(crate) struct Waiting {
    asks: VecDeque<Ask>,
}

impl Waiting {
    pub(crate) fn is_empty(&self) -> bool {
        self.asks.is_empty()
    }

    pub(crate) fn push(&mut self, ask: Ask) {
        if self.asks.len() < WAITING_MAX {
            self.asks.push_back(ask);
        } else {
            drop(ask.grant.send(Err(ClientError::Full)));
        }
    }

    /// Grants the available room to the callers in order. A small reservation does not overtake a large one.
    pub(crate) fn grant(&mut self, core: &mut ClientCore) {
        self.asks.retain(|ask| !ask.grant.is_canceled());
        while let Some(Ask { bytes, .. }) = self.asks.front()
            && core.reserve(*bytes)
            && let Some(Ask { bytes, grant }) = self.asks.pop_front()
        {
            if grant.send(Ok(())).is_err() {
                core.give_back(bytes);
            }
        }
    }
}
