//! The Rust program of the scenarios across services. `tests/services/README.md` describes its protocol.

use std::{
    env,
    error::Error,
    fmt, mem,
    sync::{
        Arc,
        atomic::{AtomicU32, Ordering::Relaxed},
    },
    time::Duration,
};

use axum::{
    Json, Router,
    extract::{Request, State},
    http::{HeaderMap, StatusCode, header::CONTENT_TYPE, uri::PathAndQuery},
    response::{IntoResponse, Response},
    routing::post,
    serve::ListenerExt as _,
};
use bytes::{Buf as _, BufMut as _, Bytes};
use futures_util::future::BoxFuture;
use http_body_util::Full;
use hyper_util::{
    client::legacy::{Client, connect::HttpConnector},
    rt::TokioExecutor,
};
use mysql_async::prelude::Queryable as _;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use tokio::{
    net::TcpListener,
    time::{sleep, timeout},
};
use tonic::{
    Status,
    body::Body,
    codec::{Codec, DecodeBuf, Decoder, EncodeBuf, Encoder},
    transport::Endpoint,
};
use tower::{Layer as _, ServiceExt as _, service_fn};
use verdict_client::{
    Options, Retries, Transaction, Verdict,
    services::{CallLayer, CallService, JoinLayer},
    with_causes,
};
use verdict_participant::{
    mysql::{self, Mysql},
    postgres::{self, Postgres},
};

type WorkError = Box<dyn Error + Send + Sync>;

const METHOD: &str = "/scenario.Service/Run";

#[derive(Deserialize)]
struct Settings {
    nodes: Vec<String>,
    resource: String,
    url: String,
    pool: usize,
    http: u16,
    grpc: u16,
}

#[derive(Clone, Default, Deserialize, Serialize)]
#[serde(default)]
struct Work {
    steps: Vec<Value>,
    attempts: u32,
    timeout_ms: u64,
}

#[derive(Deserialize)]
#[serde(untagged)]
enum Step {
    Sql { sql: String },
    Local { local: Vec<Value> },
    Atomic { atomic: Vec<Value> },
    Call { call: String, steps: Vec<Value>, timeout_ms: Option<u64>, tries: Option<u32> },
    Sleep { sleep_ms: u64 },
    Fail { fail: String },
    Status { status: u16 },
}

#[derive(Debug)]
struct EndWith(StatusCode);

impl fmt::Display for EndWith {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

impl Error for EndWith {}

#[derive(Clone)]
enum Database {
    Postgres(Postgres, deadpool_postgres::Pool),
    Mysql(Mysql, mysql_async::Pool),
}

#[derive(Clone)]
struct Program {
    verdict: Verdict,
    database: Database,
    http: CallService<Client<HttpConnector, Body>>,
    is_outside: bool,
}

impl Program {
    fn run(self, steps: Vec<Value>) -> BoxFuture<'static, Result<(), WorkError>> {
        Box::pin(async move {
            for step in steps {
                let result = self.clone().run_step(Step::deserialize(&step)?).await;
                if step["catch"] != true {
                    result?;
                }
            }
            Ok(())
        })
    }

    async fn run_step(mut self, step: Step) -> Result<(), WorkError> {
        let verdict = self.verdict.clone();
        let is_outside = mem::take(&mut self.is_outside);
        match step {
            Step::Sql { sql } if is_outside => self.execute_alone(&sql).await?,
            Step::Sql { sql } => verdict.atomic(async move |tx| self.execute(tx, &sql).await).await?,
            Step::Local { local } => verdict.atomic(async move |_| self.run_to_savepoint(local).await).await??,
            Step::Atomic { atomic } => verdict.atomic(async move |_| self.run(atomic).await).await?,
            Step::Call { call, steps, timeout_ms, tries } => {
                let body = Bytes::from(serde_json::to_vec(&Work { steps, ..Work::default() })?);
                let limit = Duration::from_millis(timeout_ms.unwrap_or(60_000));
                for _ in 1..tries.unwrap_or(1) {
                    if let Ok(Ok(())) = timeout(limit, self.call(&call, body.clone())).await {
                        return Ok(());
                    }
                }
                timeout(limit, self.call(&call, body)).await??;
            }
            Step::Sleep { sleep_ms } => sleep(Duration::from_millis(sleep_ms)).await,
            Step::Fail { fail } => return Err(fail.into()),
            Step::Status { status } => return Err(EndWith(status.try_into()?).into()),
        }
        Ok(())
    }

    async fn execute(&self, tx: &mut Transaction, sql: &str) -> Result<(), WorkError> {
        match &self.database {
            Database::Postgres(database, _) => {
                database.enlist(tx).await?.connection().await?.batch_execute(sql).await?
            }
            Database::Mysql(database, _) => database.enlist(tx).await?.connection().await?.query_drop(sql).await?,
        }
        Ok(())
    }

    async fn execute_alone(&self, sql: &str) -> Result<(), WorkError> {
        match &self.database {
            Database::Postgres(_, pool) => pool.get().await?.batch_execute(sql).await?,
            Database::Mysql(_, pool) => pool.get_conn().await?.query_drop(sql).await?,
        }
        Ok(())
    }

    /// The steps' error is a value, because an error that leaves `atomic` aborts the transaction.
    async fn run_to_savepoint(self, steps: Vec<Value>) -> Result<Result<(), WorkError>, WorkError> {
        self.clone().run(vec![json!({"sql": "SAVEPOINT own"})]).await?;
        let result = self.clone().run(steps).await;
        if result.is_err() {
            self.run(vec![json!({"sql": "ROLLBACK TO SAVEPOINT own"})]).await?;
        }
        Ok(result)
    }

