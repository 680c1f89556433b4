//! Runs the simulation in a plain `cargo test`. Its crates need `--cfg madsim`, so this calls Cargo again.
#![cfg(not(madsim))]
#![allow(clippy::unwrap_used, reason = "a test may panic")]

use std::{
    env,
    io::{self, Write as _},
    path::Path,
    process::{Command, Stdio},
};

/// Short ones. `sim mutants` checks that they find the seeded bugs with `in_cargo_test`.
const SEEDS: u64 = 100;

/// The seeds must reach these situations.
const SITUATIONS: [&str; 8] = [
    "transactions committed",
    "! a leader died while branches were in doubt",
    "! a node stayed dead",
    "! a node stayed paused",
    "! a node stayed slow",
    "! a node stayed cut off",
    "! a node stayed cut off in one direction",
    "! a leader died while another node stayed away",
];

#[test]
fn seeds_with_crashes_and_partitions_keep_all_invariants() {
    let mut cargo = Command::new(env!("CARGO"));
    // With `--target`, the flag does not apply to macros and build scripts, so those of the other tests are used again.
    cargo.args(["run", "--locked", "--package=verdict-sim-tests", "--bin=sim", "--target=host-tuple", "--target-dir"]);
    cargo.arg(Path::new(env!("CARGO_TARGET_TMPDIR")).parent().unwrap());
    cargo.args(["--", "run", "--first=1", &format!("--seeds={SEEDS}")]);
    let flags = env::var("RUSTFLAGS").unwrap_or_default() + " --cfg madsim";
    cargo.env("RUSTFLAGS", flags).env_remove("CARGO_ENCODED_RUSTFLAGS");
    // A runner other than Cargo does not set it, and rustup then obeys the `rust-toolchain.toml` of each dependency.
    cargo.envs(option_env!("RUSTUP_TOOLCHAIN").map(|toolchain| ("RUSTUP_TOOLCHAIN", toolchain)));
    let output = cargo.stderr(Stdio::inherit()).output().unwrap();
    let report = String::from_utf8_lossy(&output.stdout);
    assert!(output.status.success(), "{report}");

    let show = |text: &str| {
        let line = report
            .split_inclusive('\n')
            .find(|line| line.contains(text))
            .unwrap_or_else(|| panic!("no {text:?} in {report}"));
        // The harness would hide what `println!` writes.
        io::stdout().write_all(line.as_bytes()).unwrap();
        line
    };
    show(&format!("{SEEDS} short seeds, 0 failed"));
    for situation in SITUATIONS {
        assert_ne!(show(&format!("  {situation}\n")).split_whitespace().next(), Some("0"));
    }
    show("longest time in doubt while a majority was connected");
    show("longest time in doubt with a node that never returned");
}
