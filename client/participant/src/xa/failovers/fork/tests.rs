use Survival::{Kept, Lost, Unclear};
use verdict_types::{BranchId, ClusterId, Xid};

use super::*;
use crate::xa::BranchName;

/// From 100 s to 200 s, timeline 2 has gone from number 500 at position 5,000 to number 600 at position 6,000.
fn fork(present: Position) -> Fork {
    fork_from(None, present)
}

fn fork_from(contents: Option<Contents>, present: Position) -> Fork {
    let at = |seconds: u64, next_number: u64| Position {
        system: 7,
        timeline: 2,
        started_ms: 90_000,
        clock_ms: seconds * 1_000,
        next_number,
        flushed: next_number * 10,
        recovery: Recovery::default(),
        contents,
    };
    let former = [at(100, 500), at(200, 600)].map(Position::to_mark);
    let succession = Succession {
        cluster: ClusterId([0; 16]),
        former,
        former_since: time(100),
        former_until: time(200),
        present: present.to_mark(),
        has_lost: false,
    };
    Fork::new(&succession).expect("they are marks")
}

fn time(seconds: u64) -> LogTime {
    LogTime::from_millis(seconds * 1_000)
}

/// It has started at 210 s, and has used the numbers up to 700 by now.
fn present(timeline: u32, end: Option<u64>, last_commit_s: Option<u64>) -> Position {
    let recovery =
        Recovery { end, last_commit_ms: last_commit_s.map(|seconds| seconds * 1_000), is_plain_start: false };
    Position {
        system: 7,
        timeline,
        started_ms: 210_000,
        clock_ms: 220_000,
        next_number: 700,
        flushed: 7_000,
        recovery,
        contents: None,
    }
}

const COMMITTED: Trace = Trace { is_prepared: false, status: XaOutcome::Committed, has_replayed_time: false };

fn voted(number: u64) -> Origin {
    Origin {
        system: 7,
        timeline: 2,
        number,
        stage: Some(Stage { position: number * 10, started_ms: 90_000 }),
        passed_at: None,
    }
}

/// Of three commits of the former server, whose numbers the present one shows as committed.
fn judge(present: Position) -> [Survival; 3] {
    [510, 550, 590].map(|number| fork(present).judge(voted(number), Timing::Before, COMMITTED).expect("it is not new"))
}

#[test]
fn the_position_in_a_vote_decides_although_its_number_is_used_again() {
    assert_eq!(judge(present(3, Some(5_500), Some(150))), [Kept, Kept, Lost]);
    assert_eq!(judge(present(3, Some(6_100), Some(201))), [Kept; 3]);
    // A standby that has replayed no commit since it started.
    assert_eq!(judge(present(3, Some(6_100), None)), [Kept; 3]);
}

#[test]
fn a_vote_without_a_position_needs_another_proof() {
    let fork = fork(present(3, Some(5_500), Some(150)));
    let judge = |number, passed_at, trace| {
        fork.judge(Origin { stage: None, passed_at, ..voted(number) }, Timing::Before, trace)
    };
    assert_eq!(judge(510, Some(5_400), COMMITTED), Some(Kept));
    assert_eq!(judge(545, Some(5_600), COMMITTED), Some(Unclear));
    assert_eq!(judge(545, None, Trace { has_replayed_time: true, ..COMMITTED }), Some(Kept));
    assert_eq!(judge(545, None, Trace { is_prepared: true, status: XaOutcome::Open, ..COMMITTED }), Some(Kept));
    assert_eq!(judge(545, None, Trace { status: XaOutcome::Aborted, ..COMMITTED }), Some(Lost));
    assert_eq!(judge(700, None, COMMITTED), Some(Lost));
}

#[test]
fn a_later_recovery_proves_no_commit() {
    let mut crashed = present(3, Some(6_500), None);
    crashed.recovery.is_plain_start = true;
    // The second has started cleanly some time ago, and the third has followed timeline 3.
    for present in [crashed, present(3, None, None), present(4, Some(6_500), Some(205))] {
        assert_eq!((judge(present), fork(present).continuity()), ([Unclear; 3], Continuity::default()), "{present:?}");
    }
    // Timeline 3 was an attempt that was given up.
    assert_eq!(judge(present(4, Some(5_500), Some(150))), [Kept, Kept, Lost]);
}

