//! The answers to a client while a node hangs: a stopped process accepts connections and answers nothing.

use super::*;
use tidelog_net::client::writes::{AppendOptions, Sequence, SessionKey, SessionRef};
use tidelog_net::client::{Level, Outcome};
use tidelog_net::reads::Target;

/// Regression: the handshake with the first address had three seconds, so a shorter time-out never reached the second.
#[test]
fn a_stopped_first_address_leaves_time_for_the_others() {
    scenario(|s| {
        let leader = s.leader(P0);
        let (stopped, other) = (s.others(leader)[0], s.others(leader)[1]);
        s.pause(stopped);
        for order in [[stopped, leader, other], [stopped, other, leader]] {
            for timeout in [ms(500), secs(1), secs(2)] {
                let answer = s.wait(s.client_with(s.options(&order).timeout(timeout)).append(P0));
                assert!(answer.is_ok(), "{order:?} within {timeout:?}: {answer:?}");
            }
        }
    });
}

/// Regression: a client held on to a stopped leader until the connection timed out. Each attempt takes half a second at
/// most, and an election less than two seconds.
#[test]
fn a_stopped_leader_costs_a_few_attempts() {
    for knows_the_leader in [false, true] {
        scenario(|s| {
            let (client, leader) = (s.client_with(s.options(&s.nodes()).timeout(ms(500))), s.leader(P0));
            if knows_the_leader {
                s.wait(client.append(P0)).unwrap();
            }
            s.pause(leader);
            let errors: Vec<_> = (0..40).filter_map(|_| s.wait(client.append(P0)).err()).collect();
            assert!(errors.len() <= 4, "{errors:#?}");
            for error in errors.iter().map(ToString::to_string) {
                let names_both = error.contains(&s.address(leader).to_string()) && error.contains("500 ms");
                assert!(names_both && !error.contains("None"), "it names the node and the time: {error}");
            }
        });
    }
}

/// Regression: with the maximum of plain records in flight, the client never looked for the next leader. Those records
/// get an unknown outcome, all later ones succeed, and none is in the log twice.
#[test]
fn plain_records_under_way_to_a_stopped_leader_hold_nothing_up() {
    scenario(|s| {
        let options = s.options(&s.nodes()).timeout(secs(60)).in_flight_max(64);
        let (client, leader) = (s.client_with(options.clone()), s.leader(P0));
        let outcomes = || {
            let appends: Vec<_> = (0..64).map(|_| client.append(P0)).collect();
            Vec::from_iter(
                appends.into_iter().map(|append| s.wait(append).err().map(|error| error.outcome())),
            )
        };
        assert_eq!(outcomes(), [None; 64]);
        s.pause(leader);
        let paused = s.now();
        assert_eq!(outcomes(), [Some(Outcome::Unknown); 64]);
        assert_eq!(outcomes(), [None; 64]);
        assert!(
            s.now() - paused < options.link_timeout,
            "the client does not wait for the connection to time out"
        );
        s.resume(leader);
        assert_eq!(outcomes(), [None; 64]);
        s.converge();
    });
}

/// Regression: records of a session waited for the stopped leader, although they may safely be resent.
#[test]
fn a_session_goes_on_at_the_next_leader() {
    for is_a_new_program in [false, true] {
        scenario(|s| {
            let options = s.options(&s.nodes()).timeout(secs(30));
            let open = |client: &Client| s.wait(client.partition(P0).open_session(SessionKey(7))).unwrap();
            let mut client = s.client_with(options.clone());
            let session = open(&client);
            let append_all = |client: &Client, sequences: &[u64]| {
                let append = |&sequence: &u64| {
                    let at = SessionRef { session, sequence: Sequence(sequence) };
                    client.append_with(P0, AppendOptions::new().session(at), &sequence.to_string())
                };
                for append in sequences.iter().map(append).collect::<Vec<_>>() {
                    s.wait(append).unwrap();
                }
            };
            append_all(&client, &[1, 2]);

            s.pause(s.leader(P0));
            let paused = s.now();
            if is_a_new_program {
                client = s.client_with(options.clone());
                assert_eq!(open(&client), session);
            }
            append_all(&client, &[3, 4, 5]);
            assert!(
                s.now() - paused < options.link_timeout,
                "the client does not wait for the connection to time out"
            );
            let read = s.wait(client.read(P0, Offset::ZERO, Level::Linearizable, Target::Leader)).unwrap();
            assert_eq!(read.records.iter().map(client::text).collect::<Vec<_>>(), ["1", "2", "3", "4", "5"]);
        });
    }
}
