//! [`EventLoop`]: the loop in which the time of a simulated cluster passes.

use super::HostSet;
use tidelog_sim::{SimEvent, World};

/// A simulated cluster whose time can pass. A test says which hosts it has and what it does with an event, and gets the
/// loop in return. Deadlines are the world's true time, in nanoseconds.
pub trait EventLoop {
    /// The reason for which an event can end the loop, such as a violated invariant.
    type Error;

    fn world(&self) -> &World;

    /// Calls `visit` with each set of hosts.
    fn visit_hosts(&self, visit: &mut dyn FnMut(&dyn HostSet));

    /// Handles an event, usually by passing it to [`Hosts::handle_event`](super::Hosts::handle_event). Checks that run
    /// after every event belong here.
    fn on_event(&mut self, event: SimEvent) -> Result<(), Self::Error>;

    /// Called whenever time may have passed, before the event that is due then is handled.
    fn on_time(&mut self) {}

    /// Advances the time to the next event and returns that event, or `None` if there is none until the deadline.
    fn next_event(&mut self, deadline_ns: u64) -> Option<SimEvent> {
        self.visit_hosts(&mut |hosts| hosts.wake_busy_hosts());
        let event = self.world().step_until(deadline_ns);
        self.visit_hosts(&mut |hosts| hosts.advance_clocks());
        self.on_time();
        event
    }

    /// Handles the next event. Returns `false` if the time reached the deadline instead.
    fn step(&mut self, deadline_ns: u64) -> Result<bool, Self::Error> {
        let Some(event) = self.next_event(deadline_ns) else { return Ok(false) };
        self.on_event(event).map(|()| true)
    }

    /// Handles events until `is_done` returns true, which is asked after each of them. Returns `false` if the time
    /// reached the deadline instead.
    fn step_until(
        &mut self,
        deadline_ns: u64,
        mut is_done: impl FnMut(&Self) -> bool,
    ) -> Result<bool, Self::Error> {
        while self.step(deadline_ns)? {
            if is_done(self) {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Like [`Self::step_until`], but lets no time pass if `is_done` is true already.
    fn wait_for(
        &mut self,
        deadline_ns: u64,
        mut is_done: impl FnMut(&Self) -> bool,
    ) -> Result<bool, Self::Error> {
        if is_done(self) { Ok(true) } else { self.step_until(deadline_ns, is_done) }
    }
}
