//! The logs of a test's servers, which are removed with their temporary folders.

use std::{fs, path::Path, thread};

const LAST_LINES: usize = 60;

/// Prints the end of a log if this thread's test has failed. Call it when a server is dropped.
pub fn print_after_failure(log: &Path) {
    if !thread::panicking() {
        return;
    }
    let bytes = fs::read(log).unwrap_or_default();
    let text = String::from_utf8_lossy(&bytes);
    let lines: Vec<&str> = text.lines().collect();
    eprintln!("--- {}\n{}", log.display(), lines[lines.len().saturating_sub(LAST_LINES)..].join("\n"));
}
