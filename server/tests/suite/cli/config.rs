//! An invalid configuration stops `verdict serve` with an error that names the key.
//!
//! `0.0.0.0` and the name `127.1` stand for other machines. They do not count as loopback, but a connection to them stays on
//! this machine and needs no DNS, should a node accept them.

use std::fs;

use crate::support::{stderr, verdict};

const GOOD: &str = "\
cluster = \"test\"
node = 1
data = \"data\"
[nodes]
1 = \"127.0.0.1:1\"
";

/// Starts a node with this configuration, and checks that it exits with this error and has created no data.
fn check_refused(config: &str, environment: &[(&str, &str)], expected: &str) -> String {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("node.toml");
    fs::write(&path, config).unwrap();
    let environment = environment.iter().copied();
    let output = verdict(["serve", "--config"]).arg(&path).envs(environment).output().unwrap();
    let error = stderr(&output).replace(&folder.path().display().to_string(), "");
    assert!(error.contains(expected), "expected {expected:?}, got {error:?} for:\n{config}");
    assert_eq!(output.status.code(), Some(2), "{error}");
    assert!(!folder.path().join("data").exists(), "{error}");
    error
}

#[test]
fn an_error_in_the_file_names_the_key_and_what_to_write() {
    let with = |line: &str| format!("{line}\n{GOOD}");
    let without = |line: &str| GOOD.replace(&format!("{line}\n"), "");
    let below = |lines: &str| format!("{GOOD}{lines}\n");
    let database = |first: &str, line: &str| {
        below(&format!("[resources]\nshop = \"postgres\"\n[databases]\n{first}\n[databases.shop]\n{line}"))
    };
    let cases = [
        (without("cluster = \"test\""), "/node.toml: cluster: is missing: write the cluster's name"),
        (without("node = 1"), "/node.toml: node: is missing: write this node's number"),
        (without("data = \"data\""), "/node.toml: data: is missing: write the folder"),
        (GOOD.replace("[nodes]\n1 = \"127.0.0.1:1\"\n", ""), "/node.toml: nodes: is missing: write [nodes]"),
        (with("nods = 1"), "/node.toml: nods: unknown key, expected one of `cluster`, `node`"),
        (with("nods = 1"), "correct its name or remove it"),
        (
            below("[timeouts]\nvote_us = 1"),
            "/node.toml: timeouts.vote_us: unknown key, expected one of `vote`, `max_vote`",
        ),
        (below("[timeout]\nvote = \"1s\""), "/node.toml: timeout: unknown key"),
        (with("timeouts = 3"), "/node.toml: timeouts: is a table: write [timeouts] and its keys below"),
        (with("resources = 3"), "/node.toml: resources: is a table: write [resources] and its keys below"),
        (GOOD.replace("node = 1", "node = \"one\""), "node: invalid type: string \"one\", expected a whole number"),
        (GOOD.replace("node = 1", "node = \"1\""), "node: invalid type: string \"1\", expected a whole number"),
        (
            GOOD.replace("node = 1", "node = -1"),
            "node: invalid value: integer `-1`, expected a whole number, not below 0",
        ),
        (GOOD.replace("\"test\"", "7"), "cluster: invalid type: integer `7`, expected a string"),
        (GOOD.replace("\"test\"", "\"\""), "cluster: a name of 1 to 64 bytes"),
        (GOOD.replace("node = 1", "node = 2"), "node: node 2 has no address in [nodes]: add it"),
        (below("0 = \"127.0.0.1:2\""), "nodes: nodes are numbered from 1"),
        (below("two = \"127.0.0.1:2\""), "nodes.two: nodes are numbered: 1 = \"host:port\""),
        (below("2 = \"127.0.0.1:1\""), "nodes: two nodes have the address 127.0.0.1:1"),
        (below("2 = \"127.0.0.1\""), "nodes.2: \"127.0.0.1\" is not a valid address: write host:port"),
        (below("2 = \"0.0.0.0:7401\""), "nodes.2: 0.0.0.0 is not on this machine"),
        (below("2 = \"0.0.0.0:7401\""), "insecure = true"),
        (database("", ""), "databases.shop.dsn_file: is missing: write the name of a file with the connection string"),
        (database("", "dsn = \"secret\""), "databases.shop.dsn: may contain a password"),
        (database("", "dsn_file = \"none\""), "databases.shop.dsn_file: /none cannot be read: No such file"),
        (database("", "dsn_file = \"node.toml\""), "databases.shop.dsn_file: is no connection string of PostgreSQL"),
        (database("", "sweep = \"0s\""), "databases.shop.sweep: must be from 1 ms to one year, but it is 0s"),
        (
            database("", "dsn_file = \"node.toml\"\nconnections = 1001"),
            "databases.shop.connections: must be from 1 to 1000",
        ),
        (database("", "password = 1"), "databases.shop.password: unknown key"),
        (database("", "password = 1"), "unknown key, expected one of `dsn`, `dsn_file`"),
        (database("bank = 1", ""), "databases.bank: is a table: write [databases.bank] and its keys below"),
        (
            below("[databases.bank]\nsweep = \"9ms\""),
            "databases.bank: is not declared as a database: write bank = \"postgres\" or \"mariadb\" in [resources]",
        ),
        (below("[tls]\nca = \"none\"\ncert = \"none\"\nkey = \"none\""), "node.toml: tls: /none: "),
        (below("[tls]\nca = \"none\""), "tls: missing field `cert`"),
        (with("listen = \"0.0.0.0:7401\""), "listen: 0.0.0.0 is not on this machine"),
        (with("listen = \"nowhere\""), "listen: \"nowhere\" is not a valid address"),
        (with("insecure = 1"), "insecure: invalid type: integer `1`, expected true or false"),
        (below("[resources]\nSeats = \"http://127.0.0.1:2\""), "resources.Seats: a resource name is 1 to 64 of a-z"),
        (
            below("[resources]\nseats = \"127.0.0.1:2\""),
            "resources.seats: \"127.0.0.1:2\" is not a valid endpoint: write http://",
        ),
        (
            below("[resources]\nseats = \"streams\""),
            "stream if the participant opens a stream itself, postgres or mariadb for a database",
        ),
        (below("[resources]\nseats = \"Stream\""), "resources.seats: \"Stream\" is not a valid endpoint"),
        (below("[resources]\nseats = true"), "resources.seats: invalid type: boolean `true`, expected a string"),
        (
            below("[resources]\nseats = \"https://127.0.0.1:2\""),
            "resources.seats: https needs certificates: add the table [tls]",
        ),
        (below("[resources]\nseats = \"http://127.1:2\""), "resources.seats: 127.1 is not on this machine"),
        (below("[timeouts]\nvote = \"0s\""), "timeouts.vote: must be from 1 ms to one year, but it is 0s"),
        (below("[timeouts]\nvote = 5000"), "timeouts.vote: must be a time such as \"5s\": write a number and its unit"),
        (
            below("[timeouts]\nvote = \"5 s\""),
            "timeouts.vote: must be a time such as \"5s\": write a number and its unit",
        ),
        (
            below("[timeouts]\nvote = \"90s\""),
            "timeouts.vote: must be above 0 and at most timeouts.max_vote, which is 60000 ms",
        ),
        (below("[timeouts]\ngrace = \"1s\""), "timeouts.grace: must be above timeouts.max_vote, which is 60000 ms"),
        (
            below("[timeouts]\ntransaction = \"367d\""),
            "timeouts.transaction: must be from 1 ms to one year, but it is 367d",
        ),
        (below("[limits]\ncalls = 0"), "limits.calls: invalid value: integer `0`, expected a whole number above 0"),
        (
            below("[limits]\nopen = 1.5"),
            "limits.open: invalid type: floating point `1.5`, expected a whole number above 0",
        ),
        (below("[log]\nheartbeat = \"5s\""), "log.heartbeat: must be at most half of log.election_min, which is 150ms"),
        (below("[log]\nelection_min = \"5s\""), "log.election_max: must be above log.election_min, which is 5s"),
        (below("[retention]\noutcomes = \"0s\""), "retention.outcomes: must be from 1 ms to one year"),
        (below("[retention]\nlifetime = \"8d\""), "retention.longest_lifetime: must be at least retention.lifetime"),
        ("cluster = ".to_owned(), "/node.toml: invalid TOML"),
    ];
    for (config, expected) in cases {
        check_refused(&config, &[], expected);
    }
}

