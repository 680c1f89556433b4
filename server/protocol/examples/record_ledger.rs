//! Records random logs with all commands, and what this program's ledger makes of them. The test `releases` replays the
//! recording of each release.
//!
//! Usage: `record_ledger FILE [NUMBER_OF_LOGS]`

use std::{env, error::Error, fs};

use sha2::{Digest as _, Sha256};
use verdict_protocol::{
    Command, Entry, Fact, KnownIdentity, KnownServer, LostCommit, Origin, ServerRecord, Survival, VersionedEntry,
    apply_versioned, encode_response, *,
};

const ENTRIES: u64 = 100;
const SNAPSHOT_EVERY: u64 = 10;
const START_MS: u64 = 1_700_000_000_000;

fn main() -> Result<(), Box<dyn Error>> {
    let file = env::args().nth(1).ok_or("usage: record_ledger FILE [NUMBER_OF_LOGS]")?;
    let mut logs = Vec::new();
    for seed in 0..env::args().nth(2).map_or(Ok(24), |count| count.parse())? {
        let mut author = Author { state: seed, now: START_MS, xids: Vec::new(), ledger: Ledger::new() };
        let mut log = Vec::new();
        for index in 1..=ENTRIES {
            let entry = VersionedEntry::new(ClusterVersion::HIGHEST, author.entry());
            let applied = apply_versioned(&mut author.ledger, index, &entry);
            let sections = author.ledger.snapshot().sections().into_iter().filter(|_| index % SNAPSHOT_EVERY == 0);
            let sections: Vec<_> = sections.map(|(id, body)| (id, body())).collect();
            let events = Sha256::digest(format!("{applied:?}"))[..4].to_vec();
            log.push((entry.encode(), encode_response(&applied.answers), events, sections));
        }
        logs.push(log);
    }
    Ok(fs::write(file, postcard::to_vec(&logs)?)?)
}

/// Draws entries. Limits are low and times short, so that a short log reaches them.
struct Author {
    state: u64,
    now: u64,
    xids: Vec<Xid>,
    ledger: Ledger,
}

impl Author {
    fn below(&mut self, bound: u8) -> u8 {
        self.state += 1 << 32;
        Sha256::digest(self.state.to_be_bytes())[0] % bound
    }

    fn pick<T: Clone>(&mut self, choices: &[T]) -> T {
        choices[usize::from(self.below(u8::MAX)) % choices.len()].clone()
    }

    fn flag(&mut self) -> bool {
        self.below(2) == 0
    }

    fn rarely<T>(&mut self, draw: impl FnOnce(&mut Self) -> T) -> Option<T> {
        (self.below(3) == 0).then(|| draw(self))
    }

    fn name<T: TryFrom<String, Error = IdError>>(&mut self) -> T {
        self.pick(&["a", "b", "c"]).to_owned().try_into().expect("a valid name")
    }

    /// An open transaction, a recent one, or a new one that may come from the future or have expired.
    fn xid(&mut self, new_in_ten: u8) -> Xid {
        let open: Vec<Xid> = self.ledger.open().map(|(xid, _)| xid).collect();
        if self.xids.is_empty() || self.below(10) < new_in_ten {
            let created = self.now.saturating_add_signed(self.pick(&[0, 0, 0, 0, 0, 0, 0, 500, 5_000, -30_000]));
            self.xids.insert(0, Xid::new(LogTime::from_millis(created), 0, self.xids.len() as u64));
            self.xids[0]
        } else if open.is_empty() || self.below(8) == 0 {
            let age = usize::from(self.below(8));
            self.xids[age % self.xids.len()]
        } else {
            self.pick(&open)
        }
    }

    fn branch_id(&mut self) -> BranchId {
        BranchId { xid: self.xid(0), number: self.pick(&[1, 1, 2, 2, 3]) }
    }

    fn branches(&mut self) -> Vec<NewBranch> {
        let payload = vec![u8::from(self.below(20) == 0)];
        let numbered = (1..).zip(["a", "b", "a", "c"]).take(self.pick(&[0, 1, 1, 2, 2, 2, 2, 3, 3, 4]));
        numbered
            .map(|(number, name)| NewBranch {
                number,
                resource: name.try_into().expect("a valid name"),
                payload: payload.clone().into(),
            })
            .collect()
    }

