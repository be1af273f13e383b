//! A simulated operator, who adds, replaces, upgrades and recovers nodes and sets up tiering while the faults strike.
//!
//! The operator follows the pages in `docs/operations`, and uses the production [`Admin`] client and recovery planner
//! on a machine of its own. Each *procedure* is a type in a submodule, whose `run` is an async function. Like a fault,
//! a procedure never lets time pass: it waits for the operator's timers and responses, and the driver ticks the
//! operator like any other client.
//!
//! A procedure begins only under faults. It retries every step that fails, so it may continue in the fault-free phase,
//! where it must finish.

mod admission;
mod disk_loss;
mod recovery;
mod rollback;
mod survivors;
pub(crate) mod tiering;
mod upgrade;

pub(crate) use admission::Admission;
pub(crate) use recovery::QuorumRecovery;
pub(crate) use survivors::Records;

use crate::checkers::{CheckResult, Violation, violated};
use crate::profile::{PORT, Profile};
use crate::switches::Switches;
use crate::testbed::Testbed;
use crate::time::MILLISECOND;
use disk_loss::{DiskLoss, Loss};
use std::cell::{Cell, RefCell};
use std::future::poll_fn;
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll, Waker};
use std::time::Duration;
use tidelog_net::ClientOptions;
use tidelog_net::client::admin::Nodes;
use tidelog_net::client::internal::Driver;
use tidelog_net::client::{Admin, Client};
use upgrade::Upgrade;

/// The ID of the operator's machine in the simulated world.
pub(crate) const OPERATOR_ID: u64 = 90;
/// The pause before a step is repeated.
const RETRY_INTERVAL: Duration = Duration::from_millis(100);
/// The range of the time after which the first procedure begins.
const BEGIN_AFTER_MS: (u64, u64) = (300, 1_500);

type Procedure = Pin<Box<dyn Future<Output = ()>>>;
/// A step that a procedure has queued, because only [`Operator::tick`] has access to the testbed.
type Action = Box<dyn FnOnce(&mut Testbed) -> CheckResult>;

/// The operator's machine, and the procedures in progress.
pub(crate) struct Operator {
    driver: Driver,
    procedures: Vec<Procedure>,
    console: Rc<Console>,
}

/// The means by which a procedure reaches the cluster: the client for requests, and the testbed for the machines.
pub(crate) struct Console {
    client: Client,
    actions: RefCell<Vec<Action>>,
    /// The nodes on which the operator admits whichever data directory it finds.
    admitting: RefCell<Nodes>,
    /// The latest reason why a step had to be repeated, with the invariant that is violated if this never ends.
    obstacle: RefCell<(u8, String)>,
}

impl Operator {
    /// Creates an operator who has nothing to do yet.
    pub(crate) fn new(testbed: &Testbed) -> Operator {
        let addresses = testbed.profile.all_nodes().map(|node| testbed.world.address(node, PORT)).collect();
        let options = ClientOptions::new(addresses).cluster("simulated");
        let driver = Driver::new(Box::new(testbed.world.boot(OPERATOR_ID)), options);
        let console = Console {
            client: driver.client().clone(),
            actions: RefCell::default(),
            admitting: RefCell::default(),
            obstacle: RefCell::default(),
        };
        Operator { driver, procedures: Vec::new(), console: Rc::new(console) }
    }

    /// Returns the seconds by which a run's faults are extended. A recovery begins only after ten election timeouts
    /// without a leader, during which the cluster costs little to simulate. The first uploads begin after about two
    /// seconds.
    pub(crate) fn extra_seconds(profile: &Profile, switches: &Switches) -> u64 {
        let loses_majority = Loss::Majority.is_on(profile, switches);
        let recovery_seconds =
            if loses_majority { (profile.election_timeout_max() * 10).as_secs() + 1 } else { 0 };
        recovery_seconds + 3 * u64::from(profile.is_tiered)
    }

