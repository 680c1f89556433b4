//! Keeps the passwords of `verdict dev` out of its command line, which every user of the machine can read.

use std::{env, ffi::OsString, io, os::unix::process::CommandExt as _, process::Command};

use verdict_connect::with_default_password;

use super::node_config::ResourceConfig;

/// The variable from which a node reads the connection string, too.
fn dsn_variable(resource: &ResourceConfig) -> String {
    format!("VERDICT_DATABASES__{}__DSN", resource.name.to_ascii_uppercase())
}

/// If the arguments have connection strings, replaces this process with one that has them in its environment.
pub(super) fn hide_connection_strings(resources: &[ResourceConfig]) -> io::Result<()> {
    if resources.iter().all(|resource| resource.dsn.is_none()) {
        return Ok(());
    }
    let mut command = Command::new(env::current_exe()?);
    let mut arguments: Vec<OsString> = env::args_os().collect();
    for resource in resources {
        let Some(dsn) = &resource.dsn else { continue };
        command.env(dsn_variable(resource), dsn);
        for argument in &mut arguments {
            if let Some(start) = argument.to_str().and_then(|text| text.strip_suffix(&format!("={dsn}"))) {
                *argument = format!("{start}={}", resource.value).into();
            }
        }
    }
    Err(command.arg0(&arguments[0]).args(&arguments[1..]).exec())
}

/// Gives a database its connection string, with the password that its own client program would use.
pub(super) fn read_connection_string(resource: &mut ResourceConfig) -> Result<(), String> {
    let password_variable = match resource.value.as_str() {
        "postgres" => "PGPASSWORD",
        "mariadb" | "mysql" => "MYSQL_PWD",
        _ => return Ok(()),
    };
    let variable = dsn_variable(resource);
    let missing = |_| format!("{} has no connection string: write its URL, or set {variable}", resource.name);
    let dsn = env::var(&variable).map_err(missing)?;
    resource.dsn = Some(match env::var(password_variable) {
        Ok(password) => with_default_password(&dsn, &password),
        Err(_) => dsn,
    });
    Ok(())
}
