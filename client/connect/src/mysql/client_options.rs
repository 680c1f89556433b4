//! The options with which client programs, such as `mysqldump`, reach the server of a connection.

use std::path::PathBuf;

use mysql_async::Opts;

use super::{
    Connector,
    plan::{MODES, Mode},
};
use crate::tls::Verify;

impl Connector {
    /// `reached` are the options of one of its connections. The password and the database are left out.
    #[doc(hidden)]
    #[must_use]
    pub fn client_options(&self, reached: &Opts, is_mariadb: bool) -> Vec<String> {
        let mut options: Vec<String> = reached.user().map(|user| format!("--user={user}")).into_iter().collect();
        if let Some(socket) = reached.socket() {
            options.extend(["--protocol=socket".to_owned(), format!("--socket={socket}")]);
            return options;
        }
        options.push("--protocol=tcp".to_owned());
        options.extend([format!("--host={}", reached.ip_or_hostname()), format!("--port={}", reached.tcp_port())]);
        let mode = match (reached.ssl_opts(), self.first.tls.verify) {
            (None, _) => Mode::Disabled,
            (Some(_), Verify::Nothing) => Mode::Required,
            (Some(_), Verify::Ca) => Mode::VerifyCa,
            (Some(_), Verify::Full) => Mode::VerifyIdentity,
        };
        let flags: &[&str] = match (is_mariadb, mode) {
            (true, Mode::Disabled) => &["--skip-ssl"],
            (true, Mode::VerifyIdentity) => &["--ssl", "--ssl-verify-server-cert"],
            (true, _) => &["--ssl", "--skip-ssl-verify-server-cert"],
            (false, _) if reached.enable_cleartext_plugin() => &["--enable-cleartext-plugin"],
            // Without TLS, the first login after the server's start needs it.
            (false, _) => &["--get-server-public-key"],
        };
        options.extend(flags.iter().map(|flag| (*flag).to_owned()));
        let named = MODES.iter().find(|(_, its)| *its == mode && !is_mariadb);
        options.extend(named.map(|(name, _)| format!("--ssl-mode={name}")));
        if mode != Mode::Disabled {
            options.extend(self.file_options(mode));
        }
        options
    }

    fn file_options(&self, mode: Mode) -> impl Iterator<Item = String> {
        let tls = &self.first.tls;
        let system_roots = (mode == Mode::VerifyIdentity && tls.ca.is_none()).then(|| PathBuf::from("/etc/ssl/certs"));
        let files = [
            ("ca", tls.ca.clone()),
            ("capath", system_roots),
            ("cert", tls.certificate.clone()),
            ("key", tls.key.clone().or(tls.certificate.clone())),
        ];
        files.into_iter().filter_map(|(name, path)| Some(format!("--ssl-{name}={}", path?.display())))
    }
}
