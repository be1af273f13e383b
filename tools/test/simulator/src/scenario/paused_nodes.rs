//! Client behaviour while a node hangs. A paused process (as after SIGSTOP) accepts connections, but never responds.

use super::*;
use tidelog_net::client::writes::{AppendOptions, Sequence, SessionKey, SessionRef};
use tidelog_net::client::{ConsistencyLevel, Outcome};
use tidelog_net::reads::Target;

/// Regression test: the handshake with the first address was allowed three seconds, so a request with a shorter timeout
/// never reached the second address.
#[test]
fn paused_first_node_leaves_time_to_try_others() {
    scenario(|s| {
        let leader = s.leader(P0);
        let paused = s.others(leader)[0];
        let other_follower = s.others(leader)[1];
        s.pause(paused);
        for nodes in [[paused, leader, other_follower], [paused, other_follower, leader]] {
            for timeout in [ms(500), secs(1), secs(2)] {
                let response = s.wait(s.client_with(s.options(&nodes).timeout(timeout)).append(P0));
                assert!(response.is_ok(), "{nodes:?} within {timeout:?}: {response:?}");
            }
        }
    });
}

/// Regression test: a client kept using a paused leader until the connection timed out. Each attempt takes at most half
/// a second, and an election takes less than two seconds.
#[test]
fn paused_leader_fails_only_a_few_appends() {
    for knows_leader in [false, true] {
        scenario(|s| {
            let client = s.client_with(s.options(&s.nodes()).timeout(ms(500)));
            let leader = s.leader(P0);
            if knows_leader {
                s.wait(client.append(P0)).unwrap();
            }
            s.pause(leader);
            let errors: Vec<_> = (0..40).filter_map(|_| s.wait(client.append(P0)).err()).collect();
            assert!(errors.len() <= 4, "{errors:#?}");
            for error in errors.iter().map(ToString::to_string) {
                let names_node_and_timeout =
                    error.contains(&s.address(leader).to_string()) && error.contains("500 ms");
                assert!(
                    names_node_and_timeout && !error.contains("None"),
                    "the error names the node and the timeout: {error}"
                );
            }
        });
    }
}

/// Regression test: with the maximum number of non-idempotent appends in flight, the client never looked for the next
/// leader. Those appends get an unknown outcome, all later appends succeed, and no record is duplicated.
#[test]
fn appends_in_flight_to_paused_leader_do_not_block_failover() {
    scenario(|s| {
        let options = s.options(&s.nodes()).timeout(secs(60)).in_flight_max(64);
        let client = s.client_with(options.clone());
        let leader = s.leader(P0);
        // Sends 64 appends at once. Returns `None` for each success, and the outcome of each failure.
        let append_64 = || {
            let appends: Vec<_> = (0..64).map(|_| client.append(P0)).collect();
            Vec::from_iter(
                appends.into_iter().map(|append| s.wait(append).err().map(|error| error.outcome())),
            )
        };
        assert_eq!(append_64(), [None; 64]);
        s.pause(leader);
        let paused_at = s.now();
        assert_eq!(append_64(), [Some(Outcome::Unknown); 64]);
        assert_eq!(append_64(), [None; 64]);
        assert!(
            s.now() - paused_at < options.connection_timeout,
            "the client does not wait for the connection to time out"
        );
        s.resume(leader);
        assert_eq!(append_64(), [None; 64]);
        s.wait_for_convergence();
    });
}

/// Regression test: the records of a session waited for the paused leader, although they can safely be resent.
#[test]
fn session_continues_at_next_leader() {
    for use_new_client in [false, true] {
        scenario(|s| {
            let options = s.options(&s.nodes()).timeout(secs(30));
            let open = |client: &Client| s.wait(client.partition(P0).open_session(SessionKey(7))).unwrap();
            let mut client = s.client_with(options.clone());
            let session = open(&client);
            let append_all = |client: &Client, sequences: &[u64]| {
                let append = |&sequence: &u64| {
                    let session_ref = SessionRef { session, sequence: Sequence(sequence) };
                    client.append_with(P0, AppendOptions::new().session(session_ref), &sequence.to_string())
                };
                for append in sequences.iter().map(append).collect::<Vec<_>>() {
                    s.wait(append).unwrap();
                }
            };
            append_all(&client, &[1, 2]);

            s.pause(s.leader(P0));
            let paused_at = s.now();
            if use_new_client {
                client = s.client_with(options.clone());
                assert_eq!(open(&client), session);
            }
            append_all(&client, &[3, 4, 5]);
            assert!(
                s.now() - paused_at < options.connection_timeout,
                "the client does not wait for the connection to time out"
            );
            let read = s
                .wait(client.read(P0, Offset::ZERO, ConsistencyLevel::Linearizable, Target::Leader))
                .unwrap();
            assert_eq!(read.records.iter().map(client::text).collect::<Vec<_>>(), ["1", "2", "3", "4", "5"]);
        });
    }
}
