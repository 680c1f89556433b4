//! How large a memory of message ids is, and which repeated messages it catches.

use std::time::Duration;

use verdict_outbox::Window;

/// Messages in a second, the bytes of a remembered id, and copies of the database.
const RATE: u64 = 2000;
const BYTES: u64 = 100;
const COPIES: u64 = 2;

const HOUR: Duration = Duration::from_secs(3600);
const DAY: Duration = Duration::from_secs(24 * 3600);

pub(crate) fn run() {
    // Pauses of 1, 2, 4 … 512 seconds.
    let retries = Duration::from_secs((0..10).map(|attempt| 1 << attempt).sum());
    let none = Window { retries, outage: Duration::ZERO, redrive: Duration::ZERO, replay: Duration::ZERO };
    let outage = Window { outage: 6 * HOUR, ..none };
    let reasons = [
        ("retries", none),
        ("a consumer that was down for 6 h", outage),
        ("dead letters after 2 d, a replay of 3 d", Window { redrive: 2 * DAY, replay: 3 * DAY, ..outage }),
    ];
    println!("{:>6} {:>13} {:>9}  catches", "window", "ids", "size");
    for (name, window) in [("5 min", Duration::from_secs(300)), ("1 h", HOUR), ("1 d", DAY), ("7 d", 7 * DAY)] {
        let ids = RATE * window.as_secs();
        let caught: Vec<_> =
            reasons.iter().filter(|(_, needed)| needed.total() <= window).map(|(name, _)| *name).collect();
        let caught = if caught.is_empty() { "nothing".to_owned() } else { caught.join(", ") };
        println!("{name:>6} {ids:>13} {:>6.2} GB  {caught}", (ids * BYTES * COPIES) as f64 / 1e9);
    }
    let rows = 400 * 48;
    println!(
        "\nOne position for each of 400 producers in each of 48 partitions: {rows} rows, {} kB,",
        rows * 32 / 1000
    );
    println!("whatever the window. That works for a log that a consumer reads by itself, not for a queue.");
}
