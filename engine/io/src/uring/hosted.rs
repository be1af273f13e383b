//! The io_uring backend inside a `Guest`. The host resumes the guest when an eventfd becomes readable. The ring signals
//! that eventfd, both for completions and for deferred task work.

use super::UringIo;
use crate::files::Files;
use crate::guest::HostedBackEnd;
use crate::waking::WakeFd;
use crate::{BackEndError, IoOptions};
use tidelog_types::Monotonic;

impl UringIo {
    /// Opens a ring for a guest whose host watches `wake_fd`.
    pub(crate) fn open_hosted(options: &IoOptions, wake_fd: &WakeFd) -> Result<UringIo, BackEndError> {
        let mut io = UringIo::open(options)?;
        io.ring.register_eventfd(wake_fd.fd()).map_err(|error| BackEndError::System {
            operation: "registering an eventfd with io_uring",
            message: error.to_string(),
        })?;
        io.files = Files::on_threads(options, wake_fd);
        // This backend never sleeps itself, so its wakers must wake the guest instead.
        io.wake_fd.redirect(wake_fd.waker());
        // A busy backend normally pauses now and then so that kernel workers can run. Disable that, by dating the last
        // pause in the far future, because the host decides when its thread sleeps.
        io.last_pause = Monotonic(u64::MAX);
        Ok(io)
    }
}

impl HostedBackEnd for UringIo {
    fn is_idle(&mut self) -> bool {
        self.files.collect(&mut self.ready);
        self.ready.is_empty() && self.ring.is_idle()
    }

    fn quiet_completions(&self) -> usize {
        self.quiet.returned()
    }

    fn poll_shutdown(&mut self) -> Option<Monotonic> {
        self.advance_shutdown().or_else(|| self.files.poll_shutdown())
    }
}