#[test]
fn an_error_in_an_environment_variable_names_the_variable() {
    for (name, value, expected) in [
        (
            "VERDICT_NODE",
            "two",
            "VERDICT_NODE: node: invalid type: string \"two\", expected a whole number, not below 0",
        ),
        ("VERDICT_NODE", "2", "VERDICT_NODE: node: node 2 has no address in [nodes]"),
        ("VERDICT_TIMEOUTS__VOTE", "5", "VERDICT_TIMEOUTS__VOTE: timeouts.vote: must be a time such as \"5s\""),
        ("VERDICT_TIMEOUTS__VOTE", "90s", "VERDICT_TIMEOUTS__VOTE: timeouts.vote: must be above 0 and at most"),
        ("VERDICT_TIMEOUT__VOTE", "5s", "VERDICT_TIMEOUT__VOTE: timeout: unknown key"),
        ("VERDICT_TIMEOUTS__VOTE_US", "5", "VERDICT_TIMEOUTS__VOTE_US: timeouts.vote_us: unknown key"),
        ("VERDICT_DATA", "", "VERDICT_DATA: data: is missing"),
        ("VERDICT_INSECURE", "yes", "VERDICT_INSECURE: insecure: invalid type: string \"yes\", expected true or false"),
        ("VERDICT_NODES__2", "0.0.0.0:1", "VERDICT_NODES__2: nodes.2: 0.0.0.0 is not on this machine"),
        ("VERDICT_RESOURCES__SEATS", "x", "VERDICT_RESOURCES__SEATS: resources.seats: \"x\" is not a valid endpoint"),
        ("VERDICT_LOG", "=[", "VERDICT_LOG: \"=[\" is not a valid filter"),
    ] {
        check_refused(GOOD, &[(name, value)], expected);
    }
}

