//! Orders that call services, with the client's own code on both sides. Each order commits all its lines once, or none.

use std::{collections::BTreeMap, io, sync::Arc, time::Duration};

use bytes::Bytes;
use futures_util::future::{BoxFuture, join_all};
use http::{HeaderMap, HeaderValue};
use madsim::runtime::{Handle, NodeHandle};
use parking_lot::Mutex;
use rand::{RngExt as _, SeedableRng as _, rngs::StdRng};
use tokio::time::{sleep, timeout};
use verdict_client::{
    AtomicError, BranchId, LocalBranch, NotAnswered, Outcome, Settled, Transaction, Verdict, Voted,
    services::OutgoingCall,
};

use super::{World, database::Server, name};
use crate::{history::now, randomness::pick, script_nodes::connect};

type WorkError = Box<dyn std::error::Error + Send + Sync>;

const SECOND: Duration = Duration::from_secs(1);
/// How long a caller waits for the rows of its services.
const SETTLE_LIMIT: Duration = Duration::from_secs(3);

/// What happens to a call.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Fate {
    Arrives,
    /// A proxy sends it twice, and returns the second reply.
    Repeated,
    /// The first attempt cannot connect, and the second one arrives.
    Reconnects,
    NoConnection,
    ReplyLost,
    /// It arrives after the caller has given up.
    Late,
    /// The caller gets the service's previous reply.
    Cached,
}

const HARMLESS: [Fate; 3] = [Fate::Arrives, Fate::Repeated, Fate::Reconnects];
const FATAL: [Fate; 4] = [Fate::NoConnection, Fate::ReplyLost, Fate::Late, Fate::Cached];

/// A call, which writes one line and may make calls itself.
#[derive(Clone, Debug)]
struct Line {
    id: u64,
    resource: &'static str,
    fate: Fate,
    inner: Vec<Line>,
}

impl Line {
    fn draw(random: &mut StdRng, may_nest: bool) -> Self {
        let fate = if random.random_bool(0.12) { *pick(random, &FATAL) } else { *pick(random, &HARMLESS) };
        let inner = (may_nest && random.random_bool(0.3)).then(|| Self::draw(random, false));
        Self {
            id: random.random(),
            resource: *pick(random, &["bank", "shop"]),
            fate,
            inner: inner.into_iter().collect(),
        }
    }

    fn with_inner(&self) -> impl Iterator<Item = &Self> {
        std::iter::once(self).chain(&self.inner)
    }
}

#[derive(Clone)]
struct Shop {
    databases: BTreeMap<&'static str, Server>,
    machine: NodeHandle,
    /// The client on that machine.
    verdict: Verdict,
    /// The branches that have written each line.
    written: Arc<Mutex<Vec<(u64, BranchId)>>>,
    last_reply: Arc<Mutex<Option<HeaderValue>>>,
}

impl Shop {
    fn write(&self, transaction: &mut Transaction, line: &Line) -> Result<(), WorkError> {
        let branch = transaction.add(name(line.resource), Bytes::new())?;
        self.written.lock().push((line.id, branch));
        let session = Session(Arc::clone(&self.databases[line.resource]));
        Ok(transaction.drive_locally(branch.number, Arc::new(session))?)
    }

