//! The service that holds seats.

use rusqlite::{Connection, Error};
use serde::{Deserialize, Serialize};
use verdict_participant::{Done, StepCall, StepError, sqlite::StepHandler};

pub(crate) const SCHEMA: &str = "
    CREATE TABLE seats (seat TEXT PRIMARY KEY, state TEXT NOT NULL, held_by TEXT);
    INSERT INTO seats VALUES ('A3', 'free', NULL)";

#[derive(Debug, Deserialize, Serialize)]
pub(crate) struct Hold {
    pub(crate) seat: String,
    /// Whether the compensation looks at who holds the seat.
    pub(crate) guarded: bool,
}

pub(crate) struct Seats;

impl StepHandler for Seats {
    type Input = Hold;

    fn run(&mut self, database: &Connection, call: &StepCall<Hold>) -> Result<Done, StepError<Error>> {
        let hold = "UPDATE seats SET state = 'held', held_by = ?1 WHERE seat = ?2 AND state = 'free'";
        if database.execute(hold, (call.key(), &call.input.seat))? == 0 {
            return Err(StepError::refused(format!("seat {} is taken", call.input.seat), "TAKEN"));
        }
        println!("seat {} held", call.input.seat);
        Ok(Done::nothing())
    }

    /// Between the step and its compensation others have changed the seat. So the guard changes it only if this booking
    /// still holds it.
    fn undo(&mut self, database: &Connection, call: &StepCall<Hold>) -> Result<(), Error> {
        let Hold { seat, guarded } = &call.input;
        let released = if *guarded {
            let release = "UPDATE seats SET state = 'free', held_by = NULL WHERE seat = ?1 AND held_by = ?2";
            database.execute(release, (seat, call.key()))?
        } else {
            database.execute("UPDATE seats SET state = 'free', held_by = NULL WHERE seat = ?1", [seat])?
        };
        if released > 0 {
            println!("seat {seat} released");
        }
        Ok(())
    }
}

pub(crate) fn put_on_sale(database: &Connection, seat: &str) -> Result<(), Error> {
    database.execute("INSERT OR REPLACE INTO seats VALUES (?1, 'free', NULL)", [seat]).map(drop)
}

/// Cancels the trip of a seat that is held. Returns false if it is not held yet.
pub(crate) fn cancel_trip(database: &Connection, seat: &str) -> Result<bool, Error> {
    let cancel = "UPDATE seats SET state = 'cancelled', held_by = NULL WHERE seat = ?1 AND state = 'held'";
    Ok(database.execute(cancel, [seat])? == 1)
}
