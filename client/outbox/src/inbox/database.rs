//! [`Database`]: what an inbox needs of a database.

/// A value of a row or of a statement's parameter. Some drivers return texts as bytes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Value {
    Null,
    Integer(i64),
    Text(String),
    Bytes(Vec<u8>),
}

impl Value {
    /// 0 if it is no number.
    pub(super) fn integer(&self) -> i64 {
        if let Self::Integer(value) = self { *value } else { 0 }
    }

    /// Empty if it is no text.
    pub(super) fn text(&self) -> &str {
        match self {
            Self::Text(value) => value,
            Self::Bytes(value) => str::from_utf8(value).unwrap_or_default(),
            Self::Null | Self::Integer(_) => "",
        }
    }
}

impl From<i64> for Value {
    fn from(value: i64) -> Self {
        Self::Integer(value)
    }
}

impl From<Option<i64>> for Value {
    fn from(value: Option<i64>) -> Self {
        value.map_or(Self::Null, Self::Integer)
    }
}

impl From<&str> for Value {
    fn from(value: &str) -> Self {
        Self::Text(value.to_owned())
    }
}

impl From<String> for Value {
    fn from(value: String) -> Self {
        Self::Text(value)
    }
}

/// A transaction of a consumer. The statements have `?` for parameters; their columns are texts, 64-bit integers and bytes.
pub trait Database {
    type Error;

    /// The end of an INSERT into `verdict_inbox_key` that locks the row if it exists.
    const LOCK_EXISTING_KEY: &'static str;
    /// The end of a SELECT that reads the latest committed rows and locks them.
    const FOR_UPDATE: &'static str;

    /// Runs a statement and returns the number of changed rows.
    fn execute(&mut self, sql: &str, values: Vec<Value>) -> impl Future<Output = Result<u64, Self::Error>>;

    /// Inserts a row. Returns `false` if a row with this key exists; the transaction can go on.
    fn insert(&mut self, sql: &str, values: Vec<Value>) -> impl Future<Output = Result<bool, Self::Error>>;

    fn query(&mut self, sql: &str, values: Vec<Value>) -> impl Future<Output = Result<Vec<Vec<Value>>, Self::Error>>;

    /// Without a transaction, a message would count as applied although its handler fails, and an event would be published
    /// although its change is rolled back. So this fails then.
    #[doc(hidden)]
    fn require_transaction(&mut self) -> impl Future<Output = Result<(), Self::Error>>;
}
