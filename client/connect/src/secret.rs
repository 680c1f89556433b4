//! Text that may contain a password, and that may change while the program runs.

use std::{fmt, io, path::PathBuf};

/// A connection string or a password. Read it for each new connection, so that a changed file needs no restart.
#[derive(Clone, PartialEq, Eq)]
pub enum Secret {
    Text(String),
    File(PathBuf),
}

#[derive(Debug, thiserror::Error)]
#[error("cannot read {}: {cause}", path.display())]
pub struct SecretError {
    path: PathBuf,
    cause: io::Error,
}

impl SecretError {
    #[must_use]
    pub fn kind(&self) -> io::ErrorKind {
        self.cause.kind()
    }
}

impl Secret {
    /// Returns the text. Of a file, without a byte-order mark and surrounding white space.
    pub fn read(&self) -> Result<String, SecretError> {
        match self {
            Self::Text(text) => Ok(text.clone()),
            Self::File(path) => match verdict_types::read_text(path) {
                Ok(text) => Ok(text.trim().to_owned()),
                Err(cause) => Err(SecretError { path: path.clone(), cause }),
            },
        }
    }
}

impl From<&str> for Secret {
    fn from(text: &str) -> Self {
        Self::Text(text.to_owned())
    }
}

impl From<String> for Secret {
    fn from(text: String) -> Self {
        Self::Text(text)
    }
}

impl fmt::Debug for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Text(_) => f.write_str("Secret"),
            Self::File(path) => write!(f, "Secret in {}", path.display()),
        }
    }
}
