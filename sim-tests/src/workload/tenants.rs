//! The tenants of the main run, and the admin's changes of the settings.

use std::{
    sync::{Arc, atomic::Ordering::Relaxed},
    time::Duration,
};

use tokio::time::sleep;
use verdict_client::{ClusterSettings, Verdict};
use verdict_protocol::{OperatorNote, Role, Token};

use crate::{plan::Host, shared::Shared};

pub(super) const SHOP: &str = "shop";
pub(crate) const TRAVEL: &str = "travel";
const PAUSE: Duration = Duration::from_millis(100);

fn token(tenant: &str) -> (Token, String) {
    Token::issue(Role::Client, tenant, [tenant.as_bytes()[0]; 32])
}

pub(crate) async fn create(shared: Arc<Shared>) {
    let tables = [SHOP, TRAVEL].map(|name| {
        let sha256 = hex::encode(token(name).0.sha256);
        format!("[tenants.{name}]\nclients = ['{name}']\n[tokens.{name}]\nrole = 'client'\nsha256 = '{sha256}'\n")
    });
    shared.has_tenants.store(change_settings(&shared, &tables.concat()).await, Relaxed);
}

/// Waits until the tenant exists.
pub(crate) async fn connect(shared: &Shared, host: Host, tenant: &str) -> Verdict {
    while !shared.has_tenants.load(Relaxed) {
        sleep(PAUSE).await;
    }
    shared.verdict_with(host, token(tenant).1)
}

/// A table in a change replaces the present one.
fn merge(current: &str, added: &str) -> String {
    let parse = |text: &str| text.parse::<toml::Table>().expect("the settings are valid");
    let (current, mut added) = (parse(current), parse(added));
    for (name, table) in &mut added {
        let present = current.get(name).and_then(toml::Value::as_table).cloned().unwrap_or_default();
        table.as_table_mut().expect("only tables are added to").extend(present);
    }
    added.to_string()
}

/// Adds to the tables. Tries until it succeeds, or no new transactions may begin.
pub(crate) async fn change_settings(shared: &Shared, toml: &str) -> bool {
    let (admin, note) = (shared.verdict(Host::Admin), OperatorNote { who: "ada".to_owned(), why: "a test".to_owned() });
    while !shared.registry.is_closing() {
        if let Ok(ClusterSettings { version, toml: current }) = admin.settings().await {
            match admin
                .change_settings(ClusterSettings { version, toml: merge(&current, toml) }, note.clone(), false)
                .await
            {
                Ok(_) => return true,
                Err(error) => shared.history.note(Host::Admin, format_args!("cannot change the settings: {error}")),
            }
        }
        sleep(PAUSE).await;
    }
    false
}