    async fn call(&self, address: &str, body: Bytes) -> Result<(), WorkError> {
        if let Some(host) = address.strip_prefix("grpc://") {
            let channel = Endpoint::try_from(format!("http://{host}"))?.connect_lazy();
            let mut client = tonic::client::Grpc::new(CallLayer::new().layer(channel));
            client.ready().await?;
            client.unary(tonic::Request::new(body), PathAndQuery::from_static(METHOD), RawCodec).await?;
            return Ok(());
        }
        let request = axum::http::Request::post(address).header(CONTENT_TYPE, "application/json");
        let call: BoxFuture<'_, _> = Box::pin(self.http.clone().oneshot(request.body(Full::new(body))?));
        let status = call.await?.status();
        if status.is_success() { Ok(()) } else { Err(format!("the call has the status {status}").into()) }
    }
}

fn status_of(error: &WorkError) -> StatusCode {
    error.downcast_ref().map_or(StatusCode::INTERNAL_SERVER_ERROR, |EndWith(status)| *status)
}

async fn run(State(mut program): State<Program>, headers: HeaderMap, Json(work): Json<Work>) -> Response {
    program.is_outside = !headers.contains_key("verdict-xid");
    match program.run(work.steps).await {
        Ok(()) => Json(json!({})).into_response(),
        Err(error) => (status_of(&error), with_causes(&*error)).into_response(),
    }
}

async fn run_by_grpc(State(program): State<Program>, request: Request) -> impl IntoResponse {
    let handler = service_fn(move |request: tonic::Request<Bytes>| {
        let program = program.clone();
        async move {
            let work: Work = serde_json::from_slice(request.get_ref()).map_err(|_| Status::invalid_argument("JSON"))?;
            program.run(work.steps).await.map_err(|error| match status_of(&error) {
                StatusCode::NOT_FOUND => Status::not_found(""),
                StatusCode::SERVICE_UNAVAILABLE => Status::unavailable(""),
                _ => Status::unknown(with_causes(&*error)),
            })?;
            Ok::<_, Status>(tonic::Response::new(Bytes::from_static(b"{}")))
        }
    });
    tonic::server::Grpc::new(RawCodec).unary(handler, request).await
}

async fn begin(State(program): State<Program>, Json(work): Json<Work>) -> Json<Value> {
    let attempts = Arc::new(AtomicU32::new(0));
    let retries = Retries::default().attempts(work.attempts).timeout(Duration::from_millis(work.timeout_ms));
    let (verdict, counter) = (program.verdict.clone(), Arc::clone(&attempts));
    let attempt = async move |_: &mut Transaction| {
        counter.fetch_add(1, Relaxed);
        program.run(work.steps).await
    };
    let error = verdict.retrying_with(retries, attempt).await.err();
    let end = if error.is_some() { "failed" } else { "committed" };
    Json(json!({"end": end, "attempts": attempts.load(Relaxed), "text": error.map(|error| with_causes(&error))}))
}

struct RawCodec;

impl Codec for RawCodec {
    type Encode = Bytes;
    type Decode = Bytes;
    type Encoder = Self;
    type Decoder = Self;

    fn encoder(&mut self) -> Self {
        Self
    }

    fn decoder(&mut self) -> Self {
        Self
    }
}

impl Encoder for RawCodec {
    type Item = Bytes;
    type Error = Status;

    fn encode(&mut self, item: Bytes, buffer: &mut EncodeBuf<'_>) -> Result<(), Status> {
        buffer.put(item);
        Ok(())
    }
}

impl Decoder for RawCodec {
    type Item = Bytes;
    type Error = Status;

    fn decode(&mut self, buffer: &mut DecodeBuf<'_>) -> Result<Option<Bytes>, Status> {
        Ok(Some(buffer.copy_to_bytes(buffer.remaining())))
    }
}

#[tokio::main]
async fn main() -> Result<(), WorkError> {
    let settings: Settings = serde_json::from_str(&env::args().nth(1).ok_or("the settings are missing")?)?;
    let verdict = Verdict::new(Options::new(settings.nodes))?;
    let resource = settings.resource.try_into()?;
    let database = if settings.url.starts_with("postgres") {
        let pool = postgres::pool(&settings.url, settings.pool)?;
        Database::Postgres(Postgres::open(&verdict, resource, pool.clone()).await?, pool)
    } else {
        let pool = mysql::pool(&settings.url, settings.pool)?;
        Database::Mysql(Mysql::open(&verdict, resource, pool.clone()).await?, pool)
    };
    let mut connector = HttpConnector::new();
    connector.set_nodelay(true);
    let http = CallLayer::optional().layer(Client::builder(TokioExecutor::new()).build(connector));
    let routes = Router::new().route("/run", post(run)).route(METHOD, post(run_by_grpc)).route("/begin", post(begin));
    let routes =
        routes.layer(JoinLayer::new(&verdict)).with_state(Program { verdict, database, http, is_outside: false });
    let listen = async |port| {
        let listener = TcpListener::bind(("127.0.0.1", port)).await?;
        Ok::<_, WorkError>(listener.tap_io(|stream| drop(stream.set_nodelay(true))))
    };
    let (grpc, http) = (listen(settings.grpc).await?, listen(settings.http).await?);
    tokio::try_join!(axum::serve(grpc, routes.clone()), axum::serve(http, routes))?;
    Ok(())
}
