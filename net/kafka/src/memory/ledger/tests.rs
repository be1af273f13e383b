use super::*;

const MIB: usize = 1 << 20;
/// The decisions of a client's account.
const WITHIN_SHARE: bool = true;
const OVER_SHARE: bool = false;

/// A connection with one claim.
struct Holder {
    claim: Claim,
    must_close: oneshot::Receiver<()>,
}

impl Holder {
    fn new(ledger: &mut Ledger, account: u32, purpose: Purpose, bytes: usize) -> Holder {
        let (id, must_close) = ledger.connect(PrincipalId(account));
        let mut claim = Claim::new(id, purpose);
        ledger.set(&mut claim, bytes);
        Holder { claim, must_close }
    }

    /// A connection that has read nothing of its response since time 0.
    fn frozen(ledger: &mut Ledger, account: u32, bytes: usize) -> Holder {
        let holder = Holder::new(ledger, account, Purpose::Response, bytes);
        ledger.set_transfer(holder.claim.connection, Direction::Outbound, Some(Transfer::new(bytes, at(0))));
        holder
    }

    /// Tries to grow, and otherwise queues the claim.
    fn grow(&mut self, ledger: &mut Ledger, bytes: usize, is_within_share: bool, now: Monotonic) -> bool {
        let is_granted = ledger.try_grow(&mut self.claim, bytes, is_within_share);
        if !is_granted {
            ledger.wait(&mut self.claim, bytes, Waker::noop(), now);
        }
        is_granted
    }

    fn is_closed(&mut self) -> bool {
        self.must_close.try_recv().is_err()
    }
}

fn at(seconds: u64) -> Monotonic {
    Monotonic(0).after(Duration::from_secs(seconds))
}

#[test]
fn descriptions_have_a_reserve_beside_full_pool_of_responses() {
    let ledger = &mut Ledger::new(64 * MIB);
    let _consumer = Holder::frozen(ledger, 1, 56 * MIB);
    let mut descriptions = [(); 3].map(|()| Holder::new(ledger, 1, Purpose::Description, 0));
    let grants = descriptions.each_mut().map(|it| it.grow(ledger, 2 * MIB, OVER_SHARE, at(0)));
    assert_eq!(grants, [true, true, false]);
}

#[test]
fn waiters_of_one_account_are_served_in_order_and_do_not_block_other_accounts() {
    let ledger = &mut Ledger::new(64 * MIB);
    let [mut first, mut second, mut other] =
        [1, 1, 2].map(|account| Holder::new(ledger, account, Purpose::Response, 1));
    assert!(!first.grow(ledger, 8 * MIB, OVER_SHARE, at(0)));
    assert!(!second.grow(ledger, MIB, WITHIN_SHARE, at(0)));
    assert!(other.grow(ledger, MIB, WITHIN_SHARE, at(0)));
    assert!(first.grow(ledger, 8 * MIB, WITHIN_SHARE, at(0)));
    // A response that has got some memory cannot take more ahead of the next waiter.
    assert!(!first.grow(ledger, MIB, WITHIN_SHARE, at(0)));
    assert!(second.grow(ledger, MIB, WITHIN_SHARE, at(0)));
}

#[test]
fn waiter_that_stops_trying_does_not_block_its_queue() {
    let ledger = &mut Ledger::new(64 * MIB);
    let [mut blocked, mut next] = [(); 2].map(|()| Holder::new(ledger, 1, Purpose::Response, 1));
    assert!(!blocked.grow(ledger, MIB, OVER_SHARE, at(0)));
    assert!(!next.grow(ledger, MIB, WITHIN_SHARE, at(1)));
    assert!(next.grow(ledger, MIB, WITHIN_SHARE, at(1)));
}

