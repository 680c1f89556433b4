//! A dump leaves out the tables, triggers and routines that its login cannot see, and still succeeds. So this reads the grants.

use mysql_async::prelude::Queryable as _;

use super::Server;
use crate::point::error::{Context as _, Result, failed};

pub(super) async fn check(server: &mut Server) -> Result<()> {
    // They include those of the active roles.
    let grants: Vec<String> = server.session.query("SHOW GRANTS").await.context("cannot read the login's grants")?;
    let has = |privilege, schema, table| grants.iter().any(|grant| gives(grant, privilege, schema, table));
    let skips = |option| server.database.options.iter().any(|it| it == option);
    let schema = &server.schema;
    // With one of these, the program sees each routine, and fails if it may not read its text.
    let sees_routines =
        ["EXECUTE", "ALTER ROUTINE", "CREATE ROUTINE", "SHOW_ROUTINE"].iter().any(|it| has(it, schema, "*"))
            || if server.is_mariadb { has("SELECT", "mysql", "proc") } else { has("SELECT", "*", "*") };
    let needed = [
        ("tables", has("SELECT", schema, "*")),
        ("triggers", has("TRIGGER", schema, "*") || skips("--skip-triggers")),
        ("routines", sees_routines || skips("--skip-routines")),
    ];
    let hidden: Vec<&str> = needed.into_iter().filter(|(_, is_seen)| !is_seen).map(|(what, _)| what).collect();
    if hidden.is_empty() {
        return Ok(());
    }
    let for_routines = if server.is_mariadb { "SELECT ON mysql.proc" } else { "SHOW_ROUTINE ON *.*" };
    Err(failed(format!(
        "the login may not see all {}: grant it SELECT, SHOW VIEW, TRIGGER, EXECUTE ON `{schema}`.*, and {for_routines}",
        hidden.join(", ")
    )))
}

/// Whether a line of SHOW GRANTS gives the privilege on this table, or with `*` on all tables.
fn gives(grant: &str, privilege: &str, schema: &str, table: &str) -> bool {
    let Some((privileges, rest)) = grant.strip_prefix("GRANT ").and_then(|it| it.split_once(" ON ")) else {
        return false;
    };
    let scope = rest.split(" TO ").next().unwrap_or_default().replace(['`', '"', '\\'], "");
    let (pattern, tables) = scope.rsplit_once('.').unwrap_or_default();
    let has_schema = match pattern.split_once('%') {
        Some((start, end)) => schema.starts_with(start) && schema.ends_with(end.rsplit('%').next().unwrap_or_default()),
        None => pattern == "*" || pattern.eq_ignore_ascii_case(schema),
    };
    let is_listed = privileges.split(',').any(|it| [privilege, "ALL PRIVILEGES"].contains(&it.trim()));
    is_listed && has_schema && ["*", table].contains(&tables)
}

#[cfg(test)]
mod tests {
    #[test]
    fn only_a_grant_on_the_whole_database_counts() {
        for (grant, expected) in [
            ("GRANT ALL PRIVILEGES ON *.* TO `root`@`localhost` WITH GRANT OPTION", true),
            (r"GRANT INSERT, SELECT ON `my\_shop`.* TO `app`@`10.%`", true),
            (r#"GRANT SELECT ON "my\_%".* TO "reader""#, true),
            ("GRANT SELECT ON `my_shop`.`note` TO `app`@`%`", false),
            ("GRANT SELECT ON `other%`.* TO `app`@`%`", false),
            ("GRANT USAGE ON *.* TO `app`@`%`", false),
            ("GRANT `reader` TO `app`@`%`", false),
        ] {
            assert_eq!(super::gives(grant, "SELECT", "my_shop", "*"), expected, "{grant}");
        }
    }
}