    /// Runs a request on the service's machine, even if nobody waits for the reply.
    fn serve(&self, headers: HeaderMap, line: Line, delay: Duration) -> BoxFuture<'static, HeaderValue> {
        let shop = self.clone();
        let reply = self.machine.spawn(async move {
            sleep(delay).await;
            let call = match shop.verdict.join(&headers).await {
                Ok(call) => call.expect("it has a context"),
                Err(error) => return error.votes(),
            };
            let verdict = shop.verdict.clone();
            let work = async move |transaction: &mut Transaction| {
                shop.write(transaction, &line)?;
                shop.call_all(line.inner).await;
                Ok(())
            };
            drop(call.run(verdict.atomic(work)).await);
            call.prepare().await.unwrap_or_else(|refusal| refusal)
        });
        Box::pin(async { reply.await.expect("the service's machine stays up") })
    }

    /// Each failure has a fallback, so only the client can notice it.
    fn call_all(self, lines: Vec<Line>) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            for line in lines {
                drop(self.call(line).await);
            }
        })
    }

    async fn call(&self, line: Line) -> Result<(), WorkError> {
        let begin = async || {
            let call = OutgoingCall::begin(line.resource).await?.expect("it runs in a transaction");
            Ok::<_, WorkError>(call.identified_by(line.id))
        };
        let refused = io::Error::from(io::ErrorKind::ConnectionRefused);
        if line.fate == Fate::Reconnects {
            drop(begin().await?.fail(&refused));
        }
        let call = begin().await?;
        let send = |delay| self.serve(call.headers(), line.clone(), delay);
        let votes = match line.fate {
            Fate::Arrives | Fate::Reconnects => Some(send(Duration::ZERO).await),
            Fate::Repeated => join_all([send(Duration::ZERO), send(Duration::ZERO)]).await.pop(),
            Fate::Cached => self.last_reply.lock().clone(),
            Fate::NoConnection => return Err(call.fail(&refused).into()),
            Fate::ReplyLost => {
                send(Duration::ZERO).await;
                return Err(call.fail(&io::Error::from(io::ErrorKind::ConnectionReset)).into());
            }
            Fate::Late => Some(timeout(SECOND / 10, send(SECOND * (line.id % 30) as u32 / 10 + SECOND / 9)).await?),
        };
        self.last_reply.lock().clone_from(&votes);
        Ok(call.end(votes.as_ref()).await?)
    }

    fn count_commits(&self, line: &Line) -> usize {
        let database = self.databases[line.resource].lock();
        let is_committed = |branch| database.ended.get(branch) == Some(&Outcome::Committed);
        self.written.lock().iter().filter(|(id, branch)| *id == line.id && is_committed(branch)).count()
    }
}

#[derive(Debug)]
struct Session(Server);

#[tonic::async_trait]
impl LocalBranch for Session {
    async fn prepare(&self, branch: BranchId) -> Result<Voted, NotAnswered> {
        sleep(Duration::from_millis(1)).await;
        self.0.lock().prepared.insert(branch);
        Ok(Voted::PREPARED)
    }

