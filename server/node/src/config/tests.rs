//! Reading a configuration from a file and from variables.

#![allow(clippy::unwrap_used, reason = "a test")]

use super::*;

const EXAMPLE: &str = include_str!("../../../../examples/node.toml");

fn read(text: &str, environment: &[(&str, &str)]) -> Config {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("node.toml");
    std::fs::write(&path, text).unwrap();
    let environment = environment.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned()));
    let config = Config::read(&path, environment).unwrap();
    assert_eq!(config.data.parent().unwrap().parent(), Some(folder.path()));
    config
}

/// `examples/node.toml` is valid and lists every key, and its commented values are the defaults.
#[test]
fn the_example_shows_every_key_and_its_default() {
    let defaults = read(EXAMPLE, &[]);
    let uncommented: String = EXAMPLE
        .lines()
        .map(|line| line.strip_prefix('#').filter(|rest| !rest.starts_with(' ')).unwrap_or(line).to_owned() + "\n")
        .collect();
    let mut explicit = read(&uncommented, &[]);
    assert_eq!(std::mem::take(&mut explicit.options.configured_limits).len(), Limit::ALL.len());
    assert_eq!(format!("{:?}", explicit.options), format!("{:?}", defaults.options));
    assert_eq!(explicit.listen, defaults.listen);
    assert_eq!(explicit.history, defaults.history);
    let Settings { timeouts, limits, log, history, retention, .. } = toml::from_str(&uncommented).unwrap();
    let settings = format!("{timeouts:?} {limits:?} {log:?} {history:?} {retention:?}");
    assert!(!settings.contains("None"), "a key is missing: {settings}");
}

#[test]
fn removed_keys_are_refused_with_their_replacement() {
    let refusal = |text: String, variables: Option<(&str, &str)>| {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&file, text).unwrap();
        Config::read(file.path(), variables.map(|(name, value)| (name.to_owned(), value.to_owned())))
            .unwrap_err()
            .to_string()
    };
    let database = "[databases.bank]\ndsn = \"host=bank\"\nsweep_ms = 20\n";
    for (error, expected) in [
        (refusal(EXAMPLE.replace("[retention]", "[retention]\nskew_ms = 0"), None), r#"write retention.skew = "0ms""#),
        (
            refusal(format!("bare_error_details = true\n{EXAMPLE}{database}"), None),
            r#"write databases.bank.sweep = "20ms""#,
        ),
        (refusal(format!("bare_error_details = false\n{EXAMPLE}"), None), "bare_error_details: is removed: delete it"),
        (
            refusal(EXAMPLE.to_owned(), Some(("VERDICT_TIMEOUTS__VOTE_MS", "1234"))),
            r#"VERDICT_TIMEOUTS__VOTE_MS: timeouts.vote_ms: is removed: write timeouts.vote = "1234ms""#,
        ),
        (refusal(EXAMPLE.to_owned(), Some(("VERDICT_LIMITS__OPEN_MS", "1"))), "unknown key"),
    ] {
        assert!(error.contains(expected), "{error}");
    }
}

#[test]
fn the_environment_overrides_the_file() {
    let config = read(
        EXAMPLE,
        &[
            // A number stays text where the key takes text.
            ("VERDICT_CLUSTER", "7"),
            ("VERDICT_NODE", "2"),
            ("VERDICT_INSECURE", "true"),
            ("VERDICT_TIMEOUTS__VOTE", "1234ms"),
            ("VERDICT_RESOURCES__HOTEL", "http://10.0.0.1:7504"),
            // Ignored: for the command line, set by Kubernetes, and without the prefix.
            ("VERDICT_LOG", "debug"),
            ("VERDICT_SERVICE_HOST", "10.0.0.1"),
            ("VERDICT_PORT_7401_TCP", "tcp://10.0.0.1:7401"),
            ("VERDIKT_NODE", "3"),
        ],
    );
    assert_eq!((config.options.cluster.as_str(), config.options.node), ("7", NodeId(2)));
    assert_eq!(config.listen, "127.0.0.1:7402");
    assert_eq!(config.options.timeouts.vote_ms, 1234);
    assert_eq!(config.options.resources.len(), 4);
}
