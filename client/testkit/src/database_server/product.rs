//! Which server to start. [`Dbms`] names only its protocol and SQL, which MySQL shares with MariaDB.

use std::{fmt, str::FromStr};

use super::Dbms;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Product {
    Postgres,
    Mariadb,
    /// Oracle's.
    Mysql,
}

impl Product {
    /// Their names in the configuration of a node.
    pub const NAMES: &[&str] = &["postgres", "mariadb", "mysql"];

    #[must_use]
    pub fn name(self) -> &'static str {
        Self::NAMES[self as usize]
    }

    #[must_use]
    pub fn dbms(self) -> Dbms {
        match self {
            Self::Postgres => Dbms::Postgres,
            Self::Mariadb | Self::Mysql => Dbms::Mariadb,
        }
    }
}

impl From<Dbms> for Product {
    fn from(dbms: Dbms) -> Self {
        match dbms {
            Dbms::Postgres => Self::Postgres,
            Dbms::Mariadb => Self::Mariadb,
        }
    }
}

impl FromStr for Product {
    type Err = String;

    fn from_str(name: &str) -> Result<Self, String> {
        if name == Self::Mysql.name() { Ok(Self::Mysql) } else { name.parse::<Dbms>().map(Self::from) }
    }
}

impl fmt::Display for Product {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if *self == Self::Mysql { f.write_str("MySQL") } else { self.dbms().fmt(f) }
    }
}
