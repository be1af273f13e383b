//! Healthy networks with a finite bandwidth and long round trips.

use super::*;

/// The links between three regions.
const WIDE_AREA: LinkShape =
    LinkShape { round_trip: ms(80), bandwidth: Some(Bandwidth::mbit(50)), loss: tidelog_sim::Rate::NEVER };

/// This also shows that the probe measures what the world was given.
#[test]
fn small_append_takes_one_round_trip_and_one_flush_despite_a_hung_follower() {
    scenario_with(default_settings, |s| {
        let (followers, elections) = (s.others(s.leader(P0)), s.elections());
        s.shape_links(WIDE_AREA);
        s.hang_disk(followers[0]);
        s.world.slow_flushes(followers[1], ms(20));
        for exactly_once in [false, true] {
            let probe =
                s.probe_with(&s.client(), ProbeOptions { exactly_once, ..ProbeOptions::small(P0, ms(100)) });
            let figures = s.measure(&probe, secs(1));
            probe.stop();
            figures.assert_all_acknowledged();
            assert!(ms(100) <= figures.p50 && figures.p90 <= ms(130), "{figures:?}");
        }
        assert_eq!(s.elections(), elections);
    });
}

/// The writer has too little in flight to fill any queue.
#[test]
fn moderate_writer_gets_its_window_in_each_round_trip() {
    scenario_with(default_settings, |s| {
        s.shape_links(WIDE_AREA);
        let probe =
            s.probe_with(&s.client(), ProbeOptions { pace: Pace::InFlight(1), ..ProbeOptions::bulk(P0, 1) });
        let start = s.now();
        let figures = s.measure(&probe, secs(1));
        figures.assert_all_acknowledged();
        // A record needs 10 ms to pass the link.
        assert!(ms(90) <= figures.p50 && figures.max <= ms(110), "{figures:?}");
        assert!((9 << 16..=12 << 16).contains(&probe.bytes_per_second(start..start + secs(1))));
    });
}
