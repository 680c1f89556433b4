//! Settings and documents beyond a limit get an error that names it.

use std::{fs, ops::Range};

use crate::support::{Cluster, http, stderr, stdout, verdict};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn whatever_settings_the_cluster_takes_can_be_applied_again() {
    let cluster = Cluster::start_single("").await;
    let file = cluster.config(1).with_file_name("settings.toml");
    let apply = |text: &str| {
        fs::write(&file, text).unwrap();
        cluster.run(1, &["apply", "--yes", "-f", file.to_str().unwrap()])
    };
    let token = |name: String| format!("[tokens.{name}]\nrole = 'client'\nsha256 = '{:064}'\n", 0);
    let tokens = |numbers: Range<u32>| numbers.map(|number| token(format!("{number:0128}"))).collect::<String>();
    let resources = |count: u32| {
        let resource = |number| format!("r{number} = 'http+json://127.0.0.1:1/{}'\n", "p".repeat(4_000));
        "[resources]\n".to_owned() + &(0..count).map(resource).collect::<String>()
    };
    for text in [tokens(0..400), resources(55)] {
        let output = apply(&text);
        assert!(output.status.success(), "{}", stderr(&output));
    }
    let shown = stdout(&cluster.run(1, &["settings", "show"]));
    let again = apply(&shown);
    assert!(shown.len() > 300_000 && stdout(&again).contains("nothing changes"), "{}", stderr(&again));

    for (text, problem) in [
        (resources(120), "all settings together"),
        (token("t".repeat(129)), "a name has 129 bytes, and can have 128"),
        (format!("[resources]\nlong = 'http+json://127.0.0.1:1/{}'", "p".repeat(4_096)), "can have 4096"),
    ] {
        let error = stderr(&apply(&text));
        assert!(error.contains(problem), "{problem}: {error}");
    }
}

#[test]
fn nested_tables_with_dotted_keys_are_refused_by_their_whole_depth() {
    let folder = tempfile::tempdir().unwrap();
    let file = folder.path().join("deep.toml");
    let key = ["a"; 79].join(".");
    fs::write(&file, format!("{}{key} = 1{}", format!("{key} = {{ ").repeat(79), " }".repeat(79))).unwrap();
    for arguments in [["apply", "--file"], ["serve", "--config"]] {
        let output = verdict(arguments).arg(&file).output().unwrap();
        assert!(stderr(&output).contains("deeper than 80 levels"), "{output:?}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_body_that_is_too_deep_or_compressed_is_told_so() {
    let cluster = Cluster::start_single("").await;
    let post = |headers: &[(&str, &str)], body: &str| http(&cluster.http[&1], "POST /v1/transactions", headers, body);
    for (depth, is_too_deep) in [(127, false), (128, true)] {
        let reply = post(&[], &format!("{{\"branches\": {}{}}}", "[".repeat(depth - 1), "]".repeat(depth - 1)));
        assert_eq!(reply.body.contains("deeper than 127 levels"), is_too_deep, "{reply:?}");
    }
    let reply = post(&[("Content-Encoding", "gzip")], "\u{1f}");
    assert!(reply.status == 415 && reply.body.contains("without compression"), "{reply:?}");
}
