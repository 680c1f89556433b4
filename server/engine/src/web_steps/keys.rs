//! Idempotency keys. Open sagas depend on each form, so none may ever change.

use sha2::{Digest as _, Sha256};
use verdict_protocol::{BranchId, KeyForm};

fn hash<const N: usize>(text: &str) -> [u8; N] {
    let hash = Sha256::digest(text);
    std::array::from_fn(|place| hash[place])
}

/// For `RequestForm::digest`.
#[must_use]
pub fn digest(text: &str) -> u64 {
    u64::from_be_bytes(hash(text))
}

/// Without the quotes that [`KeyForm::Quoted`] has in the header.
#[must_use]
pub fn idempotency_key(form: KeyForm, BranchId { xid, number }: BranchId, is_undo: bool) -> String {
    let plain = format!("{xid}/{number}{}", if is_undo { "/undo" } else { "" });
    match form {
        KeyForm::Plain | KeyForm::Quoted => plain,
        // Services that check the version demand 4.
        KeyForm::Uuid => uuid::Builder::from_random_bytes(hash(&plain)).into_uuid().to_string(),
    }
}

#[cfg(test)]
mod tests {
    use verdict_protocol::Xid;

    use super::*;

    #[test]
    fn a_uuid_is_the_start_of_the_plain_keys_hash() {
        let xid = Xid::parse("0193a5b0-0000-7000-8000-000000000001").expect("it is valid");
        assert_eq!(
            idempotency_key(KeyForm::Uuid, BranchId { xid, number: 2 }, true),
            "4184da23-1935-4e7b-af1c-db938a7d3f19"
        );
    }
}