#[test]
fn an_error_in_a_connection_string_does_not_show_the_password() {
    for (kinds, dsn, expected) in [
        (
            &["postgres"][..],
            "host=0.0.0.0 user=a dbname=b sslmode=prefer password=secret",
            "0.0.0.0 is not on this machine",
        ),
        (&["postgres"], "host=127.0.0.1 user=a dbname=b pasword=secret", "the parameter pasword"),
        (&["postgres"], "postgres://a:secret@127.0.0.1:port/b", "is no connection string of PostgreSQL"),
        (&["postgres"], "host=127.0.0.1 dbname=b password=secret", "names no user"),
        (&["postgres"], "host=127.0.0.1 user=a password=secret", "names no dbname"),
        (&["postgres"], "host=127.0.0.1 user=a dbname=b password=secret sslmode=verify-ca", "sslrootcert"),
        (&["mariadb", "mysql"], "mysql://a:secret@0.0.0.0/b?ssl-mode=PREFERRED", "0.0.0.0 is not on this machine"),
        (&["mariadb", "mysql"], "host=127.0.0.1 user=a password=secret", "is no URL of MariaDB's or MySQL's"),
        (&["mariadb", "mysql"], "mysql://a:secret@127.0.0.1:port/b", "is no URL of MariaDB's or MySQL's"),
        (&["mariadb", "mysql"], "mysql://127.0.0.1/b", "names no user"),
        (&["mariadb", "mysql"], "mysql://a:secret@127.0.0.1", "names no database"),
        (&["mariadb", "mysql"], "mysql://a:secret@127.0.0.1/b?ssl-ca=/missing", "cannot use /missing"),
    ] {
        for kind in kinds {
            let environment = [("VERDICT_RESOURCES__SHOP", *kind), ("VERDICT_DATABASES__SHOP__DSN", dsn)];
            let error = check_refused(GOOD, &environment, expected);
            assert!(error.contains("VERDICT_DATABASES__SHOP__DSN: databases.shop.dsn: "), "{error}");
            assert!(!error.contains("secret"), "{error}");
        }
    }
}

#[test]
fn a_connection_string_in_the_wrong_place_is_not_shown() {
    let dsn = "postgres://a:secret@127.0.0.1/b";
    for key in ["DATABASES__SHOP", "DATABASES", "DATABASES__SHOP__PASSWORD"] {
        let variable = format!("VERDICT_{key}");
        let error = check_refused(GOOD, &[("VERDICT_RESOURCES__SHOP", "postgres"), (&variable, dsn)], &variable);
        assert!(!error.contains("secret"), "{error}");
    }
}

#[test]
fn a_resource_name_that_is_too_long_for_its_database_is_refused() {
    // The address in the connection string is refused only after the name was accepted.
    for (length, kind, dsn, expected) in [
        (
            61,
            "mariadb",
            "mysql://a@0.0.0.0/b?ssl-mode=PREFERRED",
            "must have at most 60 bytes to fit into an XA transaction name, but it has 61",
        ),
        (60, "mariadb", "mysql://a@0.0.0.0/b?ssl-mode=PREFERRED", "0.0.0.0 is not on this machine"),
        (64, "postgres", "host=0.0.0.0 user=a dbname=b sslmode=prefer", "0.0.0.0 is not on this machine"),
        (65, "postgres", "host=0.0.0.0 user=a dbname=b sslmode=prefer", "1 to 64"),
    ] {
        let name = "r".repeat(length);
        let variable = format!("VERDICT_DATABASES__{}__DSN", name.to_ascii_uppercase());
        check_refused(&format!("{GOOD}[resources]\n{name} = \"{kind}\"\n"), &[(&variable, dsn)], expected);
    }
}

#[test]
fn a_node_does_not_start_without_a_configuration() {
    for (arguments, expected) in [
        (&["serve"][..], "--config"),
        (&["serve", "--config", "/nowhere/node.toml"], "/nowhere/node.toml: cannot be read: No such file"),
    ] {
        let output = verdict(arguments).output().unwrap();
        assert!(output.status.code() == Some(2) && stderr(&output).contains(expected), "{}", stderr(&output));
    }
}
