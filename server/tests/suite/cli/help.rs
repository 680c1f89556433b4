//! The help lists each command, and messages advise only commands that exist.

use std::{collections::BTreeSet, fs, path::Path};

use crate::support::{stderr, stdout, verdict};

fn run(line: &str) -> String {
    let output = verdict(line.split_whitespace()).output().unwrap();
    assert!(output.status.success(), "verdict {line}: {}", stderr(&output));
    stdout(&output)
}

#[test]
fn each_command_is_in_one_group() {
    let (help, script) = (run("--help"), run("completion fish"));
    let groups = help.split_once("\nOptions:").unwrap().0;
    let mut listed: Vec<_> = groups.lines().filter_map(|line| line.strip_prefix("  ")?.split(' ').next()).collect();
    assert_eq!(listed[..2].join(" "), "demo dev");
    assert!(help.lines().any(|line| line.starts_with("  tx ") && line.contains("sagas")), "{help}");
    // The completion knows the commands from the parser.
    let first_words = script.lines().filter(|line| line.contains("-n \"__fish_verdict_needs_command\""));
    let all: BTreeSet<_> = first_words.filter_map(|line| line.split_once(" -a \"")?.1.split('"').next()).collect();
    listed.sort_unstable();
    assert_eq!(listed, Vec::from_iter(all), "see GROUPS in server/cli/src/help.rs");
}

#[test]
fn help_is_also_a_command() {
    for command in ["", "tx", "tx cancel", "participant"] {
        assert_eq!(run(&format!("help {command}")), run(&format!("{command} --help")));
    }
    assert_eq!(verdict(["help", "nothing"]).output().unwrap().status.code(), Some(2));
}

/// Collects what follows the program's name between backticks, in the Rust files of a folder.
fn collect_advice(path: &Path, advice: &mut BTreeSet<String>) {
    if let Ok(entries) = fs::read_dir(path) {
        entries.for_each(|entry| collect_advice(&entry.unwrap().path(), advice));
    } else if path.extension().is_some_and(|it| it == "rs") {
        let text = fs::read_to_string(path).unwrap();
        let code: String = text.split_inclusive('\n').filter(|line| !line.trim_start().starts_with("//")).collect();
        advice.extend(code.split("`verdict ").skip(1).map(|rest| rest.split('`').next().unwrap().replace('\\', "")));
    }
}

#[test]
fn each_command_and_flag_in_a_message_exists() {
    let mut advice = BTreeSet::new();
    for part in fs::read_dir(env!("CARGO_MANIFEST_DIR")).unwrap() {
        collect_advice(&part.unwrap().path().join("src"), &mut advice);
    }
    assert!(advice.len() > 40, "{advice:?}");
    let is_name = |word: &&str| !word.starts_with('-') && word.chars().all(|it| it.is_ascii_lowercase() || it == '-');
    for line in advice {
        let command: Vec<_> = line.split_whitespace().take_while(is_name).collect();
        let help = run(&format!("help {}", command.join(" ")));
        // `restore` would take a mistyped command for a file.
        let is_found = help.contains(&format!("Usage: verdict {}", command.join(" "))) || !help.contains("Commands:");
        let mut flags = line.split_whitespace().filter(|word| word.starts_with("--"));
        assert!(is_found && flags.all(|flag| help.split_whitespace().any(|word| word == flag)), "verdict {line}");
    }
}