    fn vote(&mut self) -> Vote {
        self.pick(&[Vote::Prepared, Vote::Prepared, Vote::Prepared, Vote::Prepared, Vote::ReadOnly, Vote::Refused])
    }

    fn client_vote(&mut self) -> ClientVote {
        ClientVote {
            vote: self.vote(),
            reason: self.rarely(Self::reason),
            proven: self.below(6) > 0,
            may_be_prepared: self.flag(),
        }
    }

    fn reason(&mut self) -> Reason {
        let code = self.pick(&[ReasonCode::Deadline, ReasonCode::Timeout, ReasonCode::Rollback, ReasonCode::Refused]);
        Reason { code, text: "no".to_owned(), source_code: "N".to_owned(), retryable: self.flag() }
    }

    fn settlement(&mut self) -> Settlement {
        use Settlement::{Done, HeuristicCommit, HeuristicHazard, HeuristicMixed, HeuristicRollback};
        self.pick(&[Done, HeuristicCommit, HeuristicRollback, HeuristicMixed, HeuristicHazard])
    }

    fn session(&mut self) -> SessionRef {
        SessionRef { name: self.name(), epoch: self.pick(&[1, 1, 1, 2]) }
    }

    fn rules(&mut self) -> Rules {
        Rules {
            retention_ms: 3_000,
            max_lifetime_ms: 2_000,
            longest_lifetime_ms: 9_000,
            max_skew_ms: 1_100,
            bucket_ms: 1_000,
            max_open: self.pick(&[2, 4, 8]),
            max_branches: 3,
            max_open_per_resource: self.pick(&[2, 5, 50]),
            key_retention_ms: 4_000,
            max_keys: self.pick(&[2, 9]),
            max_sessions: self.pick(&[2, 7]),
        }
    }

    fn settings(&mut self) -> Settings {
        let tenant = Tenant {
            clients: ["till".to_owned()].into(),
            resources: [self.name()].into(),
            quotas: [(self.pick(&Limit::ALL), 1)].into(),
            max_calls: Some(7),
            max_calls_per_second: Some(8),
        };
        Settings {
            rules: self.rules(),
            resources: [(self.name(), self.pick(&["stream", "database"]).to_owned())].into(),
            tenants: self.rarely(|author| (author.name(), tenant)).into_iter().collect(),
            blocked: [Caller { role: self.pick(&Role::ALL), name: "old".to_owned() }].into(),
            tokens: [("ci".to_owned(), Token::issue(Role::Reader, "ci", [5; 32]).0)].into(),
            timeouts: Timeouts::DEFAULT,
        }
    }

    fn result(&mut self) -> Vec<u8> {
        vec![b'r'; self.pick(&[0, 0, 3, 3, 3, 3, 257])]
    }

    fn plan(&mut self) -> SagaPlan {
        use StepKind::{Pivot, Retriable, Step};
        let kinds = self.pick(&[[Step, Step, Step], [Step, Pivot, Retriable], [Pivot, Retriable, Step]]);
        let retry = RetryPolicy { first_pause_ms: 1, longest_pause_ms: 2, give_up_after_ms: 3 };
        let step = |(branch, kind): (NewBranch, _)| PlannedStep {
            order: StepOrder { kind, after: (1..branch.number).collect(), retry },
            branch,
        };
        let steps = self.branches().into_iter().zip(kinds).map(step).collect();
        let (key, undo_at_once, sender_commits) = (self.rarely(Self::name), self.flag(), self.below(8) == 0);
        SagaPlan { steps, time_limit_ms: 1_500, key, undo_at_once, sender_commits }
    }

