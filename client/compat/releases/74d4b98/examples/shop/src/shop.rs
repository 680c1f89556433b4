//! The shop. Each order is one transaction over two services: the shop calls both, and commits.

use std::{error::Error, time::Duration};

use http::{HeaderMap, Request, StatusCode};
use http_body_util::{BodyExt as _, Full};
use hyper_util::{
    client::legacy::{Client, connect::HttpConnector},
    rt::TokioExecutor,
};
use tonic::{Code, transport::Channel};
use verdict_client::{CallError, Decision, Transaction, Verdict, context::TransactionContext};

use crate::payments::{ChargeRequest, PaymentsClient};

const RETRIES: u32 = 5;
const RETRY_INTERVAL: Duration = Duration::from_millis(100);

#[derive(Clone, Debug)]
pub(crate) struct Shop {
    verdict: Verdict,
    payments: Channel,
    /// `host:port` of the stock service.
    stock: String,
    http: Client<HttpConnector, Full<axum::body::Bytes>>,
}

#[derive(Clone, Copy, Debug)]
pub(crate) struct Order {
    pub(crate) customer: &'static str,
    pub(crate) product: &'static str,
    pub(crate) count: u32,
    pub(crate) cents: u32,
}

/// Why a service does not take part in the transaction.
#[derive(Debug)]
pub(crate) struct Refused(pub(crate) String);

impl Shop {
    pub(crate) fn new(verdict: Verdict, payments: Channel, stock: String) -> Self {
        Self { verdict, payments, stock, http: Client::builder(TokioExecutor::new()).build_http() }
    }

    /// Charges the customer and takes the products from the stock: both, or neither. Each call is sent `times` times,
    /// to show that a repeated call has no second effect.
    pub(crate) async fn sell(&self, order: Order, times: u32) -> Result<(Transaction, Decision), CallError> {
        let mut transaction = self.verdict.transaction();
        // One context for each call. A retry uses the same context, and so belongs to the same branch.
        let (charge, take) = (transaction.call_context()?, transaction.call_context()?);
        let mut result = Ok(());
        for _ in 0..times {
            result = result.and(self.charge(charge, order).await).and(self.take(take, order).await);
        }
        let decision = match result {
            Ok(()) => transaction.commit().await?,
            Err(Refused(reason)) => transaction.rollback(reason).await?,
        };
        Ok((transaction, decision))
    }

    /// Calls the payment service over gRPC.
    pub(crate) async fn charge(&self, context: TransactionContext, order: Order) -> Result<(), Refused> {
        // As an interceptor, the context adds its headers to the call.
        let mut client = PaymentsClient::with_interceptor(self.payments.clone(), context);
        let Order { customer, cents, .. } = order;
        let mut retries = 0;
        loop {
            match client.charge(ChargeRequest { customer: customer.to_owned(), cents }).await {
                Ok(_) => return Ok(()),
                Err(status) if status.code() == Code::Unavailable && retries < RETRIES => {
                    retries += 1;
                    tokio::time::sleep(RETRY_INTERVAL).await;
                }
                Err(status) => return Err(Refused(format!("payments: {}", status.message()))),
            }
        }
    }

    /// Calls the stock service over HTTP.
    pub(crate) async fn take(&self, context: TransactionContext, order: Order) -> Result<(), Refused> {
        let mut headers = HeaderMap::new();
        context.inject(&mut headers);
        let mut retries = 0;
        loop {
            match self.post_take(headers.clone(), order).await {
                Ok((StatusCode::NO_CONTENT, _)) => return Ok(()),
                Ok((StatusCode::SERVICE_UNAVAILABLE, _)) | Err(_) if retries < RETRIES => {
                    retries += 1;
                    tokio::time::sleep(RETRY_INTERVAL).await;
                }
                Ok((_, reason)) => return Err(Refused(format!("stock: {reason}"))),
                Err(error) => return Err(Refused(format!("stock: {error}"))),
            }
        }
    }

    /// Sends `POST /take` to the stock service, and returns the status and the body of the response.
    pub(crate) async fn post_take(
        &self,
        headers: HeaderMap,
        order: Order,
    ) -> Result<(StatusCode, String), Box<dyn Error + Send + Sync>> {
        let body = Full::from(format!("{} {}", order.product, order.count));
        let mut request = Request::post(format!("http://{}/take", self.stock)).body(body)?;
        *request.headers_mut() = headers;
        let response = self.http.request(request).await?;
        let status = response.status();
        let body = response.into_body().collect().await?.to_bytes();
        Ok((status, String::from_utf8_lossy(&body).into_owned()))
    }
}
