//! Short-lived producers, and the sessions that they open.

use super::*;
use tidelog_net::client::LogOptions;
use tidelog_types::{Sequence, SessionKey, SessionRef};

/// Regression test: a connection could open only a few writers per hour, even one after the other.
#[test]
fn dropped_writers_and_closed_sessions_free_their_slots() {
    let configure = |profile: &mut Profile| profile.sessions_per_connection = 2;
    scenario_with(configure, |s| {
        let client = s.client();
        let log = s
            .wait(client.handle.cluster().create_log("jobs", LogOptions::until_trimmed()))
            .unwrap()
            .partition(0);
        s.wait(client.append(log.id())).unwrap();
        for key in (0..4).map(SessionKey) {
            drop(s.wait(log.writer()).unwrap());
            s.wait(s.wait(log.writer()).unwrap().close()).unwrap();
            let session = s.wait(log.open_session(key)).unwrap();
            s.wait(log.close_session(key, session)).unwrap();
            let append_after_close = log.append_once(SessionRef { session, sequence: Sequence(1) }, "late");
            assert_eq!(s.wait(append_after_close), Err(RequestError::SessionExpired.into()));
        }
        // Two open writers use up the connection's sessions. A third is rejected, but acquiring the log's exclusive
        // writer still succeeds.
        let _writers = [(); 2].map(|()| s.wait(log.writer()).unwrap());
        assert!(matches!(s.wait(log.writer()), Err(Error::Rejected(RequestError::SessionsFull { .. }))));
        s.wait(log.acquire_writer()).unwrap();
    });
}

/// No client entry has a timestamp as late as the reported expiry, so the leader must append an entry that does.
/// Otherwise the next leader, whose clock may be behind, could accept the rejected append.
#[test]
fn idle_session_expiry_is_backed_by_an_entry() {
    random_load::scenario_under_load(
        |profile| profile.session_expiry = ms(400),
        |s| {
            s.wait_until(WAIT_TIMEOUT, "sessions are used after idle periods, and have expired", || {
                let workload = &s.testbed.borrow().workload;
                let [expired_sessions, ..] = workload.rejections();
                workload.first_uses_after_idle() >= 5 && expired_sessions >= 5
            });
        },
    );
}
