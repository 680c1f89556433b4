//! The password file of libpq: lines of `host:port:database:user:password`.

use std::{fs, os::unix::fs::PermissionsExt as _, path::Path};

use crate::ConnectError;

pub(super) fn read(path: &Path) -> Result<String, ConnectError> {
    let unusable = |why: String| ConnectError::parameter("passfile", format!("names {}: {why}", path.display()));
    // Kubernetes gives a pod its secrets through the group.
    if fs::metadata(path).is_ok_and(|file| file.permissions().mode() & 0o037 != 0) {
        return Err(unusable("other users have access to it: run chmod 600".to_owned()));
    }
    verdict_types::read_text(path).map_err(|error| unusable(error.to_string()))
}

/// The password of the first line that matches host, port, database and user.
pub(super) fn find(text: &str, wanted: [&str; 4]) -> Option<String> {
    text.lines().filter(|line| !line.starts_with('#')).find_map(|mut line| {
        let matches = wanted.iter().all(|wanted| {
            let is_any = line.starts_with("*:");
            take_field(&mut line) == *wanted || is_any
        });
        matches.then(|| take_field(&mut line))
    })
}

fn take_field(line: &mut &str) -> String {
    let mut chars = line.chars();
    let mut field = String::new();
    while let Some(char) = chars.next().filter(|char| *char != ':') {
        field.push(if char == '\\' { chars.next().unwrap_or(char) } else { char });
    }
    *line = chars.as_str();
    field
}
