//! One list of routes makes the router and the OpenAPI document.

use std::{sync::Arc, time::Duration};

use axum::{
    Json, Router,
    body::Bytes,
    extract::{Query, State, rejection::QueryRejection},
    http::{HeaderMap, StatusCode, Uri},
    response::{IntoResponse as _, Response},
    routing::{MethodRouter, get, post},
};
use percent_encoding::percent_decode_str;
use schemars::{JsonSchema, Schema, SchemaGenerator};
use serde::{Serialize, de::DeserializeOwned};
use serde_json::Value;
use verdict_client::{Xid, wire::CallerTrace};
use verdict_engine::internal::request_budget::SMALL_BYTES;
use verdict_support::json::{parse_exact, parse_object};

use crate::common::{
    operations::find_xid,
    problem::Problem,
    requests::parse_xid,
    visitor::{Site, Visitor},
};

/// In paths that begin so, a key can stand for the xid.
pub(super) const SAGAS: &str = "/v1/sagas/";
/// The header with an idempotency key.
const KEY: &str = "idempotency-key";
/// A large body may cross a narrow link three times: to the leader, and from there to two followers. An attempt that is given up
/// begins again at the first byte, so its time grows with the body. This suffices for 1 Mbit/s.
const TIME_PER_BYTE: Duration = Duration::from_micros(40);

/// A request, without its parameters or body.
#[derive(Debug)]
pub(super) struct Request {
    pub(super) visitor: Visitor,
    /// From the path.
    xid: Option<Xid>,
    /// The idempotency key.
    pub(super) key: Option<String>,
}

impl Request {
    /// The transaction in the path.
    pub(super) fn xid(&self) -> Result<Xid, Problem> {
        self.xid.ok_or_else(|| Problem::invalid("the path names no transaction"))
    }
}

/// An operation of the API.
pub(super) struct Route {
    pub(super) method: &'static str,
    pub(super) path: &'static str,
    pub(super) summary: &'static str,
    /// Of the parameters in the query, or of the body.
    pub(super) input: fn(&mut SchemaGenerator) -> Schema,
    pub(super) output: fn(&mut SchemaGenerator) -> Schema,
    /// Whether it uses an idempotency key.
    pub(super) has_key: bool,
    /// Whether the reply is a stream of server-sent events, each with an output.
    pub(super) is_stream: bool,
    handler: MethodRouter<Site>,
}

impl Route {
    /// Reads something. The input is in the query.
    pub(super) fn get<I, O, F>(path: &'static str, summary: &'static str, run: fn(Request, I) -> F) -> Self
    where
        I: DeserializeOwned + JsonSchema + Send + 'static,
        O: Serialize + JsonSchema + 'static,
        F: Future<Output = Result<O, Problem>> + Send + 'static,
    {
        let handler = move |State(site): State<Site>,
                            uri: Uri,
                            headers: HeaderMap,
                            query: Result<Query<I>, QueryRejection>| async move {
            let input = || query.map(|Query(input)| input).map_err(|error| Problem::invalid(error.body_text()));
            answer(&site, &uri, &headers, 0, input, run).await
        };
        let input = I::json_schema;
        let output = schema_of::<O> as _;
        let handler = get(handler);
        Self { method: "get", path, summary, input, output, has_key: false, is_stream: false, handler }
    }

    /// Changes something. The input is the body, which may be empty if nothing in it is required.
    pub(super) fn post<I, O, F>(path: &'static str, summary: &'static str, run: fn(Request, I) -> F) -> Self
    where
        I: DeserializeOwned + JsonSchema + Send + 'static,
        O: Serialize + JsonSchema + 'static,
        F: Future<Output = Result<O, Problem>> + Send + 'static,
    {
        Self::post_with(parse_object, path, summary, run)
    }