#[test]
fn a_server_that_has_not_followed_the_former_one_proves_no_commit() {
    assert_eq!(judge(present(2, Some(6_500), Some(80))), [Lost; 3]);
    assert_eq!(judge(Position { started_ms: 50_000, ..present(2, Some(6_500), None) }), [Lost; 3]);
    assert_eq!(judge(present(3, Some(6_500), Some(80))), [Unclear; 3]);
    assert_eq!(judge(present(1, Some(100), None)), [Lost; 3]);
    assert_eq!(judge(Position { system: 8, ..present(3, Some(6_500), Some(201)) }), [Unclear; 3]);
}

#[test]
fn only_a_log_that_goes_on_is_a_restart() {
    let restart = Continuity { intact_before: Some(Duration::ZERO), is_restart: true, ..Continuity::default() };
    assert_eq!(fork(present(2, None, None)).continuity(), restart);
    assert_eq!(fork(present(2, Some(6_000), None)).continuity(), restart);
    // This copy was made after the last mark.
    assert_eq!(fork(present(2, Some(6_000), None)).judge(voted(610), Timing::Between, COMMITTED), Some(Lost));
    // This one may have written up to that position by itself.
    let snapshot = present(2, Some(5_500), None);
    assert_eq!((judge(snapshot), fork(snapshot).continuity()), ([Unclear, Unclear, Lost], Continuity::default()));
    let disproved = Fork { has_lost: true, ..fork(present(2, Some(6_000), None)) };
    assert_eq!(disproved.judge(voted(590), Timing::Before, COMMITTED), Some(Unclear));
}

#[test]
fn the_last_replayed_commit_bounds_what_has_to_be_examined() {
    let intact_before = |present| fork(present).continuity().intact_before.map(|before| before.as_secs());
    assert_eq!(intact_before(present(3, Some(6_000), Some(199))), Some(0));
    assert_eq!(intact_before(present(3, Some(5_500), Some(150))), Some(52));
    assert_eq!(intact_before(present(2, Some(6_500), Some(150))), Some(102));
}

#[test]
fn commits_of_the_present_server_are_told_from_those_of_one_with_the_same_timeline() {
    let (promoted, sibling) = (fork(present(3, Some(5_500), Some(150))), fork(present(2, Some(4_000), Some(80))));
    assert_eq!(promoted.judge(Origin { timeline: 3, ..voted(590) }, Timing::Before, COMMITTED), None);
    let timings = [Timing::Before, Timing::Between, Timing::After];
    let judge = |stage| timings.map(|timing| sibling.judge(Origin { stage, ..voted(590) }, timing, COMMITTED));
    assert_eq!(judge(None), [Some(Lost), Some(Unclear), None]);
    assert_eq!(judge(voted(590).stage), [Some(Lost), Some(Lost), None]);
    assert_eq!(judge(Some(Stage { position: 5_900, started_ms: 210_000 })), [None; 3]);
}

/// The marker's table and the oldest ones have their OIDs from `first_table` on.
fn contents(first_table: u32, marker_s: u64, kind: MarkerKind) -> Contents {
    Contents {
        database: 5,
        name_hash: 1,
        named_by: 10,
        oldest_tables: Some(OidRange { first: first_table, last: first_table + 7 }),
        marker: Some(Marker { at: time(marker_s), table: first_table + 8, written_by: 650, kind, is_unlogged: false }),
        unread_table: None,
        aborted_number: None,
    }
}

fn former_contents() -> Contents {
    contents(100, 199, MarkerKind::Plain)
}

/// The commit with the number 500 + n is decided at second 100 + n, just after that second's marker, and ends at once.
fn examine(fork: &Fork, number: u64, timing: Timing) -> Option<Survival> {
    let marked_at = time(number - 400);
    let branch = CommittedBranch {
        name: BranchName {
            cluster: ClusterId([0; 16]),
            branch: BranchId { xid: Xid::new(marked_at, 0, 0), number: 1 },
        },
        evidence: "".into(),
        timing,
        decided_at: marked_at.plus(10),
        ended_at: Some(marked_at.plus(20)),
        marker_before: Some(marked_at),
        was_carried: false,
    };
    fork.examine(&branch, Some(voted(number)), COMMITTED)
}

