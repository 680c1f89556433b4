//! The types that the crates of Verdict share among themselves. They are not offered to users: any release may change
//! or remove them. Where the crate's root has a type of the same name, that one is a frozen copy for released programs.

pub use verdict_types::{ServerMark, Survival};

pub use crate::{
    command::{Answer, Command, Entry, Refusal, decode_response, encode_response},
    coordinator::{Coordinator, Effect, Event, Reply, Request, retries::work_timeout_reason},
    formats::{
        codec::VersionedEntry,
        digest::branches_digest,
        snapshot::{add_tables, read_sections},
        upgrade::apply_versioned,
    },
    ledger::{
        Applied,
        aborting::needs_holds,
        apply,
        claims::{Claim, WorkDigest, holds_its_key},
        failovers::{
            KnownServer, Losses, LostCommit, ServerChange, ServerRecord, Sighting, Tenure, UnclearPeriod, known_server,
            losses, take_ended_commits,
        },
        identities::{KnownIdentity, known_identity},
        keys::longest_key_life_ms,
        refusal_of_new,
        tenants::{Owner, owner},
        usage::{bytes_beside, refusal_of_postdated},
    },
    resource::{Endpoint, ResourceKind},
    restore::{
        backup::{
            is_whole_table, open_backup, open_split_backup, open_without_tables, table_names, write_backup,
            write_split_backup,
        },
        thaw::{is_thawed_without_list, thawed_transactions},
    },
    saga::{
        built_in::timer_delay_ms,
        notes::{AtAbort, KeyForm, NamedTexts, Parking, RequestForm, Skip, StepNote, StepNotes, callable_since},
        plan::check_plan,
        reasons::{NEVER_SENT, name_refusal},
        remarks::may_be_presumed,
    },
    sealed::{CACHED_BLOCKS, Prefetch, Source, Unloading, check_table, finish_reads, has_expired_tables, is_table},
    secret::CredentialCache,
};
