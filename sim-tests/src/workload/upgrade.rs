//! An admin raises the cluster version while transactions run and faults strike.

use std::{sync::Arc, time::Duration};

use rand::RngExt as _;
use tokio::time::sleep;
use verdict_protocol::OperatorNote;

use crate::{history::EventKind, plan::Host, randomness::stream, shared::Shared};

/// Tries until the cluster is upgraded. Any node may be down, and has to catch up across the upgrade.
pub(crate) async fn run_upgrade(shared: Arc<Shared>) {
    let random = &mut stream(shared.plan.seed, "upgrade");
    let admin = shared.verdict(Host::Admin);
    loop {
        sleep(Duration::from_millis(random.random_range(100..3_000))).await;
        if shared.registry.is_closing() {
            return;
        }
        let note = OperatorNote { who: "admin".to_owned(), why: "all nodes have the new program".to_owned() };
        if admin.upgrade_cluster(&shared.nodes(), note).await.is_ok() {
            return shared.history.record(Host::Admin, EventKind::Upgraded);
        }
    }
}
