//! Checks that walk the descriptors, so that a new gRPC method cannot be left out.

use std::collections::{BTreeMap, BTreeSet};

use bytes::{Buf as _, BufMut as _, Bytes};
use prost::{Message as _, encoding};
use prost_types::{
    DescriptorProto, FileDescriptorSet, MethodDescriptorProto,
    field_descriptor_proto::{Label, Type},
};
use serde_json::json;
use tonic::{
    Code, Request, Status, Streaming,
    client::Grpc,
    codec::{Codec, DecodeBuf, Decoder, EncodeBuf, Encoder},
    transport::Channel,
};
use verdict_client::{BranchId, Outcome, State, Xid, wire::ToWire as _};
use verdict_proto::v1;

use crate::{
    api::every_route,
    support::{Answer, Cluster, WebService, commit, http},
};

/// Passes encoded messages through.
struct Raw;

impl Codec for Raw {
    type Encode = Vec<u8>;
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

impl Encoder for Raw {
    type Item = Vec<u8>;
    type Error = Status;

    fn encode(&mut self, message: Vec<u8>, buffer: &mut EncodeBuf<'_>) -> Result<(), Status> {
        buffer.put_slice(&message);
        Ok(())
    }
}

impl Decoder for Raw {
    type Item = Bytes;
    type Error = Status;

    fn decode(&mut self, buffer: &mut DecodeBuf<'_>) -> Result<Option<Bytes>, Status> {
        Ok(Some(buffer.copy_to_bytes(buffer.remaining())))
    }
}

async fn open(cluster: &Cluster, token: &str, method: &str, body: &[u8]) -> Result<Streaming<Bytes>, Status> {
    let address = format!("http://{}", cluster.nodes.values().next().unwrap());
    let (mut grpc, mut request) =
        (Grpc::new(Channel::from_shared(address).unwrap().connect_lazy()), Request::new(body.to_vec()));
    request.metadata_mut().insert("authorization", format!("Bearer {token}").parse().unwrap());
    grpc.ready().await.unwrap();
    Ok(grpc.server_streaming(request, format!("/verdict.v1.{method}").parse().unwrap(), Raw).await?.into_inner())
}

fn is_final(reply: &Result<Bytes, Status>) -> bool {
    !reply.as_ref().is_err_and(|status| status.code() == Code::Unavailable && !status.message().contains("FROZEN"))
}

/// Returns the first reply. It calls again while there is no leader.
pub(crate) async fn call(cluster: &Cluster, token: &str, method: &str, body: &[u8]) -> Result<Bytes, Status> {
    let mut result = Err(Status::unavailable(""));
    let is_answered = async || {
        result =
            async { open(cluster, token, method, body).await?.message().await.map(Option::unwrap_or_default) }.await;
        is_final(&result)
    };
    cluster.wait_until(method, is_answered).await;
    result
}

/// The replies to the call by itself and, if the stream of calls has the method, in that.
async fn call_each_way(cluster: &Cluster, token: &str, name: &str, body: &[u8]) -> Vec<Result<Bytes, Status>> {
    let mut replies = vec![call(cluster, token, name, body).await];
    let is_named = |method: &_| name.ends_with(&format!("/{method:?}")) && name != "WebSteps/RunSaga";
    let Some(method) = multiplexed().find(is_named) else { return replies };
    // A node that was just restored serves no stream.
    if open(cluster, token, "Multiplexer/Exchange", &[]).await.is_err_and(|it| it.message().contains("after a restore"))
    {
        return replies;
    }
    let calls = vec![v1::MultiplexedCall { id: 1, method: method.into(), request: body.to_vec().into() }];
    let frame = v1::CallFrame { calls, cancelled: Vec::new() };
    let is_answered = async || {
        let mut frames = open(cluster, token, "Multiplexer/Exchange", &frame.encode_to_vec()).await.unwrap();
        frames.message().await.unwrap().expect("the welcome");
        let reply = v1::ReplyFrame::decode(frames.message().await.unwrap().unwrap()).unwrap().replies.remove(0);
        let reply = if reply.code == 0 { Ok(reply.body) } else { Err(Status::new(reply.code.into(), reply.message)) };
        replies.extend(is_final(&reply).then_some(reply));
        replies.len() == 2
    };
    cluster.wait_until(name, is_answered).await;
    replies
}

fn multiplexed() -> impl Iterator<Item = v1::multiplexed_call::Method> {
    (1..100).filter_map(|number| number.try_into().ok())
}

struct Api {
    /// Those that nodes serve to clients, participants and people.
    methods: BTreeMap<String, MethodDescriptorProto>,
    messages: BTreeMap<String, DescriptorProto>,
}

impl Api {
    fn read() -> Self {
        let files = FileDescriptorSet::decode(verdict_proto::DESCRIPTORS).unwrap().file;
        let file = files.into_iter().find(|file| file.package() == "verdict.v1").unwrap();
        let methods = file.service.iter().filter(|service| service.name() != "Participant").flat_map(|service| {
            service.method.iter().map(|method| (format!("{}/{}", service.name(), method.name()), method.clone()))
        });
        let messages = file.message_type.iter().map(|it| (format!(".verdict.v1.{}", it.name()), it.clone()));
        Self { methods: methods.collect(), messages: messages.collect() }
    }

