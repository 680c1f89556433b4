//! `VERDICT_LOG` accepts the targets of releases, although their code is in other crates.

use std::fs;

use crate::{
    cli::demo::wait_for,
    support::{NodeProcess, free_addresses},
};

#[test]
fn released_targets_select_their_log_lines() {
    let folder = tempfile::tempdir().unwrap();
    let config = folder.path().join("node.toml");
    fs::write(&config, format!("cluster = 'test'\nnode = 1\ndata = 'data'\n[nodes]\n1 = '{}'\n", free_addresses(1)[0]))
        .unwrap();
    let filter = "verdict_server::group=info,verdict::node::serve=info";
    let _node = NodeProcess::start_with(&config, |command| command.env("VERDICT_LOG", filter));
    wait_for("both targets have logged", || {
        let log = fs::read_to_string(config.with_extension("log")).unwrap();
        log.contains("verdict_engine::group") && log.contains("verdict_node::serve: listening")
    });
}