/// Of the commits in the seconds 149, 150 and 151.
fn around_the_copy(fork: &Fork) -> [Survival; 3] {
    [549, 550, 551].map(|number| examine(fork, number, Timing::Before).expect("it is not new"))
}

/// The former server has kept running, and now has these contents.
fn loaded(found: Contents) -> Fork {
    let present = Position { started_ms: 90_000, contents: Some(found), ..present(2, None, None) };
    fork_from(Some(former_contents()), present)
}

#[test]
fn the_marker_shows_the_age_of_a_dump_and_of_a_copy_that_has_written_past_its_original() {
    let copy = Position { contents: Some(contents(100, 150, MarkerKind::Plain)), ..present(2, Some(6_500), None) };
    let elsewhere = Position { system: 8, ..copy };
    let forks = [
        (fork_from(Some(former_contents()), copy), false),
        (fork_from(Some(former_contents()), elsewhere), true),
        (loaded(contents(200, 150, MarkerKind::Plain)), true),
    ];
    for (fork, stands_alone) in forks {
        assert_eq!(around_the_copy(&fork), [Kept, Unclear, Lost], "{fork:?}");
        let copy = Some(OlderCopy { made_at: time(150), stands_alone });
        let intact_before = Some(Duration::from_secs(50));
        assert_eq!(fork.continuity(), Continuity { intact_before, copy, ..Continuity::default() });
    }
    let restarted = Position { contents: Some(former_contents()), ..copy };
    assert!(fork_from(Some(former_contents()), restarted).continuity().is_restart);
}

#[test]
fn a_marker_proves_only_what_its_kind_allows() {
    assert_eq!(around_the_copy(&loaded(contents(200, 150, MarkerKind::Exact))), [Kept, Lost, Lost]);
    assert_eq!(around_the_copy(&loaded(contents(100, 150, MarkerKind::Added))), [Kept, Unclear, Unclear]);
    let other_tables = contents(200, 150, MarkerKind::Plain);
    for marker in [None, former_contents().marker] {
        let fork = loaded(Contents { marker, ..other_tables });
        assert_eq!(around_the_copy(&fork), [Unclear; 3]);
        assert_eq!(fork.continuity(), Continuity { is_blank: true, ..Continuity::default() });
    }
}

#[test]
fn commits_that_follow_a_load_in_place_are_told_by_their_numbers() {
    let in_place = contents(200, 150, MarkerKind::Plain);
    let around_the_load = |found| [640, 660].map(|number| examine(&loaded(found), number, Timing::Between));
    assert_eq!(around_the_load(in_place), [Some(Lost), None]);
    assert_eq!(around_the_load(Contents { database: 6, named_by: 630, ..in_place }), [Some(Lost), None]);
    // The applications may have gone on in the former database while this one was loaded.
    for beside in [Contents { name_hash: 2, ..in_place }, Contents { named_by: 670, ..in_place }] {
        assert_eq!(around_the_load(Contents { database: 6, ..beside }), [Some(Lost), Some(Unclear)]);
    }
}

#[test]
fn only_other_tables_or_a_marker_from_the_past_count_as_a_restore() {
    let former = former_contents();
    let has_gone_back = |found: Contents| found.has_gone_back(&former, time(199));
    assert!(!has_gone_back(former));
    assert!(!has_gone_back(contents(100, 201, MarkerKind::Plain)), "another leader has advanced it");
    assert!(!has_gone_back(Contents { marker: None, ..former }));
    assert!(!has_gone_back(Contents { oldest_tables: Some(OidRange { first: 107, last: 300 }), ..former }));
    assert!(has_gone_back(contents(100, 198, MarkerKind::Plain)));
    assert!(has_gone_back(Contents { oldest_tables: None, ..former }));
    assert!(has_gone_back(Contents { database: 6, ..former }));
}