    /// As [`Self::post`], for an input that has JSON to pass on.
    pub(super) fn post_exact<I, O, F>(path: &'static str, summary: &'static str, run: fn(Request, I) -> F) -> Self
    where
        I: DeserializeOwned + JsonSchema + Send + 'static,
        O: Serialize + JsonSchema + 'static,
        F: Future<Output = Result<O, Problem>> + Send + 'static,
    {
        Self::post_with(parse_exact, path, summary, run)
    }

    fn post_with<I, O, F>(
        parse: fn(&[u8]) -> Result<I, String>,
        path: &'static str,
        summary: &'static str,
        run: fn(Request, I) -> F,
    ) -> Self
    where
        I: JsonSchema + Send + 'static,
        O: Serialize + JsonSchema + 'static,
        F: Future<Output = Result<O, Problem>> + Send + 'static,
    {
        let handler = move |State(site): State<Site>, uri: Uri, headers: HeaderMap, body: Bytes| async move {
            answer(&site, &uri, &headers, body.len(), || parse(&body).map_err(Problem::invalid), run).await
        };
        let input = schema_of::<I> as _;
        let output = schema_of::<O> as _;
        let handler = post(handler);
        Self { method: "post", path, summary, input, output, has_key: false, is_stream: false, handler }
    }

    /// Sends server-sent events. The input is in the query.
    pub(super) fn events<I: JsonSchema, O: JsonSchema>(
        path: &'static str,
        summary: &'static str,
        handler: MethodRouter<Site>,
    ) -> Self {
        let (input, output) = (I::json_schema, schema_of::<O> as _);
        Self { method: "get", path, summary, input, output, has_key: false, is_stream: true, handler }
    }

    pub(super) fn with_key(self) -> Self {
        Self { has_key: true, ..self }
    }
}

fn schema_of<T: JsonSchema>(schemas: &mut SchemaGenerator) -> Schema {
    schemas.subschema_for::<T>()
}

async fn answer<I, O, F>(
    site: &Site,
    uri: &Uri,
    headers: &HeaderMap,
    body_bytes: usize,
    read_input: impl FnOnce() -> Result<I, Problem>,
    run: fn(Request, I) -> F,
) -> Response
where
    O: Serialize,
    F: Future<Output = Result<O, Problem>>,
{
    let answer = async {
        let mut visitor = site.admit(headers).await?;
        if body_bytes > SMALL_BYTES {
            let more = TIME_PER_BYTE * u32::try_from(body_bytes).unwrap_or(u32::MAX);
            visitor.cluster = visitor.cluster.with_more_time(more);
        }
        let xid = xid_in_path(&visitor, uri.path()).await?;
        let key = headers.get(KEY).map(|key| key.to_str().map(str::to_owned)).transpose();
        let key = key.map_err(|_| Problem::invalid("the header Idempotency-Key must be printable ASCII"))?;
        run(Request { visitor, xid, key }, read_input()?).await
    };
    match CallerTrace::scope(CallerTrace::read(headers), answer).await {
        Ok(output) => (StatusCode::OK, Json(output)).into_response(),
        Err(problem) => problem.into_response(),
    }
}

/// The path is such as `/v1/transactions/{xid}/commit`.
async fn xid_in_path(visitor: &Visitor, path: &str) -> Result<Option<Xid>, Problem> {
    let Some(name) = path.split('/').nth(3) else { return Ok(None) };
    if !path.starts_with(SAGAS) {
        return parse_xid(name).map(Some);
    }
    let name = percent_decode_str(name).decode_utf8().map_err(|_| Problem::invalid("the key is not UTF-8"))?;
    find_xid(&visitor.cluster, &name).await.map(Some)
}

/// Serves the routes, and `document` at `/openapi.json`.
pub(super) fn router(routes: Vec<Route>, document: Value) -> Router<Site> {
    let document = Arc::new(document);
    let openapi = get(move || async move { Json(document) });
    let routes = routes.into_iter().fold(Router::new(), |router, route| router.route(route.path, route.handler));
    routes.route("/openapi.json", openapi)
}
