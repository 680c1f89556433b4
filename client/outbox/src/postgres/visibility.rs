//! Row-level security hides rows without an error, so that a full outbox would look empty.

use tokio_postgres::{GenericClient, Row};

use crate::{
    Error,
    statements::postgres::{CONDITIONS, visibility_test},
};

/// Fails unless this role sees all rows of the outbox's tables, and may change them.
pub(super) async fn check_visibility(client: &impl GenericClient) -> Result<(), Error> {
    for row in client.query_typed(CONDITIONS, &[]).await? {
        let (allows_all, advice) = visibility_test(std::array::from_fn(|column| row.get(column)));
        if !client.query_typed(&allows_all, &[]).await?.first().is_some_and(|row: &Row| row.get(0)) {
            return Err(advice.into());
        }
    }
    Ok(())
}
