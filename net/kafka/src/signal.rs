//! [`Signal`] notifies any number of connections of a rare event, and costs them nothing until then.

use crate::lock;
use futures_channel::oneshot;
use std::sync::Mutex;

/// Dropping a sender completes its receiver.
#[derive(Default)]
pub(crate) struct Signal(Mutex<Vec<oneshot::Sender<()>>>);

impl Signal {
    /// Returns a future that completes at the next [`Self::raise`].
    pub(crate) fn subscribe(&self) -> oneshot::Receiver<()> {
        let (sender, receiver) = oneshot::channel();
        let mut senders = lock(&self.0);
        if senders.len() == senders.capacity() {
            senders.retain(|sender| !sender.is_canceled());
        }
        senders.push(sender);
        receiver
    }

    pub(crate) fn raise(&self) {
        lock(&self.0).clear();
    }
}
