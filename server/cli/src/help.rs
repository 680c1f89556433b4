//! The first page of the help, which groups the commands by task.

use clap::Command;

const GROUPS: [(&str, &[&str]); 7] = [
    ("Try Verdict", &["demo", "dev"]),
    ("Work with transactions and sagas", &["tx", "parked", "console"]),
    ("Connect databases and services", &["resource", "schema", "participant"]),
    ("Publish and consume events", &["outbox", "relay", "inbox"]),
    ("Set up a cluster", &["init", "bootstrap", "serve", "certs", "token", "settings", "apply"]),
    ("Operate a cluster", &["doctor", "cluster", "node", "metrics", "audit", "backup", "restore", "point", "bench"]),
    ("Use this program", &["context", "completion", "help"]),
];

/// Replaces clap's list of commands, which can have only one heading.
pub(crate) fn group_commands(program: Command) -> Command {
    let (header, literal) = (*program.get_styles().get_header(), *program.get_styles().get_literal());
    let width = program.get_subcommands().map(|command| command.get_name().len()).max().unwrap_or_default();
    let line = |name: &&str| {
        // A build without the demo lacks some commands.
        let about = program.find_subcommand(name)?.get_about()?;
        Some(format!("  {literal}{name:width$}{literal:#}  {about}\n"))
    };
    let mut template = "{about-with-newline}\n{usage-heading} {usage}\n\n".to_owned();
    for (title, names) in GROUPS {
        let lines: String = names.iter().filter_map(line).collect();
        if !lines.is_empty() {
            template += &format!("{header}{title}:{header:#}\n{lines}\n");
        }
    }
    program.help_template(format!("{template}{header}Options:{header:#}\n{{options}}{{after-help}}"))
}