#[test]
fn connection_that_gave_up_waiting_keeps_its_place_for_its_next_request() {
    let ledger = &mut Ledger::new(64 * MIB);
    let [mut impatient, mut patient] = [(); 2].map(|()| Holder::new(ledger, 1, Purpose::Response, 1));
    assert!(!impatient.grow(ledger, MIB, OVER_SHARE, at(0)) && !patient.grow(ledger, MIB, OVER_SHARE, at(0)));
    ledger.give_up(&mut impatient.claim);
    impatient.claim = Claim::new(impatient.claim.connection, Purpose::Response);
    assert!(!impatient.grow(ledger, MIB, OVER_SHARE, at(0)));
    assert!(!patient.grow(ledger, MIB, WITHIN_SHARE, at(0)));
    assert!(impatient.grow(ledger, MIB, WITHIN_SHARE, at(0)));
}

#[test]
fn only_as_many_late_connections_are_closed_as_waiters_need() {
    let ledger = &mut Ledger::new(64 * MIB);
    let mut frozen = [1, 8, 4].map(|mib| Holder::frozen(ledger, 1, mib * MIB));
    let mut prompt = Holder::new(ledger, 1, Purpose::Response, 16 * MIB);
    let [mut consumer, mut producer] =
        [Purpose::Response, Purpose::Upload].map(|it| Holder::new(ledger, 1, it, 0));
    // Unread responses are of no use to an upload, which needs another pool.
    assert!(!producer.grow(ledger, 9 * MIB, OVER_SHARE, at(3)));
    assert_eq!(frozen.each_mut().map(Holder::is_closed), [false; 3]);
    // The second round finds that the first has already closed enough.
    for now in [at(4), at(5)] {
        assert!(!consumer.grow(ledger, 3 * MIB, OVER_SHARE, now));
        assert_eq!(frozen.each_mut().map(Holder::is_closed), [false, true, false]);
    }
    assert!(!prompt.is_closed());
}

#[test]
fn greedy_client_cannot_displace_slow_client_that_holds_less() {
    let ledger = &mut Ledger::new(64 * MIB);
    let mut slow = Holder::frozen(ledger, 1, 4 * MIB);
    for (account, bytes, now, is_slow_closed) in [(2, 20 * MIB, at(3), false), (3, MIB, at(4), true)] {
        assert!(!Holder::new(ledger, account, Purpose::Response, bytes).grow(ledger, MIB, OVER_SHARE, now));
        assert_eq!(slow.is_closed(), is_slow_closed);
    }
}

#[test]
fn one_large_upload_at_a_time_exceeds_its_pool_and_ordinary_uploads_continue() {
    let ledger = &mut Ledger::new(64 * MIB);
    let [mut first, mut second, mut third] =
        [1, 2, 1].map(|account| Holder::new(ledger, account, Purpose::LargeUpload, 4 * MIB));
    assert!(first.grow(ledger, 4 * MIB, OVER_SHARE, at(0)));
    assert!(!second.grow(ledger, 28 * MIB, OVER_SHARE, at(0)));
    assert!(!third.grow(ledger, 28 * MIB, OVER_SHARE, at(0)));
    assert!(first.grow(ledger, 24 * MIB, OVER_SHARE, at(0)));
    // Ordinary uploads can always use an eighth of the budget.
    let granted =
        [(); 5].map(|()| Holder::new(ledger, 1, Purpose::Upload, 0).grow(ledger, 2 * MIB, OVER_SHARE, at(0)));
    assert_eq!(granted, [true, true, true, true, false]);
    // The overdraft passes to the upload that has waited longest, whichever account it belongs to.
    ledger.set(&mut first.claim, 0);
    assert!(!third.grow(ledger, 28 * MIB, OVER_SHARE, at(0)));
    assert!(second.grow(ledger, 28 * MIB, OVER_SHARE, at(0)));
}

#[test]
fn full_budget_admits_only_small_requests_and_one_response() {
    let ledger = &mut Ledger::new(64 * MIB);
    Holder::new(ledger, 1, Purpose::Request, 56 * MIB);
    let purposes = [Purpose::Admission, Purpose::Request, Purpose::Upload, Purpose::LargeUpload];
    let mut grow = |purpose| Holder::new(ledger, 2, purpose, 0).grow(ledger, MIB, WITHIN_SHARE, at(0));
    assert_eq!(purposes.map(&mut grow), [true, false, false, false]);
    assert_eq!([Purpose::Response; 2].map(&mut grow), [true, false]);
}
