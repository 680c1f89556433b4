//! The modules of release 0.1.0 that are now in `verdict-participant`.

#[doc(hidden)]
pub use verdict_participant::conformance;

#[doc(hidden)]
pub mod participant {
    pub use verdict_client::with_causes;
    pub use verdict_participant::*;

    #[doc(hidden)]
    #[deprecated(note = "use `verdict_participant::InquiryError`")]
    pub type NoOrder = verdict_participant::InquiryError;

    pub mod rules {
        pub use verdict_participant::rules::*;

        #[doc(hidden)]
        #[deprecated(note = "use `verdict_participant::rules::OnOnePhase`")]
        pub type OnConclude = verdict_participant::rules::OnOnePhase;

        #[doc(hidden)]
        #[deprecated(note = "use `conclusion`")]
        pub fn concluded(record: Record) -> verdict_client::Conclusion {
            conclusion(record)
        }

        #[doc(hidden)]
        #[deprecated(note = "use `on_one_phase`")]
        pub fn on_conclude(record: Option<Record>, expired: bool, fence: bool) -> OnOnePhase {
            on_one_phase(record, expired, fence)
        }
    }
}

#[doc(hidden)]
pub mod resource {
    pub use verdict_participant::Reservation;
    #[cfg(feature = "sqlite")]
    pub use verdict_participant::sqlite;

    pub mod memory {
        pub use verdict_participant::memory::*;

        // Rust cannot deprecate the second name of a trait.
        #[doc(hidden)]
        pub use verdict_participant::memory::MemoryService as Ledger;
    }

    #[cfg(feature = "mysql")]
    pub mod mysql {
        pub use verdict_participant::mysql::*;

        #[doc(hidden)]
        #[deprecated(note = "use `verdict_participant::mysql::XaSession`")]
        pub type Session = verdict_participant::mysql::XaSession;

        #[doc(hidden)]
        #[deprecated(note = "use `verdict_participant::mysql::XaConnection`")]
        pub type Working<'a> = verdict_participant::mysql::XaConnection<'a>;
    }

    #[cfg(feature = "postgres")]
    pub mod postgres {
        pub use verdict_participant::postgres::*;

        #[doc(hidden)]
        #[deprecated(note = "use `verdict_participant::postgres::XaSession`")]
        pub type Session = verdict_participant::postgres::XaSession;
    }

    pub mod xa {
        pub use verdict_participant::xa::*;

        #[doc(hidden)]
        #[deprecated(note = "use `verdict_participant::xa::XaOutcome`")]
        pub type Fate = verdict_participant::xa::XaOutcome;

        #[doc(hidden)]
        #[deprecated(note = "use `verdict_participant::xa::CheckResult`")]
        pub type Finding = verdict_participant::xa::CheckResult;

        #[doc(hidden)]
        #[deprecated(note = "use `verdict_participant::xa::Severity`")]
        pub type Grade = verdict_participant::xa::Severity;

        #[doc(hidden)]
        #[deprecated(note = "use `verdict_participant::xa::PreparedBranch`")]
        pub type Held = verdict_participant::xa::PreparedBranch;
    }
}