    async fn settle(&self, branch: BranchId, outcome: Outcome) -> Result<Settled, NotAnswered> {
        let mut database = self.0.lock();
        if database.prepared.remove(&branch) {
            database.ended.insert(branch, outcome);
        }
        Ok(Settled::DONE)
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Weather {
    Calm,
    SlowCommits,
    Kills,
}

#[derive(Clone, Debug)]
struct Order {
    own: Line,
    calls: Vec<Line>,
    /// Between the calls and the commit.
    pause: Duration,
    weather: Weather,
}

impl Order {
    fn draw(random: &mut StdRng, weather: Weather) -> Self {
        let own = Line { fate: Fate::Arrives, ..Line::draw(random, false) };
        let calls = (0..random.random_range(1..4)).map(|_| Line::draw(random, true)).collect();
        let longest_pause_ms = if random.random_bool(0.25) { 4_000 } else { 100 };
        Self { own, calls, pause: Duration::from_millis(random.random_range(0..longest_pause_ms)), weather }
    }

    fn lines(&self) -> impl Iterator<Item = &Line> {
        self.calls.iter().chain([&self.own]).flat_map(Line::with_inner)
    }

    /// `None` if the caller does not learn the outcome.
    async fn place(self, shop: Shop, seed: u64) -> Option<Outcome> {
        let verdict = connect(1..=3, seed, 0);
        let worked_until = Arc::new(Mutex::new(now()));
        let (order, own_shop, until) = (self.clone(), shop.clone(), Arc::clone(&worked_until));
        let work = async move |transaction: &mut Transaction| {
            own_shop.write(transaction, &order.own)?;
            own_shop.call_all(order.calls).await;
            sleep(order.pause).await;
            *until.lock() = now();
            Ok(())
        };
        let outcome = match verdict.atomic(work).await {
            Ok(()) => Outcome::Committed,
            Err(AtomicError::Aborted { .. }) => Outcome::Aborted,
            Err(_) => return None,
        };
        let took = now() - *worked_until.lock();
        if outcome == Outcome::Committed && took < SETTLE_LIMIT {
            assert!(self.lines().all(|line| shop.count_commits(line) == 1), "rows are missing at the commit: {self:?}");
        }
        assert!(self.weather != Weather::Calm || took < SECOND / 2, "the commit took {took:?}: {self:?}");
        Some(outcome)
    }

    fn check(&self, shop: &Shop, outcome: Option<Outcome>) {
        let commits: Vec<_> = self.lines().map(|line| shop.count_commits(line)).collect();
        let expected = outcome.map_or(commits[0].min(1), |outcome| usize::from(outcome == Outcome::Committed));
        assert!(commits.iter().all(|count| *count == expected), "{outcome:?} with {commits:?}: {self:?}");
        let is_healthy = self.weather != Weather::Kills && self.lines().all(|line| HARMLESS.contains(&line.fate));
        assert!(!is_healthy || outcome == Some(Outcome::Committed), "a healthy order is {outcome:?}: {self:?}");
    }
}

pub(super) async fn run(mut random: StdRng) {
    let world = World::start(&mut random).await;
    let machine = Handle::current().create_node().ip([10, 3, 4, 1].into()).build();
    let seed = random.random();
    let verdict = machine.spawn(async move { connect(1..=3, seed, 0) }).await.expect("the machine stays up");
    let (written, last_reply) = Default::default();
    let shop = Shop { databases: world.databases.clone(), machine, verdict, written, last_reply };
    let mut ends = Vec::new();
    for (round, weather) in (0..).zip([Weather::Calm, Weather::SlowCommits, Weather::Kills, Weather::Kills]) {
        let orders: Vec<_> = (0..8).map(|_| Order::draw(&mut random, weather)).collect();
        let machines = (1..=8).map(|number| Handle::current().create_node().ip([10, 4, round, number].into()).build());
        let machines: Vec<_> = machines.collect();
        let place =
            |(order, machine): (&Order, &NodeHandle)| machine.spawn(order.clone().place(shop.clone(), random.random()));
        let placed: Vec<_> = orders.iter().zip(&machines).map(place).collect();
        disturb(&world, weather, &machines[..2], &mut StdRng::from_rng(&mut random)).await;
        ends.extend(orders.into_iter().zip(join_all(placed).await.into_iter().map(|end| end.ok().flatten())));
    }
    sleep(SECOND * 10).await;
    for (resource, database) in &shop.databases {
        assert!(database.lock().prepared.is_empty(), "branches stay prepared in {resource}");
    }
    ends.iter().for_each(|(order, outcome)| order.check(&shop, *outcome));
}

async fn disturb(world: &World, weather: Weather, callers: &[NodeHandle], random: &mut StdRng) {
    match weather {
        Weather::Calm => {}
        Weather::SlowCommits => {
            world.databases["shop"].lock().blocks_commits = true;
            sleep(SECOND * 2).await;
            world.databases["shop"].lock().blocks_commits = false;
        }
        Weather::Kills => {
            let leader = world.verdict.cluster_status().await.expect("a node answers").leader.unwrap_or(1);
            let (node, disk) = &world.nodes[usize::try_from(leader - 1).expect("there are three")];
            for machine in [&callers[0], node, &callers[1]] {
                sleep(Duration::from_millis(random.random_range(0..100))).await;
                Handle::current().kill(machine.id());
            }
            disk.crash(random);
            sleep(SECOND * 2).await;
            Handle::current().restart(node.id());
        }
    }
}
