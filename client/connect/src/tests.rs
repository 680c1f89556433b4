//! Tests of the parsers. Those with servers are in the participant crate.
#![allow(clippy::unwrap_used, reason = "a test")]

use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use proptest::{prelude::*, test_runner::RngSeed};

use crate::{Secret, mysql, parameters::Parameters, postgres};

/// The unprotected host, or the error.
fn parse(text: &str) -> Result<Option<String>, String> {
    let parsed = match text.starts_with('m') {
        true => mysql::Connector::new(text).map(|it| it.unprotected_host()),
        false => postgres::Connector::new(text).map(|it| it.unprotected_host()),
    };
    parsed.map_err(|error| error.to_string())
}

#[test]
fn a_remote_host_is_unprotected_if_tls_is_optional() {
    for (text, host) in [
        ("postgresql://u@[::1]:1,db.invalid/d?sslmode=prefer", Some("db.invalid")),
        ("postgresql://u@[::1]:1,db.invalid/d?target_session_attrs=primary", None),
        ("host=db.invalid sslmode=disable", None),
        ("host=localhost hostaddr=192.0.2.1 sslmode=allow", Some("192.0.2.1")),
        ("host=db.invalid sslmode=require client_encoding=utf8 gssencmode=disable keepalives_count=3", None),
        ("postgres:///d?host=/run/db&user=a@b&keepalives_retries=2", None),
        ("mariadb://u@localhost,db.invalid/d?ssl-mode=PREFERRED", Some("db.invalid")),
        ("mariadb://u@localhost,db.invalid/d?charset=utf8mb4", None),
        ("mysql://u@db.invalid/d?ssl-mode=required&reset_connection=false", None),
        ("mysql://u@db.invalid/d?require_ssl=true&verify_ca=false", None),
        ("mysql://u@db.invalid/d?require_ssl=true&verify_ca=false&verify_identity=false", None),
        ("mysql://u@db.invalid/d?socket=/run/db", None),
    ] {
        assert_eq!(parse(text), Ok(host.map(str::to_owned)), "{text}");
    }
}

#[test]
fn the_drivers_own_options_get_verified_tls_for_another_machine() {
    for (host, is_verified) in [("db.invalid", true), ("localhost", false)] {
        let url = format!("mysql://u:p@{host}/d");
        let options = mysql_async::Opts::from_url(&url).unwrap();
        for connector in [mysql::Connector::new(url).unwrap(), options.into()] {
            assert_eq!(connector.verifies(), is_verified, "{host}");
        }
        let config: tokio_postgres::Config = format!("host={host}").parse().unwrap();
        assert_eq!(postgres::Connector::from(config).verifies(), is_verified, "{host}");
    }
}

#[test]
fn a_default_password_replaces_none() {
    for (url, expected) in [
        ("postgres://u@a/d", "postgres://u@a/d?password=p%26"),
        ("mysql://u@a/d?ssl=true", "mysql://u@a/d?ssl=true&password=p%26"),
        ("postgres://u:own@a/d", "postgres://u:own@a/d"),
        ("postgres://u@a/d?passfile=f", "postgres://u@a/d?passfile=f"),
    ] {
        assert_eq!(crate::with_default_password(url, "p&"), expected);
    }
}

/// The SDKs compare the same strings with libpq and with Node's drivers.
#[test]
fn a_string_names_the_same_server_in_every_language() {
    let vectors: serde_json::Value = serde_json::from_str(include_str!("../../../sdk/vectors.json")).unwrap();
    for case in vectors["connection_strings"].as_array().unwrap() {
        let text = case["text"].as_str().unwrap();
        let found = match text.starts_with('m') {
            true => mysql::Connector::new(text).map(|it| it.destination()),
            false => postgres::Connector::new(text).map(|it| it.destination()),
        };
        let expected = serde_json::from_value(serde_json::json!([case["servers"], case["database"]])).ok();
        assert_eq!(found.ok(), expected, "{text}");
    }
}