    fn entry(&mut self) -> Entry {
        self.now += if self.below(40) == 0 { 20_000 } else { self.below(250).into() };
        if self.below(30) == 0 {
            let (number, is_doubted) = (self.pick(&[1, 2]), self.flag());
            let identity = KnownIdentity { number, found: "7/1".to_owned(), is_doubted, used_confirmation: None };
            let commands = vec![Command::RecordIdentity { resource: self.name(), identity }];
            return Entry { at: LogTime::from_millis(self.now), commands };
        }
        if self.below(30) == 0 {
            let (resource, at) = (self.name(), LogTime::from_millis(self.now));
            let server = KnownServer {
                number: self.pick(&[1, 2]),
                former_names: vec!["7/1".to_owned()],
                ..KnownServer::default()
            };
            let branches = vec![(1, self.name(), self.pick(&[Survival::Lost, Survival::Unclear]))];
            let commits = vec![(self.xid(0), LostCommit { key: self.rarely(Self::name), decided_at: at, branches })];
            let record = ServerRecord { commits, ..ServerRecord::new(resource, server) };
            return Entry { at, commands: vec![Command::RecordServer(Box::new(record))] };
        }
        let count = self.below(4);
        Entry { at: LogTime::from_millis(self.now), commands: (0..=count).map(|_| self.command()).collect() }
    }

    fn command(&mut self) -> Command {
        let note = OperatorNote { who: "op".to_owned(), why: "test".to_owned() };
        let (timeout_ms, force) = (self.pick(&[1_000, 20_000]), self.below(4) > 0);
        let tenant = self.rarely(Self::name);
        if self.ledger.cluster().is_none() && force {
            return Command::InitCluster {
                cluster: ClusterId([3; 16]),
                secret: Secret([4; 32]),
                settings: self.settings(),
            };
        }
        match self.below(45) {
            0..3 => {
                let (key, session) = (self.rarely(Self::name), self.flag().then(|| self.session()));
                Command::Begin { xid: self.xid(8), timeout_ms, key, session, tenant }
            }
            3..5 => Command::Enlist { xid: self.xid(4), branches: self.branches(), timeout_ms, tenant },
            5..12 => {
                let (delegate, session) = (self.rarely(|author| author.pick(&[1, 2])), self.rarely(Self::session));
                let branches = self.branches().into_iter();
                let branches = branches
                    .map(|branch| ListedBranch { branch, vote: self.flag().then(|| self.client_vote()) })
                    .collect();
                Command::Prepare { xid: self.xid(4), branches, vote_timeout_ms: timeout_ms, delegate, session, tenant }
            }
            12..21 => {
                let output = StepOutput { result: self.result(), no_confirm: self.flag() };
                Command::Vote { branch: self.branch_id(), vote: self.vote(), reason: self.rarely(Self::reason), output }
            }
            21 => Command::Abort { xid: self.xid(2), reason: self.reason() },
            22 => Command::PresumeAbort { xid: self.xid(5) },
            23..29 => {
                let item = |_| SettledItem {
                    branch: self.branch_id(),
                    settlement: self.rarely(Self::settlement).unwrap_or(Settlement::Done),
                };
                Command::Settled { items: (0..2).map(item).collect() }
            }
            29..31 => Command::OpenSession { name: self.name(), instance: Instance([self.pick(&[0, 0, 0, 0, 1]); 16]) },
            31..34 => {
                let conclusions = [Conclusion::Committed(self.result()), Conclusion::Fenced(self.rarely(Self::reason))];
                Command::Conclude { branch: self.branch_id(), conclusion: self.pick(&conclusions) }
            }
            34..38 => {
                let BranchId { xid, number } = self.branch_id();
                let decide =
                    self.rarely(|author| Resolution::Decide(author.pick(&[Outcome::Committed, Outcome::Aborted])));
                let resolution = decide.unwrap_or(Resolution::Settle { number, settlement: self.settlement() });
                Command::Resolve { xid, resolution, note, force, seen: None }
            }
            38..40 => Command::Submit { xid: self.xid(8), plan: self.plan(), tenant, keep_aborted: false },
            40 => Command::RecordClockOffset { offset_ms: self.pick(&[0, 0, 6_000, -6_000]) },
            41 => {
                let based_on = if force { self.ledger.settings_version() } else { 0 };
                Command::ChangeSettings { based_on, settings: self.settings(), note, summary: "all".to_owned() }
            }
            42 if force => Command::Audit {
                note,
                action: "retried".to_owned(),
                fact: self.rarely(|it| Fact::LateDoubt(BranchId { xid: it.xid(0), number: 1 })),
            },
            42 => Command::CheckOrigins {
                xid: self.xid(0),
                origins: vec![Origin { number: 1, resource: self.name(), server: "7/1".to_owned() }],
            },
            _ => Command::Forget { xid: self.xid(0), note, force },
        }
    }
}
