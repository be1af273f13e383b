//! [`Watch`] streams the changes to the key-value store of the consistent core, in order. Each change has a version,
//! which is higher than that of every earlier change.

use crate::Waiting;
use crate::consistent_core::{ConsistentCore, long_poll};
use crate::reads::Stream;
use crate::{Error, Pending};
use core::future::{Future, poll_fn};
use core::pin::Pin;
use core::task::{Context, Poll, ready};
use std::collections::VecDeque;
use tidelog_metadata::{Change, Query, QueryResponse};

/// The reason why a watch cannot continue from its position.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum WatchError {
    /// The next changes were discarded, because only about 16,000 changes are retained. Get the current version, read
    /// the keys, and watch from after that version.
    #[error(
        "changes before version {first} are no longer retained. Read the keys again, and watch from their current version"
    )]
    Compacted {
        /// The first version from which a watch can continue.
        first: u64,
    },
    /// No node has responded. The watch can be polled again, and has missed nothing.
    #[error(transparent)]
    Failed(#[from] Error),
}

/// A stream of the changes of keys with a given prefix: see [`ConsistentCore::watch`]. It never ends.
/// Dropping it cancels its request at the node.
#[derive(Debug)]
pub struct Watch {
    core: ConsistentCore,
    prefix: Vec<u8>,
    /// The version from which the next long poll requests changes.
    from: u64,
    buffered: VecDeque<Change>,
    /// The long poll in flight: a query that waits at a node until there is a change.
    pending_poll: Option<Pending<Option<QueryResponse>>>,
}

impl ConsistentCore {
    /// Streams every change of a key that begins with `prefix`, from version `from` on. There are no gaps or
    /// duplicates, whichever nodes fail meanwhile.
    ///
    /// To get the keys and all their later changes, call [`ConsistentCore::version`], then [`ConsistentCore::list`],
    /// and watch from after that version. Changes made during the listing are delivered again.
    ///
    /// # Examples
    /// ```no_run
    /// use tidelog_client::{Client, ClientOptions};
    /// let core = Client::connect(ClientOptions::new(vec!["127.0.0.1:7101".parse()?]))?.consistent_core();
    /// let version = core.version().wait()?;
    /// println!("{:?}", core.list("jobs/").wait()?);
    /// let mut watch = core.watch("jobs/", version + 1);
    /// loop {
    ///     println!("{:?}", watch.next().wait()?);
    /// }
    /// # #[allow(unreachable_code)]
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    pub fn watch(&self, prefix: impl Into<Vec<u8>>, from: u64) -> Watch {
        Watch {
            core: self.clone(),
            prefix: prefix.into(),
            from: from.max(1),
            buffered: VecDeque::new(),
            pending_poll: None,
        }
    }
}

impl Watch {
    /// Waits for the next change. Dropping the future loses nothing.
    ///
    /// # Errors
    /// See [`WatchError`].
    #[allow(clippy::should_implement_trait, reason = "it returns a future, as the method of a stream does")]
    pub fn next(&mut self) -> Waiting<impl Future<Output = Result<Change, WatchError>> + Unpin> {
        Waiting::new(poll_fn(move |cx| self.poll_change(cx)))
    }

    fn poll_change(&mut self, cx: &mut Context<'_>) -> Poll<Result<Change, WatchError>> {
        loop {
            if let Some(change) = self.buffered.pop_front() {
                return Poll::Ready(Ok(change));
            }
            let pending_poll = self.pending_poll.get_or_insert_with(|| {
                let client = self.core.client.clone();
                let prefix = self.prefix.clone();
                let from = self.from;
                Pending::from_future(async move { long_poll(&client, Query::Changes { prefix, from }).await })
            });
            let response = ready!(Pin::new(pending_poll).poll(cx));
            self.pending_poll = None;
            match response? {
                Some(QueryResponse::Changes { changes, next }) => {
                    (self.buffered, self.from) = (changes.into(), next)
                }
                Some(QueryResponse::Compacted { first }) => {
                    return Poll::Ready(Err(WatchError::Compacted { first }));
                }
                Some(_) => return Poll::Ready(Err(Error::unexpected_reply().into())),
                None => {}
            }
        }
    }
}

impl Stream for Watch {
    type Item = Result<Change, WatchError>;

    fn poll_next(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        self.get_mut().poll_change(cx).map(Some)
    }
}
