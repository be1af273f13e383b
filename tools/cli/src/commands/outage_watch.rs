//! [`OutageWatch`] tells the user when a command that waits for new records has lost its cluster, because silence
//! would look like a healthy but idle log.

use crate::logging;
use std::task::{Context, Poll};
use std::time::Duration;
use tidelog_net::Client;

pub(super) struct OutageWatch<'a> {
    client: &'a Client,
    /// Whether an outage has been reported, and its end has not.
    is_disconnected: bool,
}

impl OutageWatch<'_> {
    pub(super) fn new(client: &Client) -> OutageWatch<'_> {
        OutageWatch { client, is_disconnected: false }
    }

    /// Blocks until `poll` is ready, or returns `None` after `timeout`. Reports on stderr if the connection has been lost
    /// or restored.
    pub(super) fn wait_timeout<T>(
        &mut self,
        timeout: Duration,
        poll: impl FnMut(&mut Context<'_>) -> Poll<T>,
    ) -> Option<T> {
        let result = tidelog_io::wait_on_this_thread(Some(timeout), poll);
        if result.is_none() || self.is_disconnected {
            self.check();
        }
        result
    }

    fn check(&mut self) {
        let message = match self.client.check_connection() {
            Ok(_) if self.is_disconnected => "reconnected to the cluster".into(),
            Err(error) if !self.is_disconnected && !error.is_pending() => {
                format!("warning: {error}. Retrying")
            }
            _ => return,
        };
        self.is_disconnected = !self.is_disconnected;
        logging::eprint_line(&message);
    }
}
