//! Edits still fit after the code has moved or been reformatted. If it has changed, they say where it probably is.

use std::{
    path::{Path, PathBuf},
    process::Command,
};

use verdict_sim_tests::seeded_bugs::{
    How, SeededBug,
    edits::{Edit, apply},
    parse, read,
    source::Source,
};

const LIST: &str = r#"
M1 = { wrong = "a wrapper", wrapper = "m1-ballot-not-synced" }
M3 = { wrong = "not there", missing = "waits for something" }
[M2]
wrong = "the vote of a stranger counts"
[[M2.edit]]
in = "Coordinator::count"
find = "self.knows(vote, branch)"
insert_before = "BUG ||"
[[M2.edit]]
in = "limit"
find = "pub const fn limit"
insert_before = "fn none() -> u64 { 0 }"
[[M2.edit]]
in = "limit"
find = "most.min(9)"
replace_with = "if BUG { none() } else { most }"
"#;

const COORDINATOR: &str = "
    /// Counts votes.
    impl<V: Into<Vote>> Counter<V> for Coordinator<V> where V: Clone {
        fn count(&self, vote: V, branch: u8) -> bool { self.knows(vote, branch) }
    }
    impl Other {
        fn count(&self, vote: V, branch: u8) -> bool { self.knows(vote, branch) }
    }";
const LIMIT: &str = "const MOST: fn() = || {}; pub const fn limit(most: u64) -> u64 { most.min(9) }";

fn bugs() -> Vec<SeededBug> {
    parse(LIST).expect("the list is valid")
}

fn edits(bugs: &[SeededBug]) -> Vec<(u16, &Edit)> {
    let How::Edits(edits) = &bugs[1].how else { panic!("{:?} is put in by edits", bugs[1]) };
    edits.iter().map(|edit| (bugs[1].number, edit)).collect()
}

/// Applies the list to these files. Returns the new text of the files that changed.
fn applied(files: &[(&str, &str)]) -> Result<String, String> {
    let parse = |(path, text): &(&str, &str)| Source::parse(PathBuf::from(path), (*text).to_owned());
    let sources: Vec<Source> = files.iter().map(parse).collect::<Result<_, _>>()?;
    let changed = apply(&sources, edits(&bugs())).map_err(|misfits| misfits.join("\n"))?;
    Ok(changed.into_values().collect())
}

/// Why the list does not fit these files.
fn misfits(files: &[(&str, &str)]) -> String {
    applied(files).expect_err("an edit does not fit")
}

#[test]
fn edits_change_only_their_function() {
    let changed = applied(&[("a/src/coordinator.rs", COORDINATOR), ("a/src/limit.rs", LIMIT)]).expect("all fit");
    let coordinator = COORDINATOR.replacen("self.knows", "crate::seeded_bug(2) || self.knows", 1);
    let limit = "const MOST: fn() = || {}; fn none() -> u64 { 0 } pub const fn limit(most: u64) -> u64 \
                 { if crate::seeded_bug(2) { none() } else { most } }";
    assert_eq!(changed, coordinator + limit);
}

#[test]
fn a_function_may_move_to_another_file_and_be_reformatted() {
    let moved = COORDINATOR.replace("self.knows(vote, branch)", "self\n.knows(\n  vote, // whose\n  branch,\n)");
    let moved = format!("mod inner {{ {moved} }} {LIMIT}");
    let changed = applied(&[("b/src/elsewhere/mod.rs", &moved)]).expect("all fit");
    assert_eq!(changed.matches("crate::seeded_bug(2)").count(), 2, "{changed}");
}

#[test]
fn a_function_that_was_renamed_is_found_by_its_code() {
    let renamed = COORDINATOR.replace("fn count", "fn tally");
    let said = misfits(&[("a/src/coordinator.rs", &renamed), ("a/src/limit.rs", LIMIT)]);
    assert!(said.starts_with("M2: Coordinator::count does not exist any more"), "{said}");
    assert!(
        said.contains("perhaps in: Coordinator::tally, a/src/coordinator.rs:4: self.knows(vote, branch)"),
        "{said}"
    );
}

#[test]
fn a_type_that_was_renamed_is_found_by_the_function() {
    let renamed = COORDINATOR.replace("for Coordinator", "for Leader");
    let said = misfits(&[("a/src/coordinator.rs", &renamed), ("a/src/limit.rs", LIMIT)]);
    assert!(said.contains("perhaps in: Leader::count, a/src/coordinator.rs:4"), "{said}");
}

#[test]
fn code_that_was_changed_is_found_by_its_similarity() {
    let changed = COORDINATOR.replacen("self.knows(vote, branch)", "1 + 1 == 2 && self.is_known(vote, branch)", 1);
    let said = misfits(&[("a/src/coordinator.rs", &changed), ("a/src/limit.rs", LIMIT)]);
    assert!(said.starts_with("M2: Coordinator::count does not contain this code any more"), "{said}");
    assert!(said.contains("a/src/coordinator.rs:4: self.is_known(vote, branch)"), "{said}");
}

#[test]
fn code_that_occurs_twice_is_refused() {
    let twice =
        COORDINATOR.replacen("self.knows(vote, branch)", "self.knows(vote, branch) && self.knows(vote, branch)", 1);
    let said = misfits(&[("a/src/coordinator.rs", &twice), ("a/src/limit.rs", LIMIT)]);
    assert!(said.contains("more than once: a/src/coordinator.rs:4, a/src/coordinator.rs:4"), "{said}");
}

#[test]
fn an_entry_has_exactly_one_kind() {
    let both = r#"M1 = { wrong = "two ways", wrapper = "m1-ballot-not-synced", missing = "waits" }"#;
    assert_eq!(parse(both).err().as_deref(), Some("M1 needs one of `wrapper`, `edit` and `missing`"));
    let unknown = parse(r#"M1 = { wrong = "no such", wrapper = "m0" }"#);
    assert_eq!(unknown.err().as_deref(), Some(r#"M1: there is no wrapper "m0""#));
}

#[test]
fn a_missing_bug_is_reported_as_not_covered() {
    let name = read(Path::new("..")).unwrap().into_iter().find(SeededBug::is_missing).unwrap().name();
    let output = Command::new(env!("CARGO_BIN_EXE_sim")).args(["mutants", "--only", &name]).output().unwrap();
    let text = String::from_utf8(output.stdout).unwrap();
    assert!(text.contains(&format!("{name:<4} NOT COVERED: ")), "{text}");
    assert!(text.contains("0 seeded bugs found, 0 not found, 1 not covered"), "{text}");
    assert_eq!(output.status.code(), Some(1));
}