#[test]
fn what_is_not_supported_is_refused_by_name() {
    for (text, name) in [
        ("host=a sslcrl=x", "sslcrl"),
        ("host=a gssencmode=require", "gssencmode"),
        ("host=a client_encoding=LATIN1", "client_encoding"),
        ("host=a sslmode=verify-ca", "sslrootcert"),
        ("host=a sslmode=require sslrootcert=system", "sslmode"),
        ("host=a sslrootcert=/missing.pem", "/missing.pem"),
        ("host=a,b,c port=1,2", "port"),
        ("host=a require_auth=md5", "require_auth"),
        ("host=a require_auth=scram", "require_auth"),
        ("host=a require_auth=!password,md5", "require_auth"),
        ("host=a require_auth=scram-sha-256 sslmode=disable", "require_auth"),
        ("host=a require_auth=scram-sha-256 channel_binding=disable", "require_auth"),
        ("mysql://a/d?charset=latin1", "charset"),
        ("mysql://a/d?ssl-crl=x", "ssl-crl"),
        ("mysql://a/d?ssl-mode=VERIFY_CA", "ssl-ca"),
        ("mysql://localhost/d?verify_identity=true", "verify_identity"),
        ("mysql://localhost/d?verify_ca=true", "verify_ca"),
        ("mysql://a/d?verify_ca=false", "verify_ca"),
        ("mysql://a/d?require_ssl=false&verify_ca=true", "verify_ca"),
        ("mysql://a/d?ssl-mode=REQUIRED&verify_identity=true", "verify_identity"),
        ("mysql://a/d?require_ssl=true&verify_ca=false&verify_identity=true", "verify_identity"),
        ("mysql://a/d?ssl-mode=DISABLED&require_ssl=true", "ssl-mode"),
    ] {
        assert!(parse(text).unwrap_err().contains(name), "{text}");
    }
}

#[test]
fn a_name_that_may_be_part_of_a_password_is_not_shown() {
    for text in ["host=a password=my quince=b", "postgres://u:p@b/c?quince=1@a/d", "mysql://u:p@b/c?quince=1@a/d"] {
        let error = parse(text).unwrap_err();
        assert!(!error.contains("quince") && error.contains("quotes or escapes"), "{error}");
    }
    assert!(parse("host=a password=my sslcrl=b").unwrap_err().contains("sslcrl"));
    assert!(parse("host=a password='my' dbnme=b").unwrap_err().contains("dbnme"));
}

#[test]
fn a_byte_order_mark_in_a_file_changes_nothing() {
    let file = tempfile::NamedTempFile::new().unwrap();
    let secret = |text: &str| {
        std::fs::write(&file, format!("\u{feff}{text}\r\n")).unwrap();
        Secret::File(file.path().into())
    };
    assert_eq!(postgres::Connector::new(secret("host=a")).unwrap().hosts(), ["a"]);
    assert_eq!(postgres::Connector::new(secret("postgres://a/d")).unwrap().hosts(), ["a"]);
    assert_eq!(mysql::Connector::new(secret("mysql://a/d")).unwrap().hosts(), ["a"]);
}

proptest! {
    #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn both_forms_keep_any_value(user in ".+", password in ".+", options in ".+") {
        let [u, p, o] = [&user, &password, &options].map(|it| utf8_percent_encode(it, NON_ALPHANUMERIC));
        let url = Parameters::from_url(&format!("{u}:{p}@[::1]:7,b?options={o}")).unwrap().0;
        let [u, p, o] = [&user, &password, &options].map(|it| it.replace('\\', r"\\").replace('\'', r"\'"));
        let pairs = format!("user='{u}' password = '{p}'\nhost=::1,b port=7, options='{o}'");
        prop_assert_eq!([&url["user"], &url["password"], &url["options"]], [&user, &password, &options]);
        prop_assert_eq!(url, Parameters::from_pairs(&pairs).unwrap().0);
    }

    #[test]
    fn an_unescaped_password_is_never_shown(password in r"(Xq7[@/?:,#% '\\&\[é]{0,2}){1,5}") {
        let shown = format!(
            "{:?} {:?} {:?}",
            postgres::Connector::new(format!("host=a password={password} user=u")),
            postgres::Connector::new(format!("postgres://u:{password}@a/d?sslmode=require")),
            mysql::Connector::new(format!("mysql://u:{password}@a/d")),
        );
        prop_assert!(!shown.contains("Xq7"), "{}", shown);
    }

    #[test]
    fn no_text_causes_a_panic(text in r"(mysql://|postgres://|host=)(port=|hostaddr=|[a1é@/?:,=% '\\&\[\]]){0,16}") {
        drop(parse(&text));
    }
}
