//! Reads the bookings: a CSV file with the columns order_id, customer, trip, seats and price_cents.

use std::path::{Path, PathBuf};

use thiserror::Error;

use super::services::Order;

const DEFAULT: &str = include_str!("../../../examples/bookings.csv");

#[derive(Clone, Debug)]
pub(super) struct Line {
    /// The line number in the file. The header is line 1.
    pub(super) number: u64,
    pub(super) order: Order,
}

#[derive(Debug, Error)]
pub enum BookingsError {
    #[error("--bookings: cannot read {}", path.display())]
    Read {
        path: PathBuf,
        #[source]
        source: std::io::Error,
    },
    #[error("{file}: {source}; the header and each line need order_id,customer,trip,seats,price_cents")]
    Csv {
        file: String,
        #[source]
        source: csv::Error,
    },
    #[error("{file}: line {line}: {problem}")]
    Line { file: String, line: u64, problem: &'static str },
    #[error("{file}: contains no booking")]
    Empty { file: String },
}

/// Reads `path`, or the built-in bookings.
pub(super) fn read(path: Option<&Path>) -> Result<Vec<Line>, BookingsError> {
    match path {
        None => parse("examples/bookings.csv", DEFAULT),
        Some(path) => {
            let text = verdict_types::read_text(path)
                .map_err(|source| BookingsError::Read { path: path.to_owned(), source })?;
            parse(&path.display().to_string(), &text)
        }
    }
}

fn parse(file: &str, text: &str) -> Result<Vec<Line>, BookingsError> {
    let csv_error = |source| BookingsError::Csv { file: file.to_owned(), source };
    // Spreadsheets choose the separator by the user's country.
    let delimiter = text.bytes().find(|byte| b",;\t".contains(byte)).unwrap_or(b',');
    let mut reader = csv::ReaderBuilder::new().delimiter(delimiter).trim(csv::Trim::All).from_reader(text.as_bytes());
    let header: csv::StringRecord = reader.headers().map_err(csv_error)?.iter().map(str::to_lowercase).collect();
    let mut lines = Vec::new();
    for record in reader.records() {
        let record = record.map_err(csv_error)?;
        let number = record.position().map_or(0, csv::Position::line);
        let invalid = |problem| Err(BookingsError::Line { file: file.to_owned(), line: number, problem });
        for (column, value) in header.iter().zip(&record) {
            match (column, value.parse::<u32>()) {
                ("seats", Err(_)) => return invalid("seats must be a whole number, such as 4"),
                ("price_cents", Err(_)) => return invalid("price_cents must be a whole number, such as 3000"),
                _ => {}
            }
        }
        let order: Order = record.deserialize(Some(&header)).map_err(csv_error)?;
        if order.order_id.is_empty() || order.customer.is_empty() || order.trip.is_empty() {
            return invalid("order_id, customer and trip must not be empty");
        }
        if order.order_id.len().max(order.customer.len()).max(order.trip.len()) > 200 {
            return invalid("order_id, customer and trip must have at most 200 bytes");
        }
        if order.seats == 0 {
            return invalid("seats must be above 0");
        }
        lines.push(Line { number, order });
    }
    if lines.is_empty() {
        return Err(BookingsError::Empty { file: file.to_owned() });
    }
    Ok(lines)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "a test")]

    use std::collections::BTreeMap;

    use super::*;

    #[test]
    fn the_default_file_has_each_reason_for_an_abort() {
        let lines = read(None).unwrap();
        assert!((1_900..=2_100).contains(&lines.len()), "{}", lines.len());
        let (mut orders, mut trips, mut customers) = (BTreeMap::new(), BTreeMap::new(), BTreeMap::new());
        for Line { order, .. } in &lines {
            *orders.entry(&order.order_id).or_insert(0) += 1;
            *trips.entry(&order.trip).or_insert(0) += order.seats;
            *customers.entry(&order.customer).or_insert(0) += order.price_cents;
        }
        assert!(orders.values().any(|times| *times > 1), "a repeated order id");
        assert!(trips.values().any(|seats| *seats > 50), "a sold-out trip");
        assert!(customers.values().any(|cents| *cents > 25_000), "a balance too low");
    }

    #[test]
    fn the_way_a_spreadsheet_saves_the_file_changes_nothing() {
        let parsed = |text: &str| format!("{:?}", parse("b.csv", text).unwrap());
        let plain = parsed("order_id,customer,trip,seats,price_cents\nA,\"b,c\",d,1,2\n");
        for separator in [",", ";", "\t"] {
            let saved = "Order_ID|CUSTOMER|Trip|seats|price_cents\nA|\"b,c\"|d|1|2\n";
            assert_eq!(parsed(&saved.replace('|', separator)), plain);
        }
    }

    #[test]
    fn errors_name_the_line() {
        for (text, expected) in [
            ("", "no booking"),
            ("order_id,customer,trip,seats,price_cents\n", "no booking"),
            ("order_id,customer,trip,seats\na,b,c,1\n", "price_cents"),
            ("order_id,customer,trip,seats,price_cents\na,b,c,4.0,1\n", "line 2: seats must be a whole number"),
            ("order_id,customer,trip,seats,price_cents\na,b,c,1,1\na,b,c,0,1\n", "line 3: seats"),
            ("order_id,customer,trip,seats,price_cents\n,b,c,1,1\n", "line 2: order_id"),
            ("order_id,customer,trip,seats,price_cents\na,b\n", "line: 2"),
        ] {
            let error = parse("b.csv", text).unwrap_err().to_string();
            assert!(error.contains(expected) && error.starts_with("b.csv"), "{text:?}: {error}");
        }
    }
}