    /// Returns the names in reports of the events that the procedures count.
    pub(crate) fn names() -> impl Iterator<Item = &'static str> {
        [
            &admission::EVENTS[..],
            &disk_loss::EVENTS,
            &recovery::EVENTS,
            &rollback::EVENTS,
            &tiering::EVENTS,
            &upgrade::EVENTS,
        ]
        .into_iter()
        .flatten()
        .copied()
    }

    /// Begins the procedures that the seed's switches turn on. The members change in one procedure at a time, as the
    /// documentation asks, but an upgrade overlaps with them.
    pub(crate) fn start(&mut self, testbed: &Testbed, switches: &Switches) {
        let mut random = switches.random("operator");
        let joining_node = testbed.profile.joined_node;
        let mut losses = Vec::from_iter(
            Loss::ALL.into_iter().filter_map(|loss| DiskLoss::draw(loss, &testbed.profile, switches)),
        );
        let later_losses = losses.split_off(random.below(losses.len() as u64 + 1) as usize);
        let mut delay = Duration::from_millis(random.between(BEGIN_AFTER_MS));
        if testbed.profile.is_tiered {
            let random = switches.random("local-retention");
            self.begin(testbed, async |console| tiering::operate(console, random).await);
            delay += Duration::from_secs(3);
        }
        self.begin(testbed, async move |console| {
            console.wait_for_bootstrap(delay).await;
            for loss in losses {
                loss.run(console).await;
            }
            if let Some(node) = joining_node {
                admission::join(console, node).await;
            }
            for loss in later_losses {
                loss.run(console).await;
            }
        });
        if let Some(upgrade) = Upgrade::draw(testbed, switches) {
            let delay = Duration::from_millis(random.between(BEGIN_AFTER_MS));
            self.begin(testbed, async move |console| {
                console.wait_for_bootstrap(delay).await;
                upgrade.run(console).await;
            });
        }
    }

    /// Begins a procedure at the operator's next tick.
    pub(crate) fn begin(&mut self, testbed: &Testbed, procedure: impl AsyncFnOnce(&Console) + 'static) {
        let console = self.console.clone();
        self.procedures.push(Box::pin(async move { procedure(&console).await }));
        testbed.world.wake(OPERATOR_ID);
    }

    pub(crate) fn is_idle(&self) -> bool {
        self.procedures.is_empty()
    }

    /// Whether the operator would admit an empty directory on this node, so that the node's own must not come back.
    pub(crate) fn is_admitting(&self, node: u64) -> bool {
        self.console.admitting.borrow().contains(&node)
    }

    /// Checks that every procedure has finished.
    pub(crate) fn check_finished(&self) -> CheckResult {
        if self.is_idle() {
            return Ok(());
        }
        let (invariant, reason) = &*self.console.obstacle.borrow();
        violated(*invariant, format!("the operator cannot finish, although all faults have ended: {reason}"))
    }

    /// Runs one tick of the operator's client, and advances the procedures.
    pub(crate) fn tick(&mut self, testbed: &mut Testbed) -> CheckResult {
        let Operator { driver, procedures, console } = self;
        let now = testbed.world.clock(OPERATOR_ID).now;
        driver.set_time(now);
        let deadline = driver.tick();
        loop {
            let context = &mut Context::from_waker(Waker::noop());
            procedures.retain_mut(|procedure| procedure.as_mut().poll(context).is_pending());
            let actions = console.actions.take();
            if actions.is_empty() {
                break;
            }
            actions.into_iter().try_for_each(|action| action(testbed))?;
        }
        let next_tick = if driver.has_work() { Some(now) } else { deadline };
        testbed.world.sleep_until(OPERATOR_ID, next_tick);
        Ok(())
    }
}

impl Console {
    fn admin(&self) -> Admin {
        Admin::new(self.client.clone())
    }

    /// Runs `action` on the testbed within this tick, and returns its value. A violation ends the run.
    async fn act<T: 'static>(
        &self,
        action: impl FnOnce(&mut Testbed) -> Result<T, Violation> + 'static,
    ) -> T {
        let result = Rc::new(Cell::new(None));
        let slot = result.clone();
        let action = move |testbed: &mut Testbed| action(testbed).map(|value| slot.set(Some(value)));
        self.actions.borrow_mut().push(Box::new(action));
        poll_fn(|_| result.take().map_or(Poll::Pending, Poll::Ready)).await
    }

    /// Like [`Console::act`], for an action that cannot fail.
    async fn with_testbed<T: 'static>(&self, action: impl FnOnce(&mut Testbed) -> T + 'static) -> T {
        self.act(|testbed| Ok(action(testbed))).await
    }

    async fn is_under_faults(&self) -> bool {
        self.with_testbed(|testbed| !testbed.is_fault_free()).await
    }

    /// Logs an event, and counts it if the faults have not ended yet.
    async fn count(&self, event: &'static str) {
        self.with_testbed(move |testbed| {
            tracing::info!(ms = testbed.now() / MILLISECOND, "simulator: {event}");
            if !testbed.is_fault_free() {
                testbed.fault_counts.record(event);
            }
        })
        .await;
    }

    async fn sleep(&self, duration: Duration) {
        self.client.cluster().backend().clock().sleep(duration).await;
    }

    /// Records why a step has failed, and waits before it is repeated.
    async fn back_off(&self, invariant: u8, reason: String) {
        tracing::info!("simulator: the operator waits: {reason}");
        self.obstacle.replace((invariant, reason));
        self.sleep(RETRY_INTERVAL).await;
    }

    /// Waits for `delay`, and then until all nodes have bootstrapped or the faults have ended.
    async fn wait_for_bootstrap(&self, delay: Duration) {
        let is_over = |testbed: &mut Testbed| {
            testbed.is_fault_free()
                || testbed.profile.nodes.iter().all(|node| testbed.identities().is_bootstrapped(*node))
        };
        self.sleep(delay).await;
        while !self.with_testbed(is_over).await {
            self.sleep(RETRY_INTERVAL).await;
        }
    }
}
