//! Decoders take all inputs that `cargo fuzz` has kept.

use std::{fs, ops::Range, path::Path};

#[path = "../../fuzz/checks.rs"]
mod checks;

/// The contents of the regular files in a tar archive.
fn read_files(mut archive: &[u8]) -> Vec<&[u8]> {
    const BLOCK_BYTES: usize = 512;
    const OCTAL_SIZE: Range<usize> = 124..135;
    const FILE_TYPE: usize = 156;

    let mut files = Vec::new();
    // A header begins with a name, and the archive ends with blocks of zeros.
    while archive[0] != 0 {
        let (header, rest) = archive.split_at(BLOCK_BYTES);
        let size = usize::from_str_radix(str::from_utf8(&header[OCTAL_SIZE]).unwrap(), 8).unwrap();
        if header[FILE_TYPE] == b'0' {
            files.push(&rest[..size]);
        }
        archive = &rest[size.next_multiple_of(BLOCK_BYTES)..];
    }
    files
}

fn try_all(corpus: &str, check: fn(&[u8])) {
    let archive = fs::read(Path::new(env!("CARGO_MANIFEST_DIR")).join(format!("fuzz/corpus/{corpus}.tar"))).unwrap();
    let inputs = read_files(&archive);
    assert!(inputs.len() > 10, "{}", inputs.len());
    for input in inputs {
        check(input);
    }
}

#[test]
fn certificates_have_one_owner_or_are_refused() {
    try_all("certificate", checks::certificate);
}

#[test]
fn messages_mean_the_same_after_they_have_been_passed_on() {
    try_all("message", checks::message);
}
