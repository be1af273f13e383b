//! Connects the testbed to the shared event loop. A run and a scenario extend this with their own hosts and events.

use super::Testbed;
use crate::checkers::{CheckResult, Violation};
#[cfg(test)]
use crate::scheduled_event::ScheduledEvent;
use tidelog_sim::{SimEvent, World};
use tidelog_testing::internal::{EventLoop, HostSet};

impl Testbed {
    /// Runs for `duration_ns`, and shows every scheduled event to `fault` first.
    #[cfg(test)]
    pub(crate) fn run_for(&mut self, duration_ns: u64, mut fault: impl FnMut(&mut Testbed, ScheduledEvent)) {
        let deadline_ns = self.now() + duration_ns;
        while let Some(event) = self.next_event(deadline_ns) {
            if let SimEvent::Alarm(tag) = event {
                fault(self, ScheduledEvent::from_tag(tag).unwrap());
            }
            self.on_event(event).unwrap();
        }
    }

    /// Returns the next event, for a caller that calls [`Testbed::handle_event`] itself.
    pub(crate) fn next_event(&mut self, deadline_ns: u64) -> Option<SimEvent> {
        EventLoop::next_event(self, deadline_ns)
    }
}

impl EventLoop for Testbed {
    type Error = Violation;

    fn world(&self) -> &World {
        &self.world
    }

    fn visit_hosts(&self, visit: &mut dyn FnMut(&dyn HostSet)) {
        visit(&self.cluster.nodes);
    }

    fn on_event(&mut self, event: SimEvent) -> CheckResult {
        self.handle_event(event, |_, _| {})
    }

    fn on_time(&mut self) {
        self.checkers.history.now = self.now();
    }
}
