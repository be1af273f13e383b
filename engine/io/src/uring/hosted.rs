//! The back-end over io_uring inside a guest. The ring signals the host's eventfd, also for deferred task work.

use super::UringIo;
use crate::guest::HostedBackEnd;
use crate::waking::WakeFd;
use crate::{BackEndError, IoOptions};
use tidelog_types::Monotonic;

impl UringIo {
    /// Opens a ring for a guest whose host watches `bell`.
    pub(crate) fn open_hosted(options: &IoOptions, bell: &WakeFd) -> Result<UringIo, BackEndError> {
        let mut io = UringIo::open(options)?;
        io.ring.signal(bell.fd()).map_err(|error| BackEndError::System {
            what: "registering an eventfd with io_uring",
            message: error.to_string(),
        })?;
        io.bell.redirect(bell.waker());
        // The pauses of the thread are the host's decision.
        io.rested = Monotonic(u64::MAX);
        Ok(io)
    }
}

impl HostedBackEnd for UringIo {
    fn is_quiet(&mut self) -> bool {
        self.ready.is_empty() && self.ring.is_quiet()
    }

    fn quiet_completions(&self) -> usize {
        self.quiet.returned()
    }

    fn leave(&mut self) -> Option<Monotonic> {
        self.advance_shutdown()
    }
}
