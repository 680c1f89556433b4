//! Finds the transaction that an argument names, by its xid or its idempotency key.

use verdict_admin::{connect::ClientError, views::history};
use verdict_client::{CallError, Outcome, RefusalCode, State, Verdict, Xid};
use verdict_proto::v1::{ListSagasRequest, ListedSaga};

/// A key may look like an xid. Such a text is tried as a key only if the cluster does not know the xid.
pub(crate) async fn find_xid(cluster: &Verdict, text: &str) -> Result<Xid, ClientError> {
    let Ok(xid) = Xid::parse(text) else {
        if let Some(xid) = find_by_key(cluster, text).await? {
            return Ok(xid);
        }
        return history::find_by_key(cluster, text).await.ok_or_else(|| {
            ClientError::Settings(format!(
                "{text:?} is neither an xid nor a known idempotency key: `verdict tx list` shows open transactions, \
                 and operators can search ended ones with `verdict tx history --text`"
            ))
        });
    };
    match cluster.get(xid).await.map(|status| status.state) {
        Ok(State::Unknown | State::Expired) => match find_by_key(cluster, text).await {
            // The xid must also work with a node that cannot look up keys.
            Err(ClientError::Call(_)) => Ok(xid),
            found => Ok(found?.unwrap_or(xid)),
        },
        Ok(_) | Err(CallError::Refused { .. }) => Ok(xid),
        Err(error) => Err(error.into()),
    }
}

pub(super) async fn find_optional_xid(cluster: &Verdict, text: Option<&str>) -> Result<Option<Xid>, ClientError> {
    let Some(text) = text else { return Ok(None) };
    find_xid(cluster, text).await.map(Some)
}

/// The holder of the key, or else the latest open saga with it, or else the latest one in the history.
async fn find_by_key(cluster: &Verdict, key: &str) -> Result<Option<Xid>, ClientError> {
    let found = match cluster.find_saga(key).await {
        Ok(saga) => Some(saga.transaction),
        Err(CallError::Refused { code: RefusalCode::UnknownTransaction, .. }) => None,
        Err(CallError::Refused { code: RefusalCode::Invalid, .. }) => return Ok(None),
        Err(error) => return Err(error.into()),
    };
    let holder = found.as_ref().filter(|it| it.decision.as_ref().is_none_or(|it| it.outcome != Outcome::Aborted));
    let holder = holder.map(|it| it.xid);
    // That call misses the open sagas of tenants, and those that have freed their key and are still being undone.
    let open = list_open(cluster, key).await?;
    let is_rival = |(xid, saga): &(Xid, ListedSaga)| {
        saga.tenant != open[0].1.tenant || !saga.tenant.is_empty() && holder.is_some_and(|holder| holder != *xid)
    };
    if open.iter().any(is_rival) {
        let name = |(xid, saga): &(Xid, ListedSaga)| match saga.tenant.as_str() {
            "" => xid.to_string(),
            tenant => format!("{xid} (tenant {tenant})"),
        };
        let unlisted = holder.filter(|holder| open.iter().all(|(xid, _)| xid != holder));
        let names: Vec<_> = open.iter().map(name).chain(unlisted.map(|xid| xid.to_string())).collect();
        let text = format!("several transactions have the key {key:?}: name one of {}", names.join(", "));
        return Err(ClientError::Settings(text));
    }
    let latest = open.iter().min_by_key(|(_, saga)| saga.age_ms).map(|(xid, _)| *xid);
    Ok(holder.or(latest).or(found.map(|it| it.xid)))
}

/// Empty if the caller may not list sagas.
async fn list_open(cluster: &Verdict, key: &str) -> Result<Vec<(Xid, ListedSaga)>, ClientError> {
    let mut request = ListSagasRequest { text: key.to_owned(), ..Default::default() };
    let mut open = Vec::new();
    loop {
        let page = match cluster.list_sagas(request.clone()).await {
            Err(CallError::Refused { code, .. }) if code != RefusalCode::Overloaded => return Ok(open),
            page => page?,
        };
        for saga in page.sagas {
            request.after_xid = saga.xid.clone();
            if saga.key == key {
                open.push((Xid::from_slice(&saga.xid)?, saga));
            }
        }
        if !page.more {
            return Ok(open);
        }
    }
}