    /// For each list of messages or texts, at any depth: the message with 100,000 empty entries there.
    fn with_long_lists(&self, message: &str) -> Vec<Vec<u8>> {
        let mut bodies = Vec::new();
        for field in self.messages.get(message).into_iter().flat_map(|message| &message.field) {
            let wrap = |inner: Vec<u8>| {
                let mut outer = Vec::new();
                encoding::bytes::encode(field.number().unsigned_abs(), &inner, &mut outer);
                outer
            };
            if field.label() == Label::Repeated && matches!(field.r#type(), Type::Message | Type::String | Type::Bytes)
            {
                bodies.push(wrap(Vec::new()).repeat(100_000));
            }
            bodies.extend(self.with_long_lists(field.type_name()).into_iter().map(wrap));
        }
        bodies
    }

    fn names_transaction(&self, message: &str) -> bool {
        let mut fields = self.messages.get(message).into_iter().flat_map(|message| &message.field);
        fields.any(|field| matches!(field.name(), "xid" | "xids" | "key") || self.names_transaction(field.type_name()))
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn each_method_refuses_a_wrong_token_and_before_that_a_long_list() {
    let (cluster, api, mut with_lists) = (Cluster::start_single("").await, Api::read(), BTreeSet::new());
    let [token] = cluster.create_tenants(["shop"]);
    for (name, method) in &api.methods {
        let refused = call(&cluster, "wrong", name, &[]).await.expect_err(name);
        assert_eq!(refused.code(), Code::Unauthenticated, "{name}: {refused}");
        for body in api.with_long_lists(method.input_type()) {
            let refused = call(&cluster, "wrong", name, &body).await.unwrap_err();
            // A stream is refused before its first message is read.
            let expected = if method.client_streaming() { Code::Unauthenticated } else { Code::ResourceExhausted };
            assert_eq!(refused.code(), expected, "{name}: {refused}");
            if !method.client_streaming() {
                for reply in call_each_way(&cluster, &token, name, &body).await {
                    assert!(reply.unwrap_err().message().contains("at most 4096"), "{name}");
                }
            }
            with_lists.insert(name.as_str());
        }
    }
    assert!(with_lists.contains("Sagas/Run") && with_lists.contains("Backups/Thaw"), "{with_lists:?}");
}

/// A request about this transaction, for each method with which a client can name one.
fn requests_about(id: Xid) -> BTreeMap<&'static str, Vec<u8>> {
    let (xid, branch) = (|| id.to_wire(), || Some(BranchId { xid: id, number: 1 }.to_wire()));
    let branches = || vec![v1::Branch { number: 7, resource: "seats".into(), ..Default::default() }];
    let steps = vec![v1::SagaStep { number: 1, resource: "seats".into(), ..Default::default() }];
    let saga = v1::RunSagaRequest { xid: xid(), steps, key: "another".into(), ..Default::default() };
    let vote = v1::Vote::Refused.into();
    BTreeMap::from([
        ("Transactions/Begin", v1::BeginRequest { xid: xid(), ..Default::default() }.encode_to_vec()),
        ("Transactions/Enlist", v1::EnlistRequest { xid: xid(), branches: branches() }.encode_to_vec()),
        (
            "Transactions/Commit",
            v1::CommitRequest { xid: xid(), branches: branches(), ..Default::default() }.encode_to_vec(),
        ),
        ("Transactions/RunSaga", saga.encode_to_vec()),
        ("Transactions/Rollback", v1::RollbackRequest { xid: xid(), ..Default::default() }.encode_to_vec()),
        ("Transactions/Get", v1::GetRequest { xid: xid() }.encode_to_vec()),
        ("WebSteps/RunSaga", v1::WebSagaRequest { saga: Some(saga.clone()), ..Default::default() }.encode_to_vec()),
        ("Sagas/Run", v1::SagaRequest { saga: Some(saga), keep_aborted: true }.encode_to_vec()),
        ("Sagas/Find", v1::FindSagaRequest { xid: xid(), details: true, ..Default::default() }.encode_to_vec()),
        ("Sagas/Signal", v1::SignalRequest { xid: xid(), vote, ..Default::default() }.encode_to_vec()),
        ("Branches/Vote", v1::VoteRequest { branch: branch(), vote, ..Default::default() }.encode_to_vec()),
        ("Branches/ReportSettled", v1::ReportSettledRequest { xid: xid(), branches: Vec::new() }.encode_to_vec()),
        (
            "XaBranches/ReportDoubt",
            v1::ReportDoubtRequest { branch: branch(), resource: "pay".into(), error: String::new() }.encode_to_vec(),
        ),
    ])
}

/// Its key is the name of its last resource.
fn start_saga(cluster: &Cluster, token: &str, last: &str) -> Xid {
    let body = json!({"steps": [{"resource": "pay"}, {"resource": last}], "wait": "0s"}).to_string();
    let headers = [("Authorization", &*format!("Bearer {token}")), ("Idempotency-Key", last)];
    Xid::parse(http(&cluster.http[&1], "POST /v1/sagas", &headers, &body).ok()["xid"].as_str().unwrap()).unwrap()
}

async fn check_hidden(cluster: &Cluster, [own, other]: [&str; 2], xid: Xid, key: &str) {
    let by_key = v1::FindSagaRequest { key: key.into(), details: true, ..Default::default() }.encode_to_vec();
    call(cluster, own, "Sagas/Find", &by_key).await.unwrap();
    let unknown = v1::TransactionStatus { xid: xid.to_wire(), state: v1::State::Unknown.into(), ..Default::default() };
    for (method, body) in requests_about(xid).into_iter().chain([
        ("Sagas/Find", by_key),
        ("SagaLists/List", Vec::new()),
        ("WebSteps/ListParked", Vec::new()),
    ]) {
        for reply in call_each_way(cluster, other, method, &body).await {
            match reply {
                Ok(reply) => assert_eq!(reply, unknown.encode_to_vec(), "{method}, {key}"),
                Err(status) => assert!(
                    matches!(status.code(), Code::NotFound | Code::PermissionDenied),
                    "{method}, {key}: {status}"
                ),
            }
        }
    }
    assert!(cluster.client_with(other).list(Default::default()).await.unwrap().transactions.is_empty());
    // The route of the steps reads them with Watch.
    for (route, reply) in every_route::ask_about(cluster, other, xid, key) {
        let is_unknown = || reply.json()["state"] == "UNKNOWN" || reply.body.contains("the transaction is not open");
        let shows_nothing = || is_unknown() || !reply.body.contains(&xid.to_string());
        assert!(matches!(reply.status, 403 | 404) || reply.status == 200 && shows_nothing(), "{route}: {reply:?}");
        assert!(!reply.body.contains("secret"), "{route}: {reply:?}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_method_shows_a_frozen_saga_to_another_tenant_or_moves_it() {
    let service = WebService::start().await;
    let mut cluster = Cluster::start_with_config(&format!("approval = 'signal'\n{}", service.table("pay"))).await;
    let [own, other] = cluster.create_tenants(["shop", "bank"]);
    let known = start_saga(&cluster, &own, "approval");
    assert!(cluster.run(1, &["backup", &cluster.backup_file()]).status.success());
    let lost = start_saga(&cluster, &other, "approval");
    cluster.kill_nodes();
    cluster.start_restored().await;
    let [own, other] = cluster.create_tenants(["shop", "bank"]);
    check_hidden(&cluster, [&own, &other], known, "approval").await;
    for (token, xid) in [(&own, known), (&other, lost)] {
        // These change nothing.
        let reads = ["Transactions/Get", "Sagas/Find", "Branches/ReportSettled"];
        for (method, body) in requests_about(xid).into_iter().filter(|(method, _)| !reads.contains(method)) {
            for reply in call_each_way(&cluster, token, method, &body).await {
                let refused = reply.expect_err(method);
                assert!(
                    refused.message().contains("FROZEN") || refused.code() == Code::PermissionDenied,
                    "{method}: {refused}"
                );
            }
        }
        assert_eq!(cluster.client_with(token).get(xid).await.unwrap().state, State::Voting);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_method_shows_or_changes_the_saga_of_another_tenant() {
    let (service, api) = (WebService::start().await, Api::read());
    let config = format!("approval = 'signal'\n{}{}", service.table("pay"), service.table("mail"));
    let cluster = Cluster::start_single(&config).await;
    let [own, other] = cluster.create_tenants(["shop", "bank"]);
    let cases = requests_about(cluster.client().new_xid());
    for method in multiplexed() {
        assert!(cases.keys().any(|name| name.ends_with(&format!("/{method:?}"))), "{method:?} needs a case");
    }
    // Its reply is empty. `holds::` shows that it changes nothing for another tenant.
    let has_case = |name: &str| cases.contains_key(name) || name == "Holds/Hold";
    for (name, method) in api.methods.iter().filter(|(name, _)| !has_case(name)) {
        if api.names_transaction(method.input_type()) && !method.client_streaming() && !method.server_streaming() {
            let reply = call(&cluster, &other, name, &[]).await;
            assert!(reply.is_err_and(|status| status.code() == Code::PermissionDenied), "{name} needs a case");
        }
    }

    service.answer("pay", Answer::With(200, r#"{"iban": "a secret"}"#));
    service.answer("mail", Answer::With(422, "a secret"));
    for (last, state) in [("approval", State::Voting), ("pay", State::Ended), ("mail", State::Ended)] {
        let xid = start_saga(&cluster, &own, last);
        cluster.wait_for_state(xid, state).await;
        check_hidden(&cluster, [&own, &other], xid, last).await;
        assert_eq!(cluster.client_with(&own).get(xid).await.unwrap().state, state);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_method_tells_a_tenant_that_its_expired_commit_never_began() {
    let timeouts = "[timeouts]\nvote = '2s'\nmax_vote = '2s'\ntransaction = '2s'\ngrace = '2500ms'\n";
    let cluster = Cluster::start_single(&format!("[retention]\noutcomes = '3s'\nlifetime = '3s'\n{timeouts}")).await;
    let [token] = cluster.create_tenants(["shop"]);
    let client = cluster.client_with(&token);
    // An outcome is dropped up to a minute after it has expired. Then nothing tells it from an xid that was never used.
    let xid = client.new_xid();
    let is_expired = async || {
        assert_eq!(commit(client.transaction(), &["seats"], "1").await.outcome, Outcome::Committed);
        cluster.client().get(xid).await.unwrap().state == State::Expired
    };
    tokio::time::sleep(std::time::Duration::from_secs(6)).await;
    cluster.wait_until("it has expired", is_expired).await;
    assert_eq!(client.get(xid).await.unwrap().state, State::Expired);
    for (method, body) in requests_about(xid).into_iter().filter(|(method, _)| *method != "Transactions/Get") {
        for reply in call_each_way(&cluster, &token, method, &body).await {
            let refused = reply.expect_err(method);
            assert!(matches!(refused.code(), Code::OutOfRange | Code::PermissionDenied), "{method}: {refused}");
        }
    }
    for (route, reply) in every_route::ask_about(&cluster, &token, xid, "").filter(|(route, _)| route.contains("{xid}"))
    {
        assert!(matches!(reply.status, 403 | 410) || reply.ok()["state"] != "UNKNOWN", "{route}: {reply:?}");
    }
}
